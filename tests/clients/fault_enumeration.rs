//! Runs `python/enumeration`, which spoils each request of the stock producers in turn.

use std::process::Command;

use tidelog_tests::{
    apache_kafka::ApacheKafka,
    cluster::Cluster,
    external_programs::{root, run, tool},
    machine::expect_jvms,
    node::{Node, Options},
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

/// The cases that CI runs, as patterns of their names. None shortens a client's timeout, which a
/// busy machine would exceed.
const SAMPLE: [&str; 3] = [
    // The next transaction reuses the sequence of a stored batch.
    "librdkafka/transactional/abort/.*Produce.*/(lose-response|after-NOT_LEADER)",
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
fn a_new_leader_puts_a_producers_first_batches_back_in_order() {
    run_after_takeover("/retry/1.Produce.1a/");
}

#[test]
#[ignore = "runs all `overtake` cases"]
fn a_new_leader_puts_batches_back_in_order_at_any_fault() {
    run_after_takeover("");
}

#[test]
#[ignore = "slow"]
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

/// Runs the `overtake` cases that match, on a node that has taken their topics over from another.
fn run_after_takeover(pattern: &str) {
    expect_jvms(2);
    let options = options().set("transaction.state.log.replication.factor", "1");
    let mut cluster = Cluster::start(2, options.expect_node_failures());
    // Of two nodes, only the active controller votes.
    let (new, old) = if cluster.leader() == 1 { (1, 2) } else { (2, 1) };
    let topics = Vec::from_iter((0..16).map(|number| format!("taken-over-{number}")));
    for topic in &topics {
        NewTopic::on(topic, &[&[old, new], &[old, new]]).create(&cluster[new]);
        wait_until_in_sync(&cluster, topic, 2);
    }
    cluster[old].terminate();
    for topic in &topics {
        wait_until_all(&cluster, topic, "taken over", |partition| partition.leader == Some(new));
    }
    let jobs = topics.len().to_string();
    let mut command = enumeration(&cluster[new].bootstrap(), &["--only", pattern, "--jobs", &jobs]);
    // The leader sends no batch back to kafkajs.
    let libraries =
        ["java-3", "java-4", "librdkafka", "franz-go", "sarama", "kafka-python", "aiokafka"];
    command.args(libraries.map(|library| format!("--library={library}")));
    command.arg("--taken-over").args(&topics);
    run_without_timeout(command);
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
