//! Tests rarely used Kafka behaviour that some clients rely on. Without it they get wrong results
//! or retry forever.

use std::process::Command;

use tidelog_tests::{
    external_programs::{python, tool},
    node::{Node, Options},
};

use crate::{assert_passes, spilling_node};

#[test]
fn an_old_sarama_finds_its_records_by_their_times() {
    assert_passes(Command::new(tool("go/old-sarama")), &spilling_node());
}

#[test]
fn kafka_python_finds_times_inside_of_a_large_compressed_batch() {
    assert_passes(python("tests/clients/python/large_batch.py"), &Node::start(Options::default()));
}

#[test]
fn franz_go_waits_for_records_beside_a_topic_that_was_deleted() {
    assert_passes(Command::new(tool("go/franz-deleted")), &Node::start(Options::default()));
}

#[test]
fn librdkafka_continues_at_once_after_it_has_given_up_records() {
    let options = Options::default().set("transaction.state.log.num.partitions", "1");
    assert_passes(python("tests/clients/python/sequence_gaps.py"), &Node::start(options));
}
