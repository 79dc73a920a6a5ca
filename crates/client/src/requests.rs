//! The requests that the load tool and the commands for people send, each in a version that every
//! broker since 2.1 serves.

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        AddPartitionsToTxnRequest, BrokerId, CreateTopicsRequest, DeleteTopicsRequest,
        EndTxnRequest, FetchRequest, FindCoordinatorRequest, GroupId, InitProducerIdRequest,
        ListOffsetsRequest, MetadataRequest, MetadataResponse, OffsetCommitRequest,
        OffsetFetchRequest, ProduceRequest, TopicName, TransactionalId,
        add_partitions_to_txn_request::AddPartitionsToTxnTopic,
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

use tidelog_types::{ProducerEpoch, ProducerId};

/// Creates topics; -1 leaves partitions and replicas to the broker.
pub const CREATE_TOPICS_VERSION: i16 = 4;
/// Deletes topics by name.
pub const DELETE_TOPICS_VERSION: i16 = 3;
/// Finds offsets by place.
pub const LIST_OFFSETS_VERSION: i16 = 1;
/// Gives producer ids.
pub const INIT_PRODUCER_ID_VERSION: i16 = 1;
/// The last version of each of these before lengths became compact (KIP-482).
pub const PRODUCE_VERSION: i16 = 8;
/// As [`PRODUCE_VERSION`].
pub const FETCH_VERSION: i16 = 11;
/// Says who leads what.
pub const METADATA_VERSION: i16 = 4;
/// Finds the coordinators of groups and transactional ids.
pub const FIND_COORDINATOR_VERSION: i16 = 1;
/// As [`PRODUCE_VERSION`].
pub const OFFSET_COMMIT_VERSION: i16 = 6;
/// As [`PRODUCE_VERSION`].
pub const OFFSET_FETCH_VERSION: i16 = 5;
/// Makes partitions part of a transaction.
pub const ADD_PARTITIONS_TO_TXN_VERSION: i16 = 1;
/// Ends a transaction.
pub const END_TXN_VERSION: i16 = 1;
/// Reads the settings of topics and brokers.
pub const DESCRIBE_CONFIGS_VERSION: i16 = 1;
/// What DescribeConfigs calls a topic.
pub const TOPIC_RESOURCE: i8 = 2;
/// What DescribeConfigs calls a broker.
pub const BROKER_RESOURCE: i8 = 4;
/// How long the broker may keep a fetch that it has nothing for.
const MAX_WAIT_MS: i32 = 100;

/// Whose batches they are, for the broker to know a retry when it sees one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The producer.
    pub producer_id: ProducerId,
    /// Which life of it.
    pub epoch: ProducerEpoch,
}

impl Identity {
    /// A producer whose retries the broker cannot know.
    pub const NONE: Identity =
        Identity { producer_id: ProducerId::NONE, epoch: ProducerEpoch::NONE };
}

/// A topic that is to be made.
#[derive(Debug, Clone, Copy)]
pub struct NewTopic<'a> {
    /// Its name.
    pub name: &'a str,
    /// -1 leaves it to the broker.
    pub partitions: i32,
    /// -1 leaves it to the broker.
    pub replication_factor: i16,
    /// Its settings, by Kafka's names.
    pub configs: &'a [(&'a str, &'a str)],
}

/// The place in a log that ListOffsets is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// The high watermark.
    End,
    /// The first record that is still there.
    Start,
    /// The first record at or after a time, in milliseconds since 1970.
    Time(i64),
}

impl Place {
    /// As the wire has it.
    fn timestamp(self) -> i64 {
        match self {
            Place::End => -1,
            Place::Start => -2,
            Place::Time(timestamp_ms) => timestamp_ms,
        }
    }
}

/// A topic's name, as requests have it.
#[must_use]
pub fn topic_name(topic: &str) -> TopicName {
    text(topic).into()
}

/// A broker's `host:port`, as it wants its clients to connect to it.
#[must_use]
pub fn server_of(metadata: &MetadataResponse, broker: BrokerId) -> Option<String> {
    let broker = metadata.brokers.iter().find(|known| known.node_id == broker)?;
    Some(format!("{}:{}", broker.host, broker.port))
}

/// Asks for a topic to be made.
#[must_use]
pub fn create_topic(topic: &NewTopic<'_>, timeout_ms: i32) -> CreateTopicsRequest {
    let config = |(name, value): &(&str, &str)| {
        CreatableTopicConfig::default().with_name(text(name)).with_value(Some(text(value)))
    };
    let asked = CreatableTopic::default()
        .with_name(topic_name(topic.name))
        .with_num_partitions(topic.partitions)
        .with_replication_factor(topic.replication_factor)
        .with_configs(topic.configs.iter().map(config).collect());
    CreateTopicsRequest::default().with_topics(vec![asked]).with_timeout_ms(timeout_ms)
}

