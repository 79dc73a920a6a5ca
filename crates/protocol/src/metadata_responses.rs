//! Encodes Metadata and DescribeTopicPartitions responses from borrowed values.
//!
//! The kafka-protocol crate's structs would take an allocation for each list of replicas.

use tidelog_types::{BrokerId, ErrorCode, LeaderEpoch, TopicId};

use crate::{
    encoded_response::{Outgoing, begin_frame},
    header::RequestHeader,
    primitive_types::Writer as _,
};

/// The last version of Metadata that omits offline replicas from the replicas and the ISR.
pub const OMITS_OFFLINE_UNTIL: i16 = 0;
/// The wire value for a missing leader.
const NO_LEADER: i32 = -1;
/// The wire value for rights that the client has not requested.
const NO_OPERATIONS: i32 = i32::MIN;

/// The content of a Metadata response.
#[derive(Debug, Clone)]
pub struct ClusterMetadata<'a> {
    /// The brokers that the client can reach.
    pub brokers: Vec<BrokerMetadata<'a>>,
    /// The cluster id.
    pub cluster_id: &'a str,
    /// The broker for admin requests, or -1.
    pub controller_id: i32,
    /// The topics.
    pub topics: Vec<TopicMetadata<'a>>,
    /// The client's rights on the cluster, if it has requested them.
    pub authorized_operations: Option<i32>,
}

/// A broker's address on the client's listener.
#[derive(Debug, Clone)]
pub struct BrokerMetadata<'a> {
    /// The broker's id.
    pub id: BrokerId,
    /// The advertised host.
    pub host: &'a str,
    /// The advertised port.
    pub port: u16,
    /// The broker's rack.
    pub rack: Option<&'a str>,
}

/// A topic, or the error for a requested one.
#[derive(Debug, Clone)]
pub struct TopicMetadata<'a> {
    /// The topic's error code.
    pub error_code: ErrorCode,
    /// The name, or `None` if the request for a topic id has failed.
    pub name: Option<&'a str>,
    /// The id, or `None` if the request for a name has failed.
    pub topic_id: Option<TopicId>,
    /// Whether the topic belongs to the brokers.
    pub is_internal: bool,
    /// The partitions.
    pub partitions: Vec<PartitionMetadata<'a>>,
    /// The client's rights on the topic, if it has requested them.
    pub authorized_operations: Option<i32>,
}

/// A partition's state as seen by a client on one listener.
#[derive(Debug, Clone)]
pub struct PartitionMetadata<'a> {
    /// The partition's error code.
    pub error_code: ErrorCode,
    /// The partition's index.
    pub index: i32,
    /// The leader, if there is one that the client can reach.
    pub leader: Option<BrokerId>,
    /// The leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The assigned brokers.
    pub replicas: &'a [BrokerId],
    /// The in-sync replicas.
    pub isr: &'a [BrokerId],
    /// The eligible leader replicas, which only DescribeTopicPartitions reports (KIP-966).
    pub elr: &'a [BrokerId],
    /// The last known ELR, which only DescribeTopicPartitions reports.
    pub last_known_elr: &'a [BrokerId],
    /// The replicas that the client cannot reach.
    pub offline: Vec<BrokerId>,
}

impl<'a> TopicMetadata<'a> {
    /// Returns the entry for a topic with an error, which has only the request's name or id.
    #[must_use]
    pub fn failed(error_code: ErrorCode, name: Option<&'a str>, topic_id: Option<TopicId>) -> Self {
        TopicMetadata {
            error_code,
            name,
            topic_id,
            is_internal: false,
            partitions: Vec::new(),
            authorized_operations: None,
        }
    }
}

impl PartitionMetadata<'_> {
    /// Reports that the partition has no leader.
    pub fn hide_leader(&mut self) {
        self.leader = None;
        self.error_code = ErrorCode::LeaderNotAvailable;
    }
}

/// Encodes a Metadata response.
#[must_use]
pub fn metadata(request: &RequestHeader, cluster: &ClusterMetadata<'_>) -> Outgoing {
    let version = request.api_version;
    let flexible = request.api_key.is_flexible(version);
    let mut frame = begin_frame(request.api_key, version, request.correlation_id, 0);
    if version >= 3 {
        frame.put_int32(0); // the throttle time
    }
    frame.put_count(flexible, Some(cluster.brokers.len()));
    for broker in &cluster.brokers {
        frame.put_int32(broker.id.0);
        frame.put_string(flexible, Some(broker.host));
        frame.put_int32(broker.port.into());
        if version >= 1 {
            frame.put_string(flexible, broker.rack);
        }
        frame.put_no_tagged_fields(flexible);
    }
    if version >= 2 {
        frame.put_string(flexible, Some(cluster.cluster_id));
    }
    if version >= 1 {
        frame.put_int32(cluster.controller_id);
    }
    put_topics(&mut frame, Layout { version, flexible, has_elr: false }, &cluster.topics);
    if (8..=10).contains(&version) {
        frame.put_int32(cluster.authorized_operations.unwrap_or(NO_OPERATIONS));
    }
    if version >= 13 {
        frame.put_int16(0); // the error code
    }
    frame.put_no_tagged_fields(flexible);
    Outgoing::from_frame(frame)
}

