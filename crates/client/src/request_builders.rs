//! Request builders for the load tool and the CLI, in versions that every broker since Kafka 2.1
//! supports.

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        BrokerId, CreateTopicsRequest, DeleteTopicsRequest, FetchRequest, FindCoordinatorRequest,
        GroupId, InitProducerIdRequest, ListOffsetsRequest, MetadataRequest, MetadataResponse,
        OffsetCommitRequest, OffsetFetchRequest, ProduceRequest, TopicName, TransactionalId,
        create_topics_request::{CreatableTopic, CreatableTopicConfig},
        describe_configs_request::DescribeConfigsResource,
        fetch_request::{FetchPartition, FetchTopic},
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        metadata_request::MetadataRequestTopic,
        offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch_request::OffsetFetchRequestTopic,
        produce_request::{PartitionProduceData, TopicProduceData},
    },
    protocol::StrBytes,
};

/// The CreateTopics version. It accepts -1 for the broker's default partition and replica counts.
pub const CREATE_TOPICS_VERSION: i16 = 4;
/// The DeleteTopics version. It identifies topics by name.
pub const DELETE_TOPICS_VERSION: i16 = 3;
/// The ListOffsets version that the tools send.
pub const LIST_OFFSETS_VERSION: i16 = 1;
/// The InitProducerId version that the tools send.
pub const INIT_PRODUCER_ID_VERSION: i16 = 1;
/// The last Produce version before flexible encoding (KIP-482).
pub const PRODUCE_VERSION: i16 = 8;
/// The last Fetch version before flexible encoding (KIP-482).
pub const FETCH_VERSION: i16 = 11;
/// The Metadata version that the tools send.
pub const METADATA_VERSION: i16 = 4;
/// The FindCoordinator version. It supports both groups and transactional ids.
pub const FIND_COORDINATOR_VERSION: i16 = 1;
/// An OffsetCommit version from before flexible encoding (KIP-482).
pub const OFFSET_COMMIT_VERSION: i16 = 6;
/// The last OffsetFetch version before flexible encoding (KIP-482).
pub const OFFSET_FETCH_VERSION: i16 = 5;
/// The DescribeConfigs version that the tools send to read topic and broker configs.
pub const DESCRIBE_CONFIGS_VERSION: i16 = 1;
/// The resource type of a topic in DescribeConfigs.
pub const TOPIC_RESOURCE: i8 = 2;
/// The resource type of a broker in DescribeConfigs.
pub const BROKER_RESOURCE: i8 = 4;
/// The resource type of a group in DescribeConfigs.
pub const GROUP_RESOURCE: i8 = 32;
/// The time for which the broker may delay a fetch that finds no records.
const MAX_WAIT_MS: i32 = 100;

/// A topic to create.
#[derive(Debug, Clone, Copy)]
pub struct NewTopic<'a> {
    /// The topic name.
    pub name: &'a str,
    /// The partition count, or -1 for the broker's default.
    pub partitions: i32,
    /// The replication factor, or -1 for the broker's default.
    pub replication_factor: i16,
    /// The topic configs as key-value pairs.
    pub configs: &'a [(&'a str, &'a str)],
}

/// The offset that a ListOffsets request looks up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetSpec {
    /// The high watermark.
    End,
    /// The log start offset.
    Start,
    /// The first record at or after a time, in milliseconds since 1970.
    Time(i64),
}

impl OffsetSpec {
    /// Returns the value for the request's `timestamp` field.
    fn timestamp(self) -> i64 {
        match self {
            OffsetSpec::End => -1,
            OffsetSpec::Start => -2,
            OffsetSpec::Time(timestamp_ms) => timestamp_ms,
        }
    }
}

/// Converts a topic name to its protocol type.
#[must_use]
pub fn topic_name(topic: &str) -> TopicName {
    text(topic).into()
}

/// Returns a broker's advertised `host:port`.
#[must_use]
pub fn server_of(metadata: &MetadataResponse, broker: BrokerId) -> Option<String> {
    let broker = metadata.brokers.iter().find(|known| known.node_id == broker)?;
    Some(format!("{}:{}", broker.host, broker.port))
}

/// Builds a CreateTopics request for one topic.
#[must_use]
pub fn create_topic(topic: &NewTopic<'_>, timeout_ms: i32) -> CreateTopicsRequest {
    let config = |(name, value): &(&str, &str)| {
        CreatableTopicConfig::default().with_name(text(name)).with_value(Some(text(value)))
    };
    let creatable = CreatableTopic::default()
        .with_name(topic_name(topic.name))
        .with_num_partitions(topic.partitions)
        .with_replication_factor(topic.replication_factor)
        .with_configs(topic.configs.iter().map(config).collect());
    CreateTopicsRequest::default().with_topics(vec![creatable]).with_timeout_ms(timeout_ms)
}

/// Builds a DeleteTopics request for one topic.
#[must_use]
pub fn delete_topic(topic: &str, timeout_ms: i32) -> DeleteTopicsRequest {
    let names = vec![topic_name(topic)];
    DeleteTopicsRequest::default().with_topic_names(names).with_timeout_ms(timeout_ms)
}

/// Requests the metadata of these topics, or of all if `None`. Creates no topic.
#[must_use]
pub fn metadata_of(topics: Option<&[String]>) -> MetadataRequest {
    let asked = |topic: &String| MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
    let topics = topics.map(|topics| topics.iter().map(asked).collect());
    MetadataRequest::default().with_topics(topics).with_allow_auto_topic_creation(false)
}

