//! Encodes ListGroups, DescribeGroups and OffsetFetch responses from borrowed values.
//!
//! Lag exporters request thousands of groups or partitions at once. Building the kafka-protocol
//! crate's types for them would take longer than all the rest of the request.

use tidelog_types::TopicId;

use crate::{
    encoded_response::{Outgoing, begin_frame},
    header::RequestHeader,
    primitive_types::Writer as _,
};

/// The first versions of ListGroups with each of these fields (KIP-518, KIP-848).
const LIST_THROTTLE_FROM: i16 = 1;
const STATE_FROM: i16 = 4;
const TYPE_FROM: i16 = 5;

/// The first versions of DescribeGroups with each of these fields.
const DESCRIBE_THROTTLE_FROM: i16 = 1;
const OPERATIONS_FROM: i16 = 3;
const INSTANCE_ID_FROM: i16 = 4;
/// The first version of DescribeGroups in which an unknown group is an error with a message
/// (KIP-1043).
pub const DESCRIBE_MESSAGE_FROM: i16 = 6;

/// The first version of OffsetFetch with a top-level error code.
pub const FETCH_ERROR_FROM: i16 = 2;
const FETCH_THROTTLE_FROM: i16 = 3;
const LEADER_EPOCH_FROM: i16 = 5;
/// The first version of OffsetFetch that can request several groups (KIP-709).
pub const FETCH_BATCHED_FROM: i16 = 8;
/// The first version of OffsetFetch that names topics by id (KIP-848).
pub const FETCH_TOPIC_IDS_FROM: i16 = 10;

/// The size of a partition's fields in an OffsetFetch response, without the text of its metadata.
const OFFSET_BYTES: usize = 20;

/// A group in a ListGroups response.
#[derive(Debug, Clone, Copy)]
pub struct GroupListing<'a> {
    /// The group id.
    pub group_id: &'a str,
    /// The protocol type, such as `consumer`.
    pub protocol_type: &'a str,
    /// Kafka's name for the group's state.
    pub state: &'a str,
    /// The group type, such as `classic`.
    pub group_type: &'a str,
}

/// A group in a DescribeGroups response.
#[derive(Debug, Clone, Default)]
pub struct GroupDescription<'a> {
    /// The error code, or 0.
    pub error_code: i16,
    /// The text of the error.
    pub error_message: Option<String>,
    /// The group id.
    pub group_id: &'a str,
    /// Kafka's name for the group's state.
    pub state: &'a str,
    /// The protocol type, such as `consumer`.
    pub protocol_type: &'a str,
    /// The chosen assignor.
    pub protocol_name: &'a str,
    /// The group's members.
    pub members: Vec<MemberDescription<'a>>,
    /// The client's rights on the group, if it has requested them.
    pub authorized_operations: Option<i32>,
}

/// A member in a DescribeGroups response.
#[derive(Debug, Clone)]
pub struct MemberDescription<'a> {
    /// The member id.
    pub member_id: &'a str,
    /// The instance id, if the member is static (KIP-345).
    pub instance_id: Option<&'a str>,
    /// The member's `client.id`.
    pub client_id: &'a str,
    /// The client's address.
    pub client_host: &'a str,
    /// The member's metadata for the chosen assignor.
    pub metadata: &'a [u8],
    /// The assignment that the leader gave the member.
    pub assignment: &'a [u8],
}

/// A group in an OffsetFetch response.
#[derive(Debug, Clone)]
pub struct GroupOffsets<'a> {
    /// The group id.
    pub group_id: &'a str,
    /// The group's offsets.
    pub topics: Vec<TopicOffsets<'a>>,
    /// The error code, or 0.
    pub error_code: i16,
}

/// A topic in an OffsetFetch response. The version decides whether it has a name or an id.
#[derive(Debug, Clone)]
pub struct TopicOffsets<'a> {
    /// The topic's name.
    pub name: &'a str,
    /// The topic's id.
    pub topic_id: TopicId,
    /// The offsets of its partitions.
    pub partitions: Vec<PartitionOffset<'a>>,
}

/// A partition in an OffsetFetch response.
#[derive(Debug, Clone, Copy)]
pub struct PartitionOffset<'a> {
    /// The partition index.
    pub index: i32,
    /// The committed offset, or -1.
    pub offset: i64,
    /// The leader epoch of the last consumed record, or -1.
    pub leader_epoch: i32,
    /// The metadata that the client has committed.
    pub metadata: &'a str,
    /// The error code, or 0.
    pub error_code: i16,
}

/// Encodes a ListGroups response.
pub fn list_groups<'a>(
    request: &RequestHeader,
    error_code: i16,
    groups: impl ExactSizeIterator<Item = GroupListing<'a>>,
) -> Outgoing {
    let version = request.api_version;
    let flexible = request.api_key.is_flexible(version);
    let mut frame = begin_frame(request.api_key, version, request.correlation_id, 0);
    if version >= LIST_THROTTLE_FROM {
        frame.put_int32(0);
    }
    frame.put_int16(error_code);
    frame.put_count(flexible, Some(groups.len()));
    for group in groups {
        frame.put_string(flexible, Some(group.group_id));
        frame.put_string(flexible, Some(group.protocol_type));
        if version >= STATE_FROM {
            frame.put_string(flexible, Some(group.state));
        }
        if version >= TYPE_FROM {
            frame.put_string(flexible, Some(group.group_type));
        }
        frame.put_no_tagged_fields(flexible);
    }
    frame.put_no_tagged_fields(flexible);
    Outgoing::from_frame(frame)
}

