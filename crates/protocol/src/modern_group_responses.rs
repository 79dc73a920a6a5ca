//! Encodes ConsumerGroupDescribe and ShareGroupDescribe responses from borrowed values.
//!
//! A share group has a subset of a consumer group's fields. All versions of both are flexible.

use std::{collections::BTreeSet, sync::Arc};

use tidelog_types::TopicId;

use crate::{
    ApiKey,
    encoded_response::{Outgoing, begin_frame},
    header::RequestHeader,
    primitive_types::Writer as _,
};

const FLEXIBLE: bool = true;
/// The first version of ConsumerGroupDescribe with each member's type (KIP-1099).
const MEMBER_TYPE_FROM: i16 = 1;

/// A consumer group or a share group.
#[derive(Debug, Clone, Default)]
pub struct ModernGroupDescription<'a> {
    /// The error code, or 0.
    pub error_code: i16,
    /// The text of the error.
    pub error_message: Option<String>,
    /// The group id.
    pub group_id: &'a str,
    /// Kafka's name for the group's state.
    pub state: &'a str,
    /// The group epoch.
    pub group_epoch: i32,
    /// The group epoch for which the target assignment was computed.
    pub assignment_epoch: i32,
    /// The name of the group's assignor.
    pub assignor: &'a str,
    /// The group's members.
    pub members: Vec<ModernMemberDescription<'a>>,
    /// The client's rights on the group, if it has requested them.
    pub authorized_operations: Option<i32>,
}

/// A member of a consumer group or a share group.
#[derive(Debug, Clone)]
pub struct ModernMemberDescription<'a> {
    /// The member id.
    pub member_id: &'a str,
    /// The instance id, if the member is static (KIP-345).
    pub instance_id: Option<&'a str>,
    /// The member's `client.rack`.
    pub rack_id: Option<&'a str>,
    /// The member's epoch.
    pub member_epoch: i32,
    /// The member's `client.id`.
    pub client_id: &'a str,
    /// The client's address.
    pub client_host: &'a str,
    /// The topics that the member subscribes to by name.
    pub topics: &'a BTreeSet<Arc<str>>,
    /// The regex that the member subscribes to, or an empty string.
    pub pattern: &'a str,
    /// The partitions that the member owns.
    pub assignment: Vec<AssignedTopic<'a>>,
    /// The partitions that the member will own, or `None` if they are the same.
    pub target: Option<Vec<AssignedTopic<'a>>>,
    /// Whether the member uses the classic protocol.
    pub is_classic: bool,
}

/// A member's partitions of one topic.
#[derive(Debug, Clone)]
pub struct AssignedTopic<'a> {
    /// The topic's id.
    pub topic_id: TopicId,
    /// The topic's name.
    pub name: &'a str,
    /// The partition indexes.
    pub partitions: Vec<i32>,
}

/// Encodes the response to a ConsumerGroupDescribe or ShareGroupDescribe request.
pub fn describe_modern_groups<'a>(
    request: &RequestHeader,
    groups: impl ExactSizeIterator<Item = ModernGroupDescription<'a>>,
) -> Outgoing {
    let mut frame = begin_frame(request.api_key, request.api_version, request.correlation_id, 0);
    frame.put_int32(0); // the throttle time
    frame.put_count(FLEXIBLE, Some(groups.len()));
    for group in groups {
        frame.put_int16(group.error_code);
        frame.put_string(FLEXIBLE, group.error_message.as_deref());
        frame.put_string(FLEXIBLE, Some(group.group_id));
        frame.put_string(FLEXIBLE, Some(group.state));
        frame.put_int32(group.group_epoch);
        frame.put_int32(group.assignment_epoch);
        frame.put_string(FLEXIBLE, Some(group.assignor));
        frame.put_count(FLEXIBLE, Some(group.members.len()));
        group.members.iter().for_each(|member| put_member(&mut frame, request, member));
        frame.put_int32(group.authorized_operations.unwrap_or(i32::MIN));
        frame.put_no_tagged_fields(FLEXIBLE);
    }
    frame.put_no_tagged_fields(FLEXIBLE);
    Outgoing::from_frame(frame)
}

fn put_member(frame: &mut Vec<u8>, request: &RequestHeader, member: &ModernMemberDescription<'_>) {
    let is_consumer = request.api_key == ApiKey::ConsumerGroupDescribe;
    frame.put_string(FLEXIBLE, Some(member.member_id));
    if is_consumer {
        frame.put_string(FLEXIBLE, member.instance_id);
    }
    frame.put_string(FLEXIBLE, member.rack_id);
    frame.put_int32(member.member_epoch);
    frame.put_string(FLEXIBLE, Some(member.client_id));
    frame.put_string(FLEXIBLE, Some(member.client_host));
    frame.put_count(FLEXIBLE, Some(member.topics.len()));
    member.topics.iter().for_each(|topic| frame.put_string(FLEXIBLE, Some(topic)));
    if is_consumer {
        frame.put_string(FLEXIBLE, Some(member.pattern));
    }
    put_assignment(frame, &member.assignment);
    if is_consumer {
        put_assignment(frame, member.target.as_ref().unwrap_or(&member.assignment));
        if request.api_version >= MEMBER_TYPE_FROM {
            frame.raw(&[u8::from(!member.is_classic)]);
        }
    }
    frame.put_no_tagged_fields(FLEXIBLE);
}