/// Encodes a DescribeTopicPartitions response. `next_cursor` is the topic and the partition with
/// which the next page starts.
#[must_use]
pub fn describe_topic_partitions(
    request: &RequestHeader,
    topics: &[TopicMetadata<'_>],
    next_cursor: Option<(&str, i32)>,
) -> Outgoing {
    let flexible = true;
    let mut frame = begin_frame(request.api_key, request.api_version, request.correlation_id, 0);
    frame.put_int32(0); // the throttle time
    // Apart from the ELR, the topics have the fields of this version of Metadata.
    put_topics(&mut frame, Layout { version: 12, flexible, has_elr: true }, topics);
    match next_cursor {
        None => frame.raw(&(-1_i8).to_be_bytes()),
        Some((topic, partition)) => {
            frame.raw(&[1]);
            frame.put_string(flexible, Some(topic));
            frame.put_int32(partition);
            frame.put_no_tagged_fields(flexible);
        }
    }
    frame.put_no_tagged_fields(flexible);
    Outgoing::from_frame(frame)
}

/// The fields that topics and partitions have in a response.
#[derive(Clone, Copy)]
struct Layout {
    /// The version of Metadata.
    version: i16,
    flexible: bool,
    has_elr: bool,
}

fn put_topics(frame: &mut Vec<u8>, layout: Layout, topics: &[TopicMetadata<'_>]) {
    let Layout { version, flexible, .. } = layout;
    frame.put_count(flexible, Some(topics.len()));
    for topic in topics {
        frame.put_int16(topic.error_code.code());
        // A name may be null only from version 12 on.
        frame.put_string(flexible, topic.name.or((version < 12).then_some("")));
        if version >= 10 {
            frame.raw(&topic.topic_id.map_or([0; 16], |id| id.0));
        }
        if version >= 1 {
            frame.raw(&[topic.is_internal.into()]);
        }
        frame.put_count(flexible, Some(topic.partitions.len()));
        topic.partitions.iter().for_each(|partition| put_partition(frame, layout, partition));
        if version >= 8 {
            frame.put_int32(topic.authorized_operations.unwrap_or(NO_OPERATIONS));
        }
        frame.put_no_tagged_fields(flexible);
    }
}

fn put_partition(frame: &mut Vec<u8>, layout: Layout, partition: &PartitionMetadata<'_>) {
    let Layout { version, flexible, has_elr } = layout;
    frame.put_int16(partition.error_code.code());
    frame.put_int32(partition.index);
    frame.put_int32(partition.leader.map_or(NO_LEADER, |id| id.0));
    if version >= 7 {
        frame.put_int32(partition.leader_epoch.0);
    }
    for ids in [partition.replicas, partition.isr] {
        if version <= OMITS_OFFLINE_UNTIL {
            let online = ids.iter().copied().filter(|id| !partition.offline.contains(id));
            put_ids(frame, flexible, &Vec::from_iter(online));
        } else {
            put_ids(frame, flexible, ids);
        }
    }
    if has_elr {
        put_ids(frame, flexible, partition.elr);
        put_ids(frame, flexible, partition.last_known_elr);
    }
    if version >= 5 {
        put_ids(frame, flexible, &partition.offline);
    }
    frame.put_no_tagged_fields(flexible);
}

fn put_ids(frame: &mut Vec<u8>, flexible: bool, ids: &[BrokerId]) {
    frame.put_count(flexible, Some(ids.len()));
    ids.iter().for_each(|id| frame.put_int32(id.0));
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::{
        BrokerId as WireBrokerId, DescribeTopicPartitionsResponse, MetadataResponse, TopicName,
        describe_topic_partitions_response::{
            Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
        },
        metadata_response::{
            MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
        },
    };
    use tidelog_types::Uuid;

    use super::*;
    use crate::{ApiKey, response::encode};

    fn header(api_key: ApiKey, api_version: i16) -> RequestHeader {
        RequestHeader { api_key, api_version, correlation_id: 7, client_id: None }
    }

    fn wire(ids: &[i32]) -> Vec<WireBrokerId> {
        ids.iter().copied().map(WireBrokerId).collect()
    }

    fn topics() -> Vec<TopicMetadata<'static>> {
        let partition = PartitionMetadata {
            error_code: ErrorCode::LeaderNotAvailable,
            index: 4,
            leader: Some(BrokerId(1)),
            leader_epoch: LeaderEpoch(6),
            replicas: &[BrokerId(1), BrokerId(2), BrokerId(3)],
            isr: &[BrokerId(1), BrokerId(2)],
            elr: &[BrokerId(3)],
            last_known_elr: &[],
            offline: vec![BrokerId(2)],
        };
        let topic = TopicMetadata {
            error_code: ErrorCode::None,
            name: Some("t"),
            topic_id: Some(Uuid([9; 16])),
            is_internal: true,
            partitions: vec![partition],
            authorized_operations: Some(8),
        };
        vec![topic, TopicMetadata::failed(ErrorCode::UnknownTopicOrPartition, Some("u"), None)]
    }

    #[test]
    fn metadata_is_encoded_as_by_the_codec() {
        let cluster = ClusterMetadata {
            brokers: vec![BrokerMetadata {
                id: BrokerId(1),
                host: "h",
                port: 9092,
                rack: Some("r"),
            }],
            cluster_id: "c",
            controller_id: 1,
            topics: topics(),
            authorized_operations: Some(16),
        };
        for version in 0..=13 {
            let broker = MetadataResponseBroker::default()
                .with_node_id(WireBrokerId(1))
                .with_host("h".into())
                .with_port(9092)
                .with_rack(Some("r".into()));
            let partition = MetadataResponsePartition::default()
                .with_error_code(5)
                .with_partition_index(4)
                .with_leader_id(WireBrokerId(1))
                .with_leader_epoch(6)
                .with_replica_nodes(if version == 0 { wire(&[1, 3]) } else { wire(&[1, 2, 3]) })
                .with_isr_nodes(if version == 0 { wire(&[1]) } else { wire(&[1, 2]) })
                .with_offline_replicas(wire(&[2]));
            let topic = MetadataResponseTopic::default()
                .with_name(Some(TopicName("t".into())))
                .with_topic_id(uuid::Uuid::from_bytes([9; 16]))
                .with_is_internal(true)
                .with_partitions(vec![partition])
                .with_topic_authorized_operations(if version >= 8 { 8 } else { i32::MIN });
            let failed = MetadataResponseTopic::default()
                .with_error_code(3)
                .with_name(Some(TopicName("u".into())));
            let operations = if (8..=10).contains(&version) { 16 } else { i32::MIN };
            let expected = MetadataResponse::default()
                .with_brokers(vec![broker])
                .with_cluster_id(Some("c".into()))
                .with_controller_id(WireBrokerId(1))
                .with_topics(vec![topic, failed])
                .with_cluster_authorized_operations(operations);
            let header = header(ApiKey::Metadata, version);
            assert_eq!(Ok(metadata(&header, &cluster)), encode(&header, &expected), "{version}");
        }
    }

    #[test]
    fn an_unknown_topic_id_has_a_null_name_only_where_the_schema_allows_it() {
        let unknown = [TopicMetadata::failed(ErrorCode::UnknownTopicId, None, None)];
        // The name's length plus one, or 0 for null, follows the count and the error code.
        for (version, length) in [(11, 1), (12, 0)] {
            let mut frame = Vec::new();
            put_topics(&mut frame, Layout { version, flexible: true, has_elr: false }, &unknown);
            assert_eq!(frame[3], length, "version {version}");
        }
    }

    #[test]
    fn a_page_of_partitions_is_encoded_as_by_the_codec() {
        let partition = DescribeTopicPartitionsResponsePartition::default()
            .with_error_code(5)
            .with_partition_index(4)
            .with_leader_id(WireBrokerId(1))
            .with_leader_epoch(6)
            .with_replica_nodes(wire(&[1, 2, 3]))
            .with_isr_nodes(wire(&[1, 2]))
            .with_eligible_leader_replicas(Some(wire(&[3])))
            .with_last_known_elr(Some(Vec::new()))
            .with_offline_replicas(wire(&[2]));
        let topic = DescribeTopicPartitionsResponseTopic::default()
            .with_name(Some(TopicName("t".into())))
            .with_topic_id(uuid::Uuid::from_bytes([9; 16]))
            .with_is_internal(true)
            .with_partitions(vec![partition])
            .with_topic_authorized_operations(8);
        let failed = DescribeTopicPartitionsResponseTopic::default()
            .with_error_code(3)
            .with_name(Some(TopicName("u".into())));
        let page = DescribeTopicPartitionsResponse::default().with_topics(vec![topic, failed]);
        let cursor =
            Cursor::default().with_topic_name(TopicName("v".into())).with_partition_index(2);
        let header = header(ApiKey::DescribeTopicPartitions, 0);
        for (next, cursor) in [(None, None), (Some(("v", 2)), Some(cursor))] {
            let expected = encode(&header, &page.clone().with_next_cursor(cursor));
            assert_eq!(Ok(describe_topic_partitions(&header, &topics(), next)), expected);
        }
    }
}
