//! Tests that neither a cluster nor the advice of `status` destroys an acknowledged record.

mod a_copy_evicts_no_running_node;
mod accept_loss_leaves_partitions_to_their_replicas;
mod acks_1_waits_for_replicas;
mod advice_ends_its_problem;
mod killed_nodes_are_exported;
mod moves_leave_room_on_their_target;
mod truncated_records_are_saved;

use std::{fs, ops::Range, os::unix::fs::FileExt as _};

use bytes::Bytes;
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{files_below, wait_until, wait_with_backoff},
    node::Node,
    status::{run_line, succeed},
    wire::produce_request,
};

const TOPIC: &str = "orders";
const RECORD_BYTES: usize = 1000;
const BATCH_RECORDS: usize = 100;

/// Writes records that begin with their topic and number, and waits for their acknowledgement.
fn write_numbers(leader: &Node, topic: &str, numbers: Range<usize>) {
    let mut wire = leader.wire();
    for batch in numbered_batches(topic, numbers) {
        let request = produce_request(topic, batch, -1);
        wait_until("the leader acknowledges a batch", CLUSTER_TIMEOUT, || {
            let response = wire.call(&request, 9).expect("a response");
            response.responses[0].partition_responses[0].error_code == 0
        });
    }
}

fn numbered_batches(topic: &str, numbers: Range<usize>) -> Vec<Bytes> {
    let value = |number| format!("{:.<RECORD_BYTES$}", format!("{topic} {number} ")).into_bytes();
    let values = Vec::from_iter(numbers.map(value));
    values.chunks(BATCH_RECORDS).map(|chunk| Batch::new(chunk.to_vec()).encode().freeze()).collect()
}

/// Returns the numbers of the records that a consumer gets.
fn read_numbers(cluster: &Cluster, topic: &str) -> Vec<usize> {
    let line = format!("tidelog consume {topic} {} 2>/dev/null | cut -d' ' -f2", flags(cluster));
    run_line(&line).1.lines().map(|number| number.parse().expect("a number")).collect()
}

fn assert_has_first(cluster: &Cluster, topic: &str, count: usize) {
    let numbers = read_numbers(cluster, topic);
    assert!(numbers.iter().copied().eq(0..count), "{topic} has {} of {count}", numbers.len());
}

/// Flips a bit of a record in a node's segments, once it is there.
fn damage_record(node: &Node, topic: &str, number: usize) {
    let text = format!("{topic} {number} ").into_bytes();
    wait_with_backoff("the record is in a segment", CLUSTER_TIMEOUT, || {
        let mut segments = files_below(&node.dir().join("topics"));
        segments.retain(|path| path.extension().is_some_and(|it| it == "log"));
        for path in segments {
            let bytes = fs::read(&path).unwrap_or_default();
            if let Some(position) = bytes.windows(text.len()).position(|bytes| bytes == text) {
                let file = fs::File::options().write(true).open(path).expect("a segment");
                file.write_all_at(&[text[0] ^ 1], position as u64).expect("a file of ours");
                return true;
            }
        }
        false
    });
}

/// Node 1 runs in every test.
fn flags(cluster: &Cluster) -> String {
    format!("-b {}", cluster[1].bootstrap())
}

/// Runs a command that must succeed, and returns its output.
fn tidelog(cluster: &Cluster, arguments: &str) -> String {
    succeed(&format!("tidelog {arguments} {}", flags(cluster)))
}