/// Encodes a DescribeGroups response.
pub fn describe_groups<'a>(
    request: &RequestHeader,
    groups: impl ExactSizeIterator<Item = GroupDescription<'a>>,
) -> Outgoing {
    let version = request.api_version;
    let flexible = request.api_key.is_flexible(version);
    let mut frame = begin_frame(request.api_key, version, request.correlation_id, 0);
    if version >= DESCRIBE_THROTTLE_FROM {
        frame.put_int32(0);
    }
    frame.put_count(flexible, Some(groups.len()));
    for group in groups {
        frame.put_int16(group.error_code);
        if version >= DESCRIBE_MESSAGE_FROM {
            frame.put_string(flexible, group.error_message.as_deref());
        }
        for text in [group.group_id, group.state, group.protocol_type, group.protocol_name] {
            frame.put_string(flexible, Some(text));
        }
        frame.put_count(flexible, Some(group.members.len()));
        for member in &group.members {
            frame.put_string(flexible, Some(member.member_id));
            if version >= INSTANCE_ID_FROM {
                frame.put_string(flexible, member.instance_id);
            }
            frame.put_string(flexible, Some(member.client_id));
            frame.put_string(flexible, Some(member.client_host));
            for bytes in [member.metadata, member.assignment] {
                frame.put_count(flexible, Some(bytes.len()));
                frame.raw(bytes);
            }
            frame.put_no_tagged_fields(flexible);
        }
        if version >= OPERATIONS_FROM {
            frame.put_int32(group.authorized_operations.unwrap_or(i32::MIN));
        }
        frame.put_no_tagged_fields(flexible);
    }
    frame.put_no_tagged_fields(flexible);
    Outgoing::from_frame(frame)
}

/// Encodes an OffsetFetch response. Before [`FETCH_BATCHED_FROM`], it must have one group.
pub fn offset_fetch<'a>(
    request: &RequestHeader,
    groups: impl ExactSizeIterator<Item = GroupOffsets<'a>>,
) -> Outgoing {
    let version = request.api_version;
    let flexible = request.api_key.is_flexible(version);
    let is_batched = version >= FETCH_BATCHED_FROM;
    assert!(is_batched || groups.len() == 1, "OffsetFetch {version} must have one group");
    let mut frame = begin_frame(request.api_key, version, request.correlation_id, 0);
    if version >= FETCH_THROTTLE_FROM {
        frame.put_int32(0);
    }
    if is_batched {
        frame.put_count(flexible, Some(groups.len()));
    }
    for group in groups {
        if is_batched {
            frame.put_string(flexible, Some(group.group_id));
        }
        frame.put_count(flexible, Some(group.topics.len()));
        group.topics.iter().for_each(|topic| put_topic(&mut frame, version, flexible, topic));
        if version >= FETCH_ERROR_FROM {
            frame.put_int16(group.error_code);
        }
        frame.put_no_tagged_fields(flexible && is_batched);
    }
    frame.put_no_tagged_fields(flexible);
    Outgoing::from_frame(frame)
}

fn put_topic(frame: &mut Vec<u8>, version: i16, flexible: bool, topic: &TopicOffsets<'_>) {
    match version {
        FETCH_TOPIC_IDS_FROM.. => frame.raw(&topic.topic_id.0),
        _ => frame.put_string(flexible, Some(topic.name)),
    }
    frame.put_count(flexible, Some(topic.partitions.len()));
    frame.reserve(topic.partitions.len() * OFFSET_BYTES);
    for partition in &topic.partitions {
        frame.put_int32(partition.index);
        frame.put_int64(partition.offset);
        if version >= LEADER_EPOCH_FROM {
            frame.put_int32(partition.leader_epoch);
        }
        frame.put_string(flexible, Some(partition.metadata));
        frame.put_int16(partition.error_code);
        frame.put_no_tagged_fields(flexible);
    }
    frame.put_no_tagged_fields(flexible);
}

#[cfg(test)]
mod tests {
    use kafka_protocol::{
        messages::{
            DescribeGroupsResponse, GroupId, ListGroupsResponse, OffsetFetchResponse, TopicName,
            describe_groups_response::{DescribedGroup, DescribedGroupMember},
            list_groups_response::ListedGroup,
            offset_fetch_response::{
                OffsetFetchResponseGroup, OffsetFetchResponsePartition,
                OffsetFetchResponsePartitions, OffsetFetchResponseTopic, OffsetFetchResponseTopics,
            },
        },
        protocol::StrBytes,
    };
    use tidelog_types::Uuid;

    use super::*;
    use crate::{ApiKey, response};

    fn header(api_key: ApiKey, api_version: i16) -> RequestHeader {
        RequestHeader { api_key, api_version, correlation_id: 7, client_id: None }
    }