/// Builds a Metadata request for one topic, with auto-creation disabled.
#[must_use]
pub fn metadata(topic: &str) -> MetadataRequest {
    metadata_of(Some(&[topic.to_owned()]))
}

/// Selects settings of one resource for DescribeConfigs; all of them if `keys` is `None`.
#[must_use]
pub fn config_resource(kind: i8, name: &str, keys: Option<&[&str]>) -> DescribeConfigsResource {
    DescribeConfigsResource::default()
        .with_resource_type(kind)
        .with_resource_name(text(name))
        .with_configuration_keys(keys.map(|keys| keys.iter().copied().map(text).collect()))
}

/// Builds a ListOffsets request that looks up the same `spec` in each partition.
pub fn list_offsets(
    topic: TopicName,
    partitions: impl IntoIterator<Item = i32>,
    spec: OffsetSpec,
) -> ListOffsetsRequest {
    let requested = |partition| {
        ListOffsetsPartition::default()
            .with_partition_index(partition)
            .with_timestamp(spec.timestamp())
    };
    let partitions = partitions.into_iter().map(requested).collect();
    let requested = ListOffsetsTopic::default().with_name(topic).with_partitions(partitions);
    ListOffsetsRequest::default().with_replica_id(BrokerId(-1)).with_topics(vec![requested])
}

/// Builds a Produce request with one batch for one partition. `acks` is the protocol value.
#[must_use]
pub fn produce(
    topic: TopicName,
    partition: i32,
    batch: Bytes,
    acks: i16,
    timeout_ms: i32,
) -> ProduceRequest {
    produce_batches(topic, vec![(partition, batch)], acks, timeout_ms)
}

/// Builds a Produce request from `(partition, batch)` pairs.
pub fn produce_batches(
    topic: TopicName,
    batches: Vec<(i32, Bytes)>,
    acks: i16,
    timeout_ms: i32,
) -> ProduceRequest {
    let partitions = batches.into_iter().map(|(partition, batch)| {
        PartitionProduceData::default().with_index(partition).with_records(Some(batch))
    });
    let topic =
        TopicProduceData::default().with_name(topic).with_partition_data(partitions.collect());
    ProduceRequest::default()
        .with_acks(acks)
        .with_timeout_ms(timeout_ms)
        .with_topic_data(vec![topic])
}

/// Builds a Fetch request from `(partition, fetch offset)` pairs.
pub fn fetch(
    topic: TopicName,
    positions: impl IntoIterator<Item = (i32, i64)>,
    bytes_max: i32,
) -> FetchRequest {
    let fetch_partition = |(partition, position)| {
        FetchPartition::default()
            .with_partition(partition)
            .with_current_leader_epoch(-1)
            .with_fetch_offset(position)
            .with_log_start_offset(-1)
            .with_partition_max_bytes(bytes_max)
    };
    let partitions = positions.into_iter().map(fetch_partition).collect();
    FetchRequest::default()
        .with_replica_id(BrokerId(-1))
        .with_max_wait_ms(MAX_WAIT_MS)
        .with_min_bytes(1)
        .with_max_bytes(bytes_max)
        .with_session_id(0)
        .with_session_epoch(-1)
        .with_topics(vec![FetchTopic::default().with_topic(topic).with_partitions(partitions)])
}

/// The key type of a FindCoordinator request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i8)]
pub enum CoordinatorType {
    /// A consumer group.
    Group = 0,
    /// A producer with a transactional id.
    TransactionalId = 1,
}

/// Builds a FindCoordinator request for a group or a transactional id.
#[must_use]
pub fn find_coordinator(kind: CoordinatorType, name: &str) -> FindCoordinatorRequest {
    FindCoordinatorRequest::default().with_key(text(name)).with_key_type(kind as i8)
}

/// Builds an OffsetCommit request for one topic, as sent by a consumer that is not a group member.
pub fn offset_commit(
    group: &str,
    topic: TopicName,
    offsets: impl IntoIterator<Item = (i32, i64)>,
) -> OffsetCommitRequest {
    let partition = |(partition, offset)| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(partition)
            .with_committed_offset(offset)
            .with_committed_leader_epoch(-1)
    };
    let partitions = offsets.into_iter().map(partition).collect();
    let topic = OffsetCommitRequestTopic::default().with_name(topic).with_partitions(partitions);
    OffsetCommitRequest::default()
        .with_group_id(group_id(group))
        .with_generation_id_or_member_epoch(-1)
        .with_topics(vec![topic])
}

/// Builds an OffsetFetch request for one partition.
#[must_use]
pub fn offset_fetch(group: &str, topic: TopicName, partition: i32) -> OffsetFetchRequest {
    let topic =
        OffsetFetchRequestTopic::default().with_name(topic).with_partition_indexes(vec![partition]);
    OffsetFetchRequest::default().with_group_id(group_id(group)).with_topics(Some(vec![topic]))
}

/// Builds an InitProducerId request. For a known transactional id, the request bumps the epoch and
/// aborts any open transaction.
#[must_use]
pub fn init_producer_id(id: Option<&str>, timeout_ms: i32) -> InitProducerIdRequest {
    InitProducerIdRequest::default()
        .with_transactional_id(id.map(transactional_id))
        .with_transaction_timeout_ms(timeout_ms)
}

/// Converts a transactional id to its protocol type.
#[must_use]
pub fn transactional_id(id: &str) -> TransactionalId {
    text(id).into()
}

/// Converts a group id to its protocol type.
#[must_use]
pub fn group_id(group: &str) -> GroupId {
    text(group).into()
}

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}
