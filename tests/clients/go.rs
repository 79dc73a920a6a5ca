//! Tests the Go clients: franz-go, kafka-go and sarama.

use std::{process::Command, thread, time::Duration};

use tidelog_tests::{
    cluster::Cluster,
    external_programs::{run, tool},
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
