//! Tests the Go clients: franz-go, kafka-go and sarama.

use std::{process::Command, thread, time::Duration};

use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{run, tool, wait_until},
    groups::{commit, coordinator},
    interactive_process::InteractiveProcess,
    node::{Node, Options},
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{assert_passes, grouping_node, spilling_node};

#[test]
fn franz_go_passes_the_basic_checks() {
    assert_passes(Command::new(tool("go/franz")), &spilling_node());
}

#[test]
fn kafka_go_passes_the_basic_checks() {
    assert_passes(Command::new(tool("go/segmentio")), &spilling_node());
}

#[test]
fn sarama_passes_the_basic_checks() {
    assert_passes(Command::new(tool("go/sarama")), &spilling_node());
}

#[test]
fn franz_go_consumes_in_a_group() {
    assert_passes(Command::new(tool("go/franz-groups")), &grouping_node());
}

#[test]
fn kafka_go_consumes_in_a_group() {
    assert_passes(Command::new(tool("go/segmentio-groups")), &grouping_node());
}

#[test]
fn sarama_consumes_in_a_group() {
    assert_passes(Command::new(tool("go/sarama-groups")), &grouping_node());
}

#[test]
fn the_requests_of_kafka_exporter_find_offsets_and_lags() {
    let cluster = Cluster::start(3, Options::default().set("offsets.topic.num.partitions", "3"));
    NewTopic::on("orders", &[&[1, 2, 3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, "orders", 3);
    let records = Batch::new(vec![vec![7; 10]; 5]).encode().freeze();
    assert_eq!(cluster[1].wire().produce("orders", records).unwrap(), (0, 0));
    wait_until("the group commits", CLUSTER_TIMEOUT, || {
        let Some(node) = coordinator(&mut cluster[1].wire(), "billing") else { return false };
        commit(&mut cluster[node].wire(), "billing", "orders", 2).unwrap() == 0
    });
    let mut program = Command::new(tool("go/sarama-exporter"));
    program.arg(cluster[2].bootstrap());
    let expected = "3 brokers, 3 in sync, offsets 0 to 5\nbilling: 0 members, lag 3\n";
    assert_eq!(run(program, ""), expected);
}

/// With `acks=all`, sarama would give up after 0.3 s, and kafka-go after 7 s.
#[test]
fn sarama_and_kafka_go_with_acks_1_fail_no_record_in_a_restart_below_the_minimum_isr() {
    let mut cluster = Cluster::start(3, Options::default());
    // The first partition falls below its minimum, and shares its leader with one that doesn't.
    NewTopic::on("clicks", &[&[1, 2], &[1, 3]]).set("min.insync.replicas", "2").create(&cluster[1]);
    wait_until_in_sync(&cluster, "clicks", 2);
    let mut program = Command::new(tool("go/acks-1-writers"));
    program.arg(cluster[1].bootstrap()).arg("clicks");
    let mut writers = InteractiveProcess::start(program);
    assert_eq!(writers.request(""), "written");
    assert!(cluster[2].terminate().success());
    thread::sleep(Duration::from_secs(10)); // the injected fault
    cluster[2].restart();
    assert_eq!(writers.request(""), "written");
    assert_eq!(writers.finish(), "failed: sarama 0, kafka-go 0");
}

/// KMinion and Redpanda Console display this guessed version.
#[test]
fn franz_go_guesses_the_newest_kafka_version_with_no_additional_apis() {
    let node = Node::start(Options::default());
    let mut program = Command::new(tool("go/franz-version"));
    program.arg(node.bootstrap());
    assert_eq!(run(program, ""), "at least v3.9\n");
}