fn put_assignment(frame: &mut Vec<u8>, topics: &[AssignedTopic<'_>]) {
    frame.put_count(FLEXIBLE, Some(topics.len()));
    for topic in topics {
        frame.raw(&topic.topic_id.0);
        frame.put_string(FLEXIBLE, Some(topic.name));
        frame.put_count(FLEXIBLE, Some(topic.partitions.len()));
        topic.partitions.iter().for_each(|index| frame.put_int32(*index));
        frame.put_no_tagged_fields(FLEXIBLE);
    }
    frame.put_no_tagged_fields(FLEXIBLE);
}

#[cfg(test)]
mod tests {
    use kafka_protocol::{
        messages::{
            ConsumerGroupDescribeResponse, GroupId, ShareGroupDescribeResponse, TopicName,
            consumer_group_describe_response as consumer, share_group_describe_response as share,
        },
        protocol::{Encodable, StrBytes},
    };
    use tidelog_types::Uuid;

    use super::*;
    use crate::response;

    /// Builds the codec's group with the fields that both APIs have.
    macro_rules! codec_group {
        ($api:ident, $member:expr) => {{
            let member = $member
                .with_member_id(text("member"))
                .with_rack_id(Some(text("rack")))
                .with_member_epoch(3)
                .with_client_id(text("client"))
                .with_client_host(text("/host"))
                .with_subscribed_topic_names(vec![TopicName(text("topic"))])
                .with_assignment(codec_assignment!($api, vec![1, 2]));
            $api::DescribedGroup::default()
                .with_error_code(69)
                .with_error_message(Some(text("message")))
                .with_group_id(GroupId(text("group")))
                .with_group_state(text("Stable"))
                .with_group_epoch(7)
                .with_assignment_epoch(6)
                .with_assignor_name(text("uniform"))
                .with_members(vec![member])
                .with_authorized_operations(5)
        }};
    }

    macro_rules! codec_assignment {
        ($api:ident, $partitions:expr) => {{
            let topic = $api::TopicPartitions::default()
                .with_topic_id(uuid::Uuid::from_bytes([9; 16]))
                .with_topic_name(TopicName(text("topic")))
                .with_partitions($partitions);
            $api::Assignment::default().with_topic_partitions(vec![topic])
        }};
    }

    fn text(text: &'static str) -> StrBytes {
        StrBytes::from_static_str(text)
    }

    fn assert_encodes(
        api_key: ApiKey,
        api_version: i16,
        target: Option<Vec<i32>>,
        expected: &impl Encodable,
    ) {
        let assigned =
            |partitions| vec![AssignedTopic { topic_id: Uuid([9; 16]), name: "topic", partitions }];
        let topics = BTreeSet::from(["topic".into()]);
        let member = ModernMemberDescription {
            member_id: "member",
            instance_id: Some("instance"),
            rack_id: Some("rack"),
            member_epoch: 3,
            client_id: "client",
            client_host: "/host",
            topics: &topics,
            pattern: "t.*",
            assignment: assigned(vec![1, 2]),
            target: target.map(assigned),
            is_classic: false,
        };
        let group = ModernGroupDescription {
            error_code: 69,
            error_message: Some("message".to_owned()),
            group_id: "group",
            state: "Stable",
            group_epoch: 7,
            assignment_epoch: 6,
            assignor: "uniform",
            members: vec![member],
            authorized_operations: Some(5),
        };
        let header = RequestHeader { api_key, api_version, correlation_id: 7, client_id: None };
        let groups = [group, ModernGroupDescription::default()];
        assert_eq!(
            describe_modern_groups(&header, groups.into_iter()).to_bytes(),
            response::encode(&header, expected).unwrap().to_bytes(),
            "version {api_version}"
        );
    }

    #[test]
    fn consumer_groups_are_encoded_as_by_the_codec() {
        for (version, target, member_type) in [(0, None, -1), (1, Some(vec![4]), 1)] {
            let partitions = target.clone().unwrap_or(vec![1, 2]);
            let member = consumer::Member::default()
                .with_instance_id(Some(text("instance")))
                .with_subscribed_topic_regex(Some(text("t.*")))
                .with_target_assignment(codec_assignment!(consumer, partitions))
                .with_member_type(member_type);
            let groups = vec![codec_group!(consumer, member), consumer::DescribedGroup::default()];
            let expected = ConsumerGroupDescribeResponse::default().with_groups(groups);
            assert_encodes(ApiKey::ConsumerGroupDescribe, version, target, &expected);
        }
    }

    #[test]
    fn share_groups_are_encoded_as_by_the_codec() {
        let group = codec_group!(share, share::Member::default());
        let groups = vec![group, share::DescribedGroup::default()];
        let expected = ShareGroupDescribeResponse::default().with_groups(groups);
        assert_encodes(ApiKey::ShareGroupDescribe, 1, Some(vec![4]), &expected);
    }
}
