//! Tests the Go clients: franz-go, kafka-go and sarama.

use std::process::Command;

use tidelog_tests::{
    external_programs::{run, tool},
    node::{Node, Options},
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

/// KMinion and Redpanda Console display this guessed version.
#[test]
fn franz_go_guesses_the_newest_kafka_version_with_no_additional_apis() {
    let node = Node::start(Options::default());
    let mut program = Command::new(tool("go/franz-version"));
    program.arg(node.bootstrap());
    assert_eq!(run(program, ""), "at least v3.9\n");
}