    fn text(text: &'static str) -> StrBytes {
        StrBytes::from_static_str(text)
    }

    #[test]
    fn list_groups_is_encoded_as_by_the_codec() {
        let group = GroupListing {
            group_id: "group",
            protocol_type: "consumer",
            state: "Stable",
            group_type: "classic",
        };
        for version in 0..=5 {
            let listed = ListedGroup::default()
                .with_group_id(GroupId(text("group")))
                .with_protocol_type(text("consumer"))
                .with_group_state(text(if version >= 4 { "Stable" } else { "" }))
                .with_group_type(text(if version >= 5 { "classic" } else { "" }));
            let expected =
                ListGroupsResponse::default().with_error_code(14).with_groups(vec![listed]);
            let header = header(ApiKey::ListGroups, version);
            assert_eq!(
                list_groups(&header, 14, [group].into_iter()).to_bytes(),
                response::encode(&header, &expected).unwrap().to_bytes(),
                "version {version}"
            );
        }
    }

    #[test]
    fn describe_groups_is_encoded_as_by_the_codec() {
        let member = MemberDescription {
            member_id: "member",
            instance_id: Some("instance"),
            client_id: "client",
            client_host: "/host",
            metadata: b"metadata",
            assignment: b"assignment",
        };
        let group = GroupDescription {
            error_code: 69,
            error_message: Some("message".to_owned()),
            group_id: "group",
            state: "Stable",
            protocol_type: "consumer",
            protocol_name: "range",
            members: vec![member],
            authorized_operations: Some(5),
        };
        for version in 0..=6 {
            let member = DescribedGroupMember::default()
                .with_member_id(text("member"))
                .with_group_instance_id((version >= 4).then(|| text("instance")))
                .with_client_id(text("client"))
                .with_client_host(text("/host"))
                .with_member_metadata("metadata".into())
                .with_member_assignment("assignment".into());
            let expected = DescribedGroup::default()
                .with_error_code(69)
                .with_error_message((version >= 6).then(|| text("message")))
                .with_group_id(GroupId(text("group")))
                .with_group_state(text("Stable"))
                .with_protocol_type(text("consumer"))
                .with_protocol_data(text("range"))
                .with_members(vec![member])
                .with_authorized_operations(if version >= 3 { 5 } else { i32::MIN });
            let expected = vec![expected, DescribedGroup::default()];
            let expected = DescribeGroupsResponse::default().with_groups(expected);
            let header = header(ApiKey::DescribeGroups, version);
            let groups = [group.clone(), GroupDescription::default()];
            assert_eq!(
                describe_groups(&header, groups.into_iter()).to_bytes(),
                response::encode(&header, &expected).unwrap().to_bytes(),
                "version {version}"
            );
        }
    }

    #[test]
    fn offset_fetch_is_encoded_as_by_the_codec() {
        let partition =
            PartitionOffset { index: 1, offset: 2, leader_epoch: 3, metadata: "m", error_code: 4 };
        let topic =
            TopicOffsets { name: "topic", topic_id: Uuid([9; 16]), partitions: vec![partition; 2] };
        let group = GroupOffsets { group_id: "group", topics: vec![topic; 2], error_code: 5 };
        for version in 1..=10 {
            let (expected, groups) = match version {
                ..8 => (single_group(version), vec![group.clone()]),
                _ => (two_groups(version), vec![group.clone(); 2]),
            };
            let header = header(ApiKey::OffsetFetch, version);
            assert_eq!(
                offset_fetch(&header, groups.into_iter()).to_bytes(),
                response::encode(&header, &expected).unwrap().to_bytes(),
                "version {version}"
            );
        }
    }

    fn single_group(version: i16) -> OffsetFetchResponse {
        let partition = OffsetFetchResponsePartition::default()
            .with_partition_index(1)
            .with_committed_offset(2)
            .with_committed_leader_epoch(if version >= 5 { 3 } else { -1 })
            .with_metadata(Some(text("m")))
            .with_error_code(4);
        let topic = OffsetFetchResponseTopic::default()
            .with_name(TopicName(text("topic")))
            .with_partitions(vec![partition; 2]);
        let response = OffsetFetchResponse::default().with_topics(vec![topic; 2]);
        response.with_error_code(if version >= 2 { 5 } else { 0 })
    }

    fn two_groups(version: i16) -> OffsetFetchResponse {
        let partition = OffsetFetchResponsePartitions::default()
            .with_partition_index(1)
            .with_committed_offset(2)
            .with_committed_leader_epoch(3)
            .with_metadata(Some(text("m")))
            .with_error_code(4);
        let topic = OffsetFetchResponseTopics::default().with_partitions(vec![partition; 2]);
        let topic = match version {
            10.. => topic.with_topic_id(uuid::Uuid::from_bytes([9; 16])),
            _ => topic.with_name(TopicName(text("topic"))),
        };
        let group = OffsetFetchResponseGroup::default()
            .with_group_id(GroupId(text("group")))
            .with_topics(vec![topic; 2])
            .with_error_code(5);
        OffsetFetchResponse::default().with_groups(vec![group; 2])
    }
}
