//! Tests a low file descriptor limit: the node reserves descriptors for its own files, and limits
//! client connections to the rest.

use std::{collections::BTreeSet, io, process::Command, thread, time::Duration};

use bytes::Bytes;
use kafka_protocol::messages::{CreateTopicsRequest, create_topics_request::CreatableTopic};
use tidelog_tests::{
    batch::{self, Batch},
    external_programs::{raise_open_files, tidelog, wait_until},
    http,
    node::{NODE_TIMEOUT, Node, Options},
    wire::{Wire, fetch_request, produce_request, topic_name},
};

const OPEN_FILES: u32 = 1024;
const PARTITIONS: i32 = 120;
/// Number of batches that each client writes, each to a different partition.
const ROUNDS: usize = 6;
/// Size of each record. Together the records are several times the node's memory limits.
const VALUE_BYTES: usize = 20_000;
/// Number of threads that drive the clients.
const THREADS: usize = 8;
const TOPIC: &str = "spread";

#[test]
fn the_maximum_number_of_clients_write_to_120_partitions_with_1024_descriptors() {
    assert!(raise_open_files() > 2 * u64::from(OPEN_FILES), "this test needs descriptors too");
    let rejection = "limit=\"open files\"";
    let options = Options::default().small_bounds().open_files_max(OPEN_FILES);
    let mut node = Node::start(options.expect_log(rejection));
    let clients_max = connections_limit(&node);
    assert!((400..900).contains(&clients_max), "{clients_max} clients");
    node.wait_for_log("limit of client connections");
    create_topic(&mut node.wire());
    // The connection that created the topic may still be open.
    wait_until("nobody is connected", NODE_TIMEOUT, || metric(&node, "tidelog_connections{") == 0);
    let mut clients: Vec<Wire> =
        (0..clients_max).map(|_| try_connect(&node).expect("a place")).collect();
    assert!(try_connect(&node).is_err(), "one more than there are places for");
    node.wait_for_log(rejection);

    let share = clients.len().div_ceil(THREADS);
    thread::scope(|scope| {
        for (part, clients) in clients.chunks_mut(share).enumerate() {
            scope.spawn(move || write(clients, part * share));
        }
    });
    assert!(node.open_files() < OPEN_FILES as usize, "{} descriptors", node.open_files());
    let wire = &mut clients[0];
    let read: BTreeSet<u64> =
        (0..PARTITIONS).flat_map(|partition| values(wire, partition)).collect();
    assert!(read.into_iter().eq(0..(clients_max * ROUNDS) as u64), "each record, and once");
    drop(clients);
    assert!(node.terminate().success());
}

#[test]
fn a_node_that_may_open_too_few_files_says_how_many_it_needs() {
    let above = tempfile::tempdir().expect("a directory");
    let mut node = Node::at(above.path().join("data"), Options::default().open_files_max(40));
    node.spawn();
    let status = node.wait_for_exit(NODE_TIMEOUT);
    assert_eq!(status.code(), Some(1), "{}", node.log_text());
    assert!(
        node.log_text().contains("may open 40 files and needs at least "),
        "{}",
        node.log_text()
    );
}

#[test]
fn max_connections_is_capped_by_the_available_descriptors() {
    let warning = "max.connections exceeds what the open file limit leaves for clients";
    let options = Options::default().set("max.connections", "5000").open_files_max(OPEN_FILES);
    let node = Node::start(options.expect_log(warning));
    node.wait_for_log(warning);
    assert!(connections_limit(&node) < OPEN_FILES as usize);
}

#[test]
fn a_status_says_that_all_connections_are_in_use() {
    let options = Options::default().open_files_max(128).expect_log("limit=\"open files\"");
    let node = Node::start(options);
    let limit = connections_limit(&node);
    wait_until("nobody is connected", NODE_TIMEOUT, || metric(&node, "tidelog_connections{") == 0);
    let _clients: Vec<Wire> = (0..limit).map(|_| try_connect(&node).expect("a place")).collect();
    let status = |more: &[&str]| {
        let mut command = Command::new(tidelog());
        command.args(["status", "-b", &node.bootstrap()]).args(more);
        let output = command.output().expect("tidelog runs");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, stderr) = status(&[]);
    assert_eq!(code, Some(4), "{stderr}");
    assert!(stderr.contains("tidelog_connections_limit") && stderr.contains("--admin"), "{stderr}");
    let (code, stderr) = status(&["--admin", &format!("127.0.0.1:{}", node.admin_port())]);
    assert_eq!(code, Some(4), "{stderr}");
    assert!(stderr.contains(&format!("{limit} of {limit} connections are in use")), "{stderr}");
}

/// Connects and sends ApiVersions. Fails if the broker closes the connection because of its limit.
fn try_connect(node: &Node) -> io::Result<Wire> {
    let mut wire = Wire::connect(node.port())?;
    wire.stream().set_read_timeout(Some(Duration::from_secs(20)))?;
    wire.api_versions()?;
    Ok(wire)
}

/// Writes uniquely numbered records from each client.
fn write(clients: &mut [Wire], first: usize) {
    for round in 0..ROUNDS {
        for (client, wire) in (first..).zip(&mut *clients) {
            let number = client * ROUNDS + round;
            let mut value = vec![b'v'; VALUE_BYTES];
            value[..8].copy_from_slice(&(number as u64).to_be_bytes());
            let records = Batch::new(vec![value]).encode().freeze();
            let mut request = produce_request(TOPIC, records, -1);
            let partition = i32::try_from(number).expect("few") % PARTITIONS;
            request.topic_data[0].partition_data[0].index = partition;
            let response = wire.call(&request, 9).expect("a response");
            let code = response.responses[0].partition_responses[0].error_code;
            assert_eq!(code, 0, "record {number} to partition {partition}");
        }
    }
}

fn values(wire: &mut Wire, partition: i32) -> Vec<u64> {
    let (mut values, mut next) = (Vec::new(), 0);
    loop {
        let mut request = fetch_request(TOPIC, next, 1 << 20);
        request.topics[0].partitions[0].partition = partition;
        let mut response = wire.call(&request, 11).expect("a response");
        let found = response.responses[0].partitions.remove(0);
        assert_eq!(found.error_code, 0, "partition {partition} at {next}");
        let batches = batch::split(found.records.unwrap_or_default());
        let Some((_, last)) = batches.last() else { return values };
        next = batch::next_offset(last);
        values.extend(batches.iter().map(|(_, batch)| number(batch)));
    }
}

fn number(batch: &Bytes) -> u64 {
    let (_, _, value) = batch::records(batch).remove(0);
    let value = value.expect("a value");
    u64::from_be_bytes(value[..8].try_into().expect("eight bytes"))
}

fn create_topic(wire: &mut Wire) {
    let topic = CreatableTopic::default()
        .with_name(topic_name(TOPIC))
        .with_num_partitions(PARTITIONS)
        .with_replication_factor(1);
    let request = CreateTopicsRequest::default().with_timeout_ms(30_000).with_topics(vec![topic]);
    assert_eq!(wire.call(&request, 5).expect("a response").topics[0].error_code, 0);
}

fn connections_limit(node: &Node) -> usize {
    metric(node, "tidelog_connections_limit ")
}

/// Returns the value of the first sample whose line begins with `start`.
fn metric(node: &Node, start: &str) -> usize {
    let (_, page) = http::get(node.admin_port(), "/metrics").expect("a response");
    let line = page.lines().find(|line| line.starts_with(start)).expect("a metric");
    line.rsplit(' ').next().and_then(|value| value.parse().ok()).expect("a number")
}
