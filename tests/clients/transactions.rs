//! Tests that sarama, kafkajs, kafka-python and aiokafka commit, abort and are fenced.
//!
//! Each program commits a record with offset 1 and aborts one with offset 2. A second producer then
//! fences it in its third transaction, and commits a record. The program prints the error of the
//! fenced commit, and the records that it reads with `read_committed`.

use std::process::Command;

use tidelog_tests::{
    cluster::Cluster,
    external_programs::{on_path, python, run, tool},
    groups::{committed, coordinator},
    node::Node,
    topics::NewTopic,
};

use crate::{grouping_node, kafkajs::kafkajs, quick_groups};

const NAME: &str = "outcomes";

#[test]
fn sarama_commits_aborts_and_is_fenced() {
    // sarama has no name for PRODUCER_FENCED.
    let fenced = "Unknown error, how did this happen? Error code = 90";
    check(|| Command::new(tool("go/sarama-transactions")), fenced);
}

#[test]
fn kafkajs_commits_aborts_and_is_fenced() {
    check(|| kafkajs("transactions.js"), "INVALID_PRODUCER_EPOCH");
}

#[test]
fn kafka_python_commits_aborts_and_is_fenced() {
    check(|| python("tests/clients/python/kafka_python_transactions.py"), "ProducerFencedError");
}

#[test]
fn aiokafka_commits_aborts_and_is_fenced() {
    check(|| python("tests/clients/python/aiokafka_transactions.py"), "ProducerFenced");
}

/// Runs a program on one node and on three. `fenced` is the error that it gets from Apache Kafka.
fn check(program: fn() -> Command, fenced: &str) {
    let node = grouping_node();
    check_records(program(), fenced, &node, 1);
    assert_eq!(committed(&mut node.wire(), NAME, NAME), Some(1));

    let options = quick_groups().set("offsets.topic.num.partitions", "3");
    let options = options.set("transaction.state.log.num.partitions", "3");
    let cluster = Cluster::start(3, options.expect_node_failures());
    check_records(program(), fenced, &cluster[1], 3);
    let coordinator = coordinator(&mut cluster[1].wire(), NAME).expect("a coordinator");
    assert_eq!(committed(&mut cluster[coordinator].wire(), NAME, NAME), Some(1));
}

fn check_records(mut program: Command, fenced: &str, node: &Node, replicas: usize) {
    NewTopic::new(NAME, 1, replicas).create(node);
    program.arg(node.bootstrap());
    assert_eq!(run(program, ""), format!("fenced: {fenced}\nread: committed\nread: successor\n"));
    let mut kcat = on_path("kcat");
    kcat.args(["-C", "-e", "-t", NAME, "-b", &node.bootstrap()]);
    kcat.args(["-X", "isolation.level=read_uncommitted"]);
    assert_eq!(run(kcat, ""), "committed\naborted\nfenced\nsuccessor\n");
}
