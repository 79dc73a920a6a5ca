//! Few descriptors: the node's own files come first, clients get the rest, and nobody is promised
//! more than there is.

use std::{collections::BTreeSet, io, process::Command, thread, time::Duration};

use bytes::Bytes;
use kafka_protocol::messages::{CreateTopicsRequest, create_topics_request::CreatableTopic};
use tidelog_tests::{
    batch::{self, Batch},
    http,
    node::{Node, Options, PATIENCE},
    programs::{raise_open_files, tidelog, wait_until},
    wire::{Wire, fetch_request, produce_request, topic_name},
};

const OPEN_FILES: u32 = 1024;
const PARTITIONS: i32 = 120;
/// Batches that each client writes, to a partition of its own at each turn.
const ROUNDS: usize = 6;
/// All together several times what may wait in memory.
const VALUE_BYTES: usize = 20_000;
/// Clients work in so many threads.
const THREADS: usize = 8;
const TOPIC: &str = "spread";

#[test]
fn as_many_clients_as_are_let_in_write_to_120_partitions_with_1024_descriptors() {
    assert!(raise_open_files() > 2 * u64::from(OPEN_FILES), "this test needs descriptors too");
    let refused = "limit=\"open files\"";
    let options = Options::default().small_bounds().open_files_max(OPEN_FILES);
    let mut node = Node::start(options.expect_log(refused));
    let clients_max = connections_limit(&node);
    assert!((400..900).contains(&clients_max), "{clients_max} clients");
    node.wait_for_log("so many clients can be connected");
    create_topic(&mut node.wire());
    // The connection above may not have ended yet.
    wait_until("nobody is connected", PATIENCE, || metric(&node, "tidelog_connections{") == 0);
    let mut clients: Vec<Wire> =
        (0..clients_max).map(|_| let_in(&node).expect("a place")).collect();
    assert!(let_in(&node).is_err(), "one more than there are places for");
    node.wait_for_log(refused);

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
    let status = node.wait_for_exit(PATIENCE);
    assert_eq!(status.code(), Some(1), "{}", node.log_text());
    assert!(
        node.log_text().contains("may open 40 files and needs at least "),
        "{}",
        node.log_text()
    );
}

#[test]
fn more_connections_than_there_are_descriptors_for_are_not_promised() {
    let said = "max.connections is more than the open files allowed leave for clients";
    let options = Options::default().set("max.connections", "5000").open_files_max(OPEN_FILES);
    let node = Node::start(options.expect_log(said));
    node.wait_for_log(said);
    assert!(connections_limit(&node) < OPEN_FILES as usize);
}

#[test]
fn a_status_says_that_all_connections_are_in_use() {
    let options = Options::default().open_files_max(128).expect_log("limit=\"open files\"");
    let node = Node::start(options);
    let limit = connections_limit(&node);
    wait_until("nobody is connected", PATIENCE, || metric(&node, "tidelog_connections{") == 0);
    let _clients: Vec<Wire> = (0..limit).map(|_| let_in(&node).expect("a place")).collect();
    let status = |more: &[&str]| {
        let mut command = Command::new(tidelog());
        command.args(["status", "-b", &node.bootstrap()]).args(more);
        let output = command.output().expect("tidelog runs");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, said) = status(&[]);
    assert_eq!(code, Some(4), "{said}");
    assert!(said.contains("tidelog_connections_limit") && said.contains("--admin"), "{said}");
    let (code, said) = status(&["--admin", &format!("127.0.0.1:{}", node.admin_port())]);
    assert_eq!(code, Some(4), "{said}");
    assert!(said.contains(&format!("{limit} of {limit} connections are in use")), "{said}");
}

/// Whoever finds no place is hung up on.
fn let_in(node: &Node) -> io::Result<Wire> {
    let mut wire = Wire::connect(node.port())?;
    wire.stream().set_read_timeout(Some(Duration::from_secs(20)))?;
    wire.api_versions()?;
    Ok(wire)
}

/// Numbered records, so that each can be told from all others.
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
            let response = wire.call(&request, 9).expect("an answer");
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
        let mut response = wire.call(&request, 11).expect("an answer");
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
    assert_eq!(wire.call(&request, 5).expect("an answer").topics[0].error_code, 0);
}

fn connections_limit(node: &Node) -> usize {
    metric(node, "tidelog_connections_limit ")
}

/// The value of the first sample whose line begins so.
fn metric(node: &Node, start: &str) -> usize {
    let (_, page) = http::get(node.admin_port(), "/metrics").expect("an answer");
    let line = page.lines().find(|line| line.starts_with(start)).expect("a metric");
    line.rsplit(' ').next().and_then(|value| value.parse().ok()).expect("a number")
}
