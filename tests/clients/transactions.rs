//! Tests that sarama, kafkajs, kafka-python and aiokafka commit, abort and are fenced, and that
//! `kafka-transactions` works.
//!
//! Each program commits a record with offset 1 and aborts one with offset 2. A second producer then
//! fences it in its third transaction, and commits a record. The program prints the error of the
//! fenced commit, and the records that it reads with `read_committed`.

use std::process::Command;

use tidelog_tests::{
    cluster::Cluster,
    external_programs::{kafka_tools, on_path, python, run, tool},
    groups::{committed, coordinator},
    machine::expect_jvms,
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

#[test]
fn kafka_transactions_finds_and_terminates_an_open_transaction() {
    expect_jvms(1);
    let cluster = three_nodes();
    NewTopic::new(NAME, 1, 3).create(&cluster[1]);
    let mut program = python("tests/clients/python/open_transaction.py");
    program.arg(cluster.bootstrap());
    run(program, "");
    let steps = [
        ("list", "Ongoing"),
        ("describe --transactional-id outcomes", "outcomes-0"),
        ("describe-producers --topic outcomes --partition 0", "CurrentTransactionStartOffset"),
        ("find-hanging --topic outcomes --max-transaction-timeout 0", "Duration(min)"),
        ("forceTerminateTransaction --transactionalId outcomes", ""),
        ("list --transactional-id-pattern out.*", "Empty"),
    ];
    let commands = steps.map(|(arguments, _)| {
        let tool = format!("kafka-transactions --bootstrap-server {}", cluster.bootstrap());
        format!("{tool} {arguments}").replace(' ', "\t")
    });
    let outputs = kafka_tools(&commands);
    for ((arguments, text), (status, output)) in steps.iter().zip(&outputs) {
        assert!(*status == 0 && output.contains(text), "{arguments}: {output}");
    }
    let rows = |step: usize| outputs[step].1.trim().lines().skip(1).collect::<Vec<_>>();
    assert!(rows(2)[0].ends_with('0'), "the transaction starts at offset 0: {:?}", rows(2));
    assert_eq!(rows(3), [""; 0], "a running transaction doesn't hang");
}

fn three_nodes() -> Cluster {
    let options = quick_groups().set("offsets.topic.num.partitions", "3");
    let options = options.set("transaction.state.log.num.partitions", "3");
    Cluster::start(3, options.expect_node_failures())
}

/// Runs a program on one node and on three. `fenced` is the error that it gets from Apache Kafka.
fn check(program: fn() -> Command, fenced: &str) {
    let node = grouping_node();
    check_records(program(), fenced, &node, 1);
    assert_eq!(committed(&mut node.wire(), NAME, NAME), Some(1));

    let cluster = three_nodes();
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
