//! Tests of verifications, markers and hanging transactions between three brokers.

use tidelog_protocol::kafka_protocol::messages::{
    TopicName,
    create_topics_request::{CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig},
};
use tidelog_types::ErrorCode;

use crate::{
    harness::text,
    record_helpers::{batch, produce},
    three_broker_cluster::{Node, start_three_nodes_with, voters, wait_until},
    transactional_producer::{Producer, V1, V2, aborts_once_stable, find_coordinator, watermarks},
};

/// The coordinator's log has one replica, so that faults of the other two nodes don't affect it.
const SETTINGS: &[(&str, &str)] = &[
    ("transaction.state.log.num.partitions", "1"),
    ("transaction.state.log.replication.factor", "1"),
];

#[test]
fn markers_reach_the_next_leader_of_a_partition() {
    let [coordinator, leader, follower] = start(&[]);
    create_topic(&coordinator, "topic", &[&leader, &follower]);
    let mut producer = Producer::init(&coordinator.test, V1);
    producer.write(&leader.test, "topic", 0);
    leader.kill();
    producer.commit();
    assert_eq!(aborts_once_stable(&follower.test, "topic", 2), [0; 0]);
    let offset = producer.write(&follower.test, "topic", 1);
    producer.abort();
    assert_eq!(aborts_once_stable(&follower.test, "topic", offset + 2), [offset]);
    assert_eq!(follower.test.metric("tidelog_hanging_transactions_aborted_total"), 0.0);
}

/// KAFKA-9749
#[test]
fn a_marker_that_meets_a_storage_error_is_sent_again() {
    let [coordinator, full, healthy] = start(&[]);
    create_topic(&coordinator, "full", &[&full]);
    create_topic(&coordinator, "healthy", &[&healthy]);
    let mut producer = Producer::init(&coordinator.test, V2);
    producer.write(&full.test, "full", 0);
    producer.write(&healthy.test, "healthy", 0);
    fill_disk(&full);
    producer.commit();
    assert_eq!(aborts_once_stable(&healthy.test, "healthy", 2), [0; 0]);
    let retries = || coordinator.test.metric("tidelog_transaction_marker_retries_total");
    wait_until("the marker is rejected", || retries() >= 2.0);
    assert_eq!(watermarks(&full.test, "full"), (0, 1));
    full.test.fs.set_capacity(u64::MAX);
    assert_eq!(aborts_once_stable(&full.test, "full", 2), [0; 0]);
}

/// KAFKA-20716
#[test]
fn a_marker_that_is_lost_in_an_unclean_election_blocks_no_reader() {
    // The follower must leave the ISR once its disk is full.
    let [coordinator, leader, follower] = start(&[("replica.lag.time.max.ms", "2000")]);
    create_topic(&coordinator, "topic", &[&leader, &follower]);
    let mut producer = Producer::init(&coordinator.test, V2);
    producer.write(&leader.test, "topic", 0);
    fill_disk(&follower);
    producer.commit();
    assert_eq!(aborts_once_stable(&leader.test, "topic", 2), [0; 0]);
    Producer::init(&coordinator.test, V2); // waits until the transaction is complete
    leader.kill();
    follower.test.fs.set_capacity(u64::MAX);
    assert_eq!(aborts_once_stable(&follower.test, "topic", 2), [0]);
    let aborted = || follower.test.metric("tidelog_hanging_transactions_aborted_total");
    wait_until("the abort is counted", || aborted() == 1.0);
}

#[test]
fn the_next_commit_does_not_commit_records_whose_abort_marker_was_lost() {
    for (version, sequence) in [(V1, 1), (V2, 0)] {
        let [coordinator, leader, follower] = start(&[("replica.lag.time.max.ms", "2000")]);
        create_topic(&coordinator, "topic", &[&leader, &follower]);
        let mut producer = Producer::init(&coordinator.test, version);
        producer.write(&leader.test, "topic", 0);
        fill_disk(&follower);
        producer.abort();
        producer.write(&leader.test, "topic", sequence);
        fill_disk(&leader); // only the next leader gets the commit marker
        producer.commit();
        leader.kill();
        follower.test.fs.set_capacity(u64::MAX);
        assert_eq!(aborts_once_stable(&follower.test, "topic", 2), [0], "version {version}");
        let aborted = || follower.test.metric("tidelog_hanging_transactions_aborted_total");
        wait_until("the abort is counted", || aborted() == 1.0);
    }
}

/// Starts three voters, and returns the transaction coordinator first.
pub fn start(settings: &[(&'static str, &'static str)]) -> [Node; 3] {
    let mut nodes = start_three_nodes_with(&[SETTINGS, settings].concat());
    wait_until("three vote", || nodes.iter().all(|node| voters(node) == 3));
    let coordinator = find_coordinator(&nodes[0].test);
    nodes.sort_by_key(|node| node.id != coordinator);
    nodes.try_into().unwrap_or_else(|_| unreachable!("there are three"))
}

/// Creates a topic with one partition, which survives on any one of its replicas.
pub fn create_topic(via: &Node, name: &str, replicas: &[&Node]) {
    let config = |(key, value)| {
        CreatableTopicConfig::default().with_name(text(key)).with_value(Some(text(value)))
    };
    let configs = [("min.insync.replicas", "1"), ("unclean.leader.election.enable", "true")];
    let replicas = replicas.iter().map(|node| node.id.into()).collect();
    let topic = CreatableTopic::default()
        .with_name(TopicName(text(name)))
        .with_num_partitions(-1)
        .with_replication_factor(-1)
        .with_assignments(vec![CreatableReplicaAssignment::default().with_broker_ids(replicas)])
        .with_configs(configs.map(config).into());
    via.test.create(&topic);
}

/// Writes to a node until its log rejects all appends.
pub fn fill_disk(node: &Node) {
    let topic = format!("filler-{}", node.id);
    create_topic(node, &topic, &[node]);
    node.test.fs.set_capacity(8 << 20);
    let filler = batch(&[&"x".repeat(100_000)]);
    wait_until("the disk is full", || {
        produce(&node.test, &topic, filler.clone()).0 == ErrorCode::KafkaStorageError.code()
    });
}
