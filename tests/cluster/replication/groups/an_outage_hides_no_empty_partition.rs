//! Tests that a consumer group reads the first records of partitions that it got during an outage.

use kafka_protocol::messages::ConsumerGroupHeartbeatRequest;
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    groups::{await_coordinator, commit, committed, coordinator, group_id},
    mirror::Commands,
    node::Node,
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
    wire::{text, topic_name},
};

use crate::{REPLICAS, options, requests::produce_to};

const GROUP: &str = "readers";
const OFFSETS_TOPIC: &str = "__consumer_offsets";

#[test]
fn an_empty_partition_is_stored_once_its_leader_responds_and_the_coordinator_can_write() {
    let options = options().set("offsets.topic.num.partitions", "1").keep_leaders();
    // The member sends no heartbeats.
    let options = options.set("group.consumer.session.timeout.ms", "600000");
    let mut cluster = Cluster::start(3, options.expect_node_failures());
    NewTopic::new("read", 1, REPLICAS).create(&cluster[1]);
    let mut first = None;
    wait_until("the group has a coordinator", CLUSTER_TIMEOUT, || {
        first = coordinator(&mut cluster[1].wire(), GROUP);
        first.is_some()
    });
    let first = first.expect("it was waited for");
    let stopped = first % 3 + 1;
    let mut wire = cluster[first].wire();
    NewTopic::on("offline", &[&[stopped]]).create(&cluster[first]);
    wait_until_in_sync(&cluster, OFFSETS_TOPIC, REPLICAS);
    await_coordinator(&mut wire, "read");
    assert_eq!(commit(&mut wire, GROUP, "read", 0).expect("a response"), 0);

    assert!(cluster[stopped].terminate().success());
    wait_until_all(&cluster, OFFSETS_TOPIC, "without a replica", |it| it.isr.len() == 2);
    join(&cluster[first]);
    set_min_isr(&cluster[first], 3);
    NewTopic::on("unstored", &[&[first]]).create(&cluster[first]);
    let first_record = Batch::new(vec![b"first".to_vec()]);
    wait_until("the partition is open", CLUSTER_TIMEOUT, || {
        wire.list_offset("unstored", -1).expect("a response") == (0, 0)
    });
    assert_eq!(committed(&mut wire, GROUP, "offline"), Some(-1));
    assert!(committed(&mut wire, GROUP, "unstored").is_some());
    produce_to(&cluster[first], "unstored", &first_record);
    assert_eq!(committed(&mut wire, GROUP, "unstored"), Some(0));

    let end_offset =
        |node: &Node| node.wire().list_offset(OFFSETS_TOPIC, -1).expect("a response").1;
    let before = end_offset(&cluster[first]);
    cluster.restart();
    wait_until("both are stored", CLUSTER_TIMEOUT, || end_offset(&cluster[first]) >= before + 2);
    produce_to(&cluster[stopped], "offline", &first_record);
    set_min_isr(&cluster[first], 2);

    assert!(cluster[first].terminate().success());
    wait_until("the next coordinator starts both at 0", CLUSTER_TIMEOUT, || {
        cluster.numbers().filter(|node| *node != first).any(|node| {
            let mut wire = cluster[node].wire();
            ["offline", "unstored"].map(|topic| committed(&mut wire, GROUP, topic)) == [Some(0); 2]
        })
    });
    cluster.restart();
}

/// Joins the group with a member that doesn't subscribe to `read`, so no topic counts as new.
fn join(coordinator: &Node) {
    let topics = ["offline", "unstored"].map(topic_name).to_vec();
    let request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id(GROUP))
        .with_member_id(text("member"))
        .with_rebalance_timeout_ms(300_000)
        .with_subscribed_topic_names(Some(topics))
        .with_topic_partitions(Some(Vec::new()));
    assert_eq!(coordinator.wire().call(&request, 1).expect("a response").error_code, 0);
}

fn set_min_isr(node: &Node, replicas: usize) {
    let alter =
        format!("tidelog topic alter {OFFSETS_TOPIC} -c min.insync.replicas={replicas} --yes");
    Commands(node.bootstrap()).succeed(&[&alter]);
}
