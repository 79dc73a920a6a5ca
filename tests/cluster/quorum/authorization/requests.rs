//! The requests that several scenarios send.

use bytes::Bytes;
use kafka_protocol::messages::*;
use tidelog_tests::{batch::Batch, groups::group_id, wire::text};

use super::fixture::Fixture;

pub const TIMEOUT_MS: i32 = 30_000;

/// Returns a list with the default entry, which is for partition 0.
pub fn one<T: Default>() -> Vec<T> {
    vec![T::default()]
}

pub fn transaction(id: &str) -> TransactionalId {
    TransactionalId(text(id))
}

pub fn batch() -> Bytes {
    Batch::new(vec![b"value".to_vec()]).encode().freeze()
}

pub fn produce(fixture: &Fixture, batch: Bytes) -> ProduceRequest {
    use produce_request::*;
    let partition = PartitionProduceData::default().with_records(Some(batch));
    ProduceRequest::default().with_acks(-1).with_timeout_ms(TIMEOUT_MS).with_topic_data(
        fixture.each_topic(|it| {
            TopicProduceData::default()
                .with_name(it.name)
                .with_topic_id(it.id)
                .with_partition_data(vec![partition.clone()])
        }),
    )
}

pub fn fetch(fixture: &Fixture, version: i16, replica_id: i32) -> FetchRequest {
    use fetch_request::*;
    let partition = FetchPartition::default().with_partition_max_bytes(1000);
    let request = FetchRequest::default().with_topics(fixture.each_topic(|it| {
        FetchTopic::default()
            .with_topic(it.name)
            .with_topic_id(it.id)
            .with_partitions(vec![partition.clone()])
    }));
    match version {
        ..15 => request.with_replica_id(BrokerId(replica_id)),
        _ => request
            .with_replica_state(ReplicaState::default().with_replica_id(BrokerId(replica_id))),
    }
}

pub fn epoch_ends(fixture: &mut Fixture, _: i16) -> OffsetForLeaderEpochRequest {
    let topic = offset_for_leader_epoch_request::OffsetForLeaderTopic::default;
    let topics = fixture.each_topic(|it| topic().with_topic(it.name).with_partitions(one()));
    OffsetForLeaderEpochRequest::default().with_topics(topics)
}

pub fn find_coordinator(key_type: i8, keys: [&str; 4], version: i16) -> FindCoordinatorRequest {
    let request = FindCoordinatorRequest::default().with_key_type(key_type);
    match version {
        ..4 => request.with_key(text(keys[0])),
        _ => request.with_coordinator_keys(keys.map(text).into()),
    }
}

pub fn offset_commit(fixture: &mut Fixture, _: i16) -> OffsetCommitRequest {
    let topic = offset_commit_request::OffsetCommitRequestTopic::default;
    let topics = fixture.each_topic(|it| topic().with_name(it.name).with_partitions(one()));
    OffsetCommitRequest::default().with_group_id(group_id("mine-group")).with_topics(topics)
}

pub fn offset_fetch(topics: Vec<TopicName>, version: i16) -> OffsetFetchRequest {
    use offset_fetch_request::*;
    if version < 8 {
        let topic = |name| {
            OffsetFetchRequestTopic::default().with_name(name).with_partition_indexes(vec![0])
        };
        let topics = topics.into_iter().map(topic).collect();
        return OffsetFetchRequest::default()
            .with_group_id(group_id("mine-group"))
            .with_topics(Some(topics));
    }
    let topic =
        |name| OffsetFetchRequestTopics::default().with_name(name).with_partition_indexes(vec![0]);
    let topics: Vec<_> = topics.into_iter().map(topic).collect();
    let group = |name| {
        OffsetFetchRequestGroup::default()
            .with_group_id(group_id(name))
            .with_topics(Some(topics.clone()))
    };
    OffsetFetchRequest::default().with_groups(["mine-group", "other-group"].map(group).into())
}
