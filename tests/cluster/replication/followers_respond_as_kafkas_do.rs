//! A follower responds to consumers and tools as a follower of Apache Kafka does.

use kafka_protocol::messages::{
    BrokerId, DeleteRecordsRequest, DescribeProducersRequest, FetchRequest, ListOffsetsRequest,
    OffsetForLeaderEpochRequest,
    delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
    describe_producers_request::TopicRequest,
    list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
    offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic},
};
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    topics::{NewTopic, wait_until_in_sync},
    wire::{Wire, fetch_request, text, topic_name},
};

use crate::options;

const TOPIC: &str = "followed";
const RACK_AWARE: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";
const CONSUMER: i32 = -1;
const DEBUGGING: i32 = -2;
const NO_EPOCH: i32 = -1;
const OFFSET_OUT_OF_RANGE: i16 = 1;
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
const UNKNOWN_LEADER_EPOCH: i16 = 75;

#[test]
fn a_follower_serves_and_rejects_what_kafkas_does() {
    let cluster = Cluster::start(3, options().set("replica.selector.class", RACK_AWARE));
    NewTopic::on(TOPIC, &[&[1, 2]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    let (mut leader, mut follower) = (cluster[1].wire(), cluster[2].wire());
    let producer_id = leader.init_producer_id().expect("a response");
    for base_sequence in 0..5 {
        let batch = Batch::new(vec![b"value".to_vec()]);
        let batch = Batch { producer_id, producer_epoch: 0, base_sequence, ..batch };
        assert_eq!(leader.produce(TOPIC, batch.encode().freeze()).expect("a response").0, 0);
    }
    assert_eq!(delete_records(&mut leader, 2), 0);
    let epoch = leader.leader_epoch(TOPIC).expect("a response");
    let follower = &mut follower;
    wait_until("the follower serves", CLUSTER_TIMEOUT, || {
        fetch(follower, 11, &request(CONSUMER, "rack", NO_EPOCH, 4)) == Ok(true)
    });

    for (version, replica_id, rack, epoch, offset, expected) in [
        (11, CONSUMER, "rack", NO_EPOCH, 1, Err(OFFSET_OUT_OF_RANGE)),
        (12, CONSUMER, "rack", epoch, 6, Err(OFFSET_OUT_OF_RANGE)),
        (12, CONSUMER, "rack", epoch, 5, Ok(false)),
        (12, CONSUMER, "", epoch, 2, Ok(true)),
        (12, CONSUMER, "", NO_EPOCH, 2, Err(NOT_LEADER_OR_FOLLOWER)),
        (10, CONSUMER, "", epoch, 2, Err(NOT_LEADER_OR_FOLLOWER)),
        (10, CONSUMER, "", epoch + 1, 2, Err(UNKNOWN_LEADER_EPOCH)),
        (12, DEBUGGING, "", NO_EPOCH, 2, Ok(true)),
        (10, DEBUGGING, "", NO_EPOCH, 2, Err(NOT_LEADER_OR_FOLLOWER)),
        (12, 3, "", epoch, 2, Err(NOT_LEADER_OR_FOLLOWER)),
    ] {
        let request = request(replica_id, rack, epoch, offset);
        assert_eq!(fetch(follower, version, &request), expected, "v{version}: {request:?}");
    }
    for (replica_id, epoch, timestamp, expected) in [
        (CONSUMER, epoch, -1, (NOT_LEADER_OR_FOLLOWER, -1)),
        (CONSUMER, epoch + 1, -1, (UNKNOWN_LEADER_EPOCH, -1)),
        (DEBUGGING, NO_EPOCH, -1, (0, 5)),
        (DEBUGGING, NO_EPOCH, -2, (0, 2)),
        (DEBUGGING, NO_EPOCH, 0, (0, 2)),
    ] {
        let found = list_offset(follower, replica_id, epoch, timestamp);
        assert_eq!(found, expected, "replica {replica_id}, epoch {epoch}, time {timestamp}");
    }
    let codes = [epoch, epoch + 1].map(|epoch| offset_for_leader_epoch(follower, epoch));
    assert_eq!(codes, [NOT_LEADER_OR_FOLLOWER, UNKNOWN_LEADER_EPOCH]);
    assert_eq!(delete_records(follower, 3), NOT_LEADER_OR_FOLLOWER);
    assert_eq!(producers(follower), (0, vec![(producer_id, 4)]));
    assert_eq!(producers(&mut cluster[3].wire()).0, NOT_LEADER_OR_FOLLOWER, "it has no replica");
}

fn request(replica_id: i32, rack: &str, epoch: i32, offset: i64) -> FetchRequest {
    let mut request = fetch_request(TOPIC, offset, 1 << 20);
    request.topics[0].partitions[0].current_leader_epoch = epoch;
    request.with_replica_id(BrokerId(replica_id)).with_rack_id(text(rack))
}

/// Fetches, and returns whether the response has records, or its error code.
fn fetch(wire: &mut Wire, version: i16, request: &FetchRequest) -> Result<bool, i16> {
    let response = wire.call(request, version).expect("a response");
    let partition = &response.responses[0].partitions[0];
    match partition.error_code {
        0 => Ok(partition.records.as_ref().is_some_and(|records| !records.is_empty())),
        code => Err(code),
    }
}

fn list_offset(wire: &mut Wire, replica_id: i32, epoch: i32, timestamp: i64) -> (i16, i64) {
    let partition =
        ListOffsetsPartition::default().with_timestamp(timestamp).with_current_leader_epoch(epoch);
    let topic =
        ListOffsetsTopic::default().with_name(topic_name(TOPIC)).with_partitions(vec![partition]);
    let request = ListOffsetsRequest::default()
        .with_replica_id(BrokerId(replica_id))
        .with_topics(vec![topic]);
    let response = wire.call(&request, 7).expect("a response");
    (response.topics[0].partitions[0].error_code, response.topics[0].partitions[0].offset)
}

fn offset_for_leader_epoch(wire: &mut Wire, epoch: i32) -> i16 {
    let partition = OffsetForLeaderPartition::default().with_current_leader_epoch(epoch);
    let topic = OffsetForLeaderTopic::default().with_topic(topic_name(TOPIC));
    let topics = vec![topic.with_partitions(vec![partition])];
    let request = OffsetForLeaderEpochRequest::default().with_topics(topics);
    wire.call(&request, 4).expect("a response").topics[0].partitions[0].error_code
}

fn delete_records(wire: &mut Wire, before: i64) -> i16 {
    let partitions = vec![DeleteRecordsPartition::default().with_offset(before)];
    let topic = DeleteRecordsTopic::default().with_name(topic_name(TOPIC));
    let topics = vec![topic.with_partitions(partitions)];
    let request = DeleteRecordsRequest::default().with_topics(topics).with_timeout_ms(30_000);
    wire.call(&request, 2).expect("a response").topics[0].partitions[0].error_code
}

/// Sends DescribeProducers, and returns the error code and each producer's id and last sequence.
fn producers(wire: &mut Wire) -> (i16, Vec<(i64, i32)>) {
    let topic =
        TopicRequest::default().with_name(topic_name(TOPIC)).with_partition_indexes(vec![0]);
    let request = DescribeProducersRequest::default().with_topics(vec![topic]);
    let response = wire.call(&request, 0).expect("a response");
    let partition = &response.topics[0].partitions[0];
    let producers =
        partition.active_producers.iter().map(|it| (it.producer_id.0, it.last_sequence));
    (partition.error_code, producers.collect())
}