/// Asks for a topic to be deleted.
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

/// Asks for one topic, and has none created.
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

/// Asks where one place lies in each of these partitions.
pub fn list_offsets(
    topic: TopicName,
    partitions: impl IntoIterator<Item = i32>,
    place: Place,
) -> ListOffsetsRequest {
    let asked = |partition| {
        ListOffsetsPartition::default()
            .with_partition_index(partition)
            .with_timestamp(place.timestamp())
    };
    let partitions = partitions.into_iter().map(asked).collect();
    let asked = ListOffsetsTopic::default().with_name(topic).with_partitions(partitions);
    ListOffsetsRequest::default().with_replica_id(BrokerId(-1)).with_topics(vec![asked])
}

/// A request with one batch for one partition; `acks` as the wire has it.
#[must_use]
pub fn produce(
    topic: TopicName,
    partition: i32,
    batch: Bytes,
    acks: i16,
    timeout_ms: i32,
) -> ProduceRequest {
    let partition = PartitionProduceData::default().with_index(partition).with_records(Some(batch));
    let topic = TopicProduceData::default().with_name(topic).with_partition_data(vec![partition]);
    ProduceRequest::default()
        .with_acks(acks)
        .with_timeout_ms(timeout_ms)
        .with_topic_data(vec![topic])
}

/// Asks for what follows these positions, by partition.
pub fn fetch(
    topic: TopicName,
    positions: impl IntoIterator<Item = (i32, i64)>,
    bytes_max: i32,
) -> FetchRequest {
    let asked = |(partition, position)| {
        FetchPartition::default()
            .with_partition(partition)
            .with_current_leader_epoch(-1)
            .with_fetch_offset(position)
            .with_log_start_offset(-1)
            .with_partition_max_bytes(bytes_max)
    };
    let partitions = positions.into_iter().map(asked).collect();
    FetchRequest::default()
        .with_replica_id(BrokerId(-1))
        .with_max_wait_ms(MAX_WAIT_MS)
        .with_min_bytes(1)
        .with_max_bytes(bytes_max)
        .with_session_id(0)
        .with_session_epoch(-1)
        .with_topics(vec![FetchTopic::default().with_topic(topic).with_partitions(partitions)])
}

/// Whom a coordinator looks after.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i8)]
pub enum Coordinated {
    /// A consumer group.
    Group = 0,
    /// A producer with a transactional id.
    TransactionalId = 1,
}

/// Asks who looks after a group or a transactional id.
#[must_use]
pub fn find_coordinator(kind: Coordinated, name: &str) -> FindCoordinatorRequest {
    FindCoordinatorRequest::default().with_key(text(name)).with_key_type(kind as i8)
}

/// Commits a group's offsets in partitions of a topic, as a consumer does that is no member of the
/// group.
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

/// Asks for the offset that a group has committed in one partition.
#[must_use]
pub fn offset_fetch(group: &str, topic: TopicName, partition: i32) -> OffsetFetchRequest {
    let topic =
        OffsetFetchRequestTopic::default().with_name(topic).with_partition_indexes(vec![partition]);
    OffsetFetchRequest::default().with_group_id(group_id(group)).with_topics(Some(vec![topic]))
}

/// Asks for a producer id, or for the next epoch of the one that a transactional id has: whatever
/// transaction it has open is aborted then.
#[must_use]
pub fn init_producer_id(id: Option<&str>, timeout_ms: i32) -> InitProducerIdRequest {
    InitProducerIdRequest::default()
        .with_transactional_id(id.map(transactional_id))
        .with_transaction_timeout_ms(timeout_ms)
}

/// Makes all partitions of a topic part of the open transaction, or of the next one.
#[must_use]
pub fn add_partitions_to_txn(
    (id, identity): (&str, Identity),
    topic: TopicName,
    partitions: i32,
) -> AddPartitionsToTxnRequest {
    let topic = AddPartitionsToTxnTopic::default()
        .with_name(topic)
        .with_partitions((0..partitions).collect());
    AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(transactional_id(id))
        .with_v3_and_below_producer_id(identity.producer_id.0.into())
        .with_v3_and_below_producer_epoch(identity.epoch.0)
        .with_v3_and_below_topics(vec![topic])
}

/// Commits or aborts.
#[must_use]
pub fn end_txn((id, identity): (&str, Identity), commits: bool) -> EndTxnRequest {
    EndTxnRequest::default()
        .with_transactional_id(transactional_id(id))
        .with_producer_id(identity.producer_id.0.into())
        .with_producer_epoch(identity.epoch.0)
        .with_committed(commits)
}

/// A transactional id, as requests have it.
#[must_use]
pub fn transactional_id(id: &str) -> TransactionalId {
    text(id).into()
}

/// A group's name, as requests have it.
#[must_use]
pub fn group_id(group: &str) -> GroupId {
    text(group).into()
}

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}
