//! Runs `python/enumeration`, which spoils each request of the stock producers in turn.

use std::process::Command;

use tidelog_tests::{
    apache_kafka::ApacheKafka,
    external_programs::{root, run, tool},
    machine::expect_jvms,
    node::{Node, Options},
};

/// The cases that CI runs, as patterns of their names. None shortens a client's timeout, which a
/// busy machine would exceed.
const SAMPLE: [&str; 4] = [
    // The next transaction reuses the sequence of a stored batch.
    "librdkafka/transactional/abort/.*Produce.*/(lose-response|after-NOT_LEADER)",
    "/retry/1.Produce.1a/overtake",
    "/retry/3.(TxnOffsetCommit|EndTxn.commit)/(lose-response|before-NOT_COORDINATOR)",
    "/[12].Produce.[12]a/lose-response",
];

#[test]
fn producers_lose_and_double_nothing_in_a_sample_of_faults() {
    expect_jvms(2);
    let node = Node::start(options());
    run(enumeration(&node.bootstrap(), &["--only", &SAMPLE.join("|")]), "");
}

#[test]
fn forgotten_producers_go_on_in_order_with_default_retries() {
    expect_jvms(2);
    let node = Node::start(options().set("producer.id.expiration.ms", "3000"));
    run(enumeration(&node.bootstrap(), &["--idle"]), "");
}

#[test]
#[ignore = "runs thousands of cases"]
fn producers_lose_and_double_nothing_at_any_fault() {
    expect_jvms(2);
    let node = Node::start(options());
    run_without_timeout(enumeration(&node.bootstrap(), &[]));
}

#[test]
#[ignore = "takes minutes"]
fn apache_kafka_has_each_known_failure_too() {
    let ones = [
        "offsets.topic.num.partitions",
        "offsets.topic.replication.factor",
        "transaction.state.log.num.partitions",
        "transaction.state.log.replication.factor",
        "transaction.state.log.min.isr",
    ];
    let kafka = ApacheKafka::start("", &ones.map(|key| (key, "1".to_owned())));
    run_without_timeout(enumeration(&kafka.bootstrap(), &["--control"]));
}

fn options() -> Options {
    let options = Options::default().set("offsets.topic.num.partitions", "1");
    options.set("transaction.state.log.num.partitions", "1")
}

fn enumeration(address: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(tool("python/bin/python"));
    command.current_dir(root().join("tests/clients/python"));
    command.args(["-B", "-m", "enumeration", address]).args(arguments);
    command
}

/// Each case has its own timeout.
fn run_without_timeout(mut command: Command) {
    let status = command.status().expect("Python runs");
    assert!(status.success(), "{command:?}: {status}");
}
