//! Old records that several consumers read: the same bytes for each, most of them sent by the
//! kernel.

use std::fs;

use bytes::Bytes;
use tidelog_tests::{
    batch::{Batch, next_offset, split},
    http,
    node::{Node, Options, PATIENCE},
    programs::wait_until,
    wire::Wire,
};

const BATCHES: u8 = 30;
const BATCH_BYTES: usize = 500_000;
const FETCH_BYTES: i32 = 3_000_000;
const SENT: &str = "tidelog_wal_cold_sent_bytes_total ";

#[test]
fn what_several_consumers_read_is_sent_by_the_kernel_and_is_the_same_for_all() {
    let mut node =
        Node::start(Options::default().small_bounds().set("log.segment.bytes", "8388608"));
    let mut wire = node.wire();
    assert_eq!(wire.create_topic("old", &[]).expect("an answer"), 0);
    for number in 0..BATCHES {
        let values = vec![vec![number; BATCH_BYTES / 2], vec![!number; BATCH_BYTES / 2]];
        let (error_code, _) = wire.produce("old", Batch::new(values).encode().freeze()).unwrap();
        assert_eq!(error_code, 0);
    }
    let first = read_all(&mut wire);
    assert_eq!(first.len(), usize::from(BATCHES));
    // A kernel too old to say what it has in memory is never asked to send it.
    if kernel_tells() {
        wait_until("the kernel sends", PATIENCE, || {
            assert!(read_all(&mut wire) == first, "each consumer gets the same");
            sent_bytes(&node) > 5_000_000
        });
    }
    node.kill();
    node.restart();
    assert!(read_all(&mut node.wire()) == first, "so does one after a kill");
}

fn read_all(wire: &mut Wire) -> Vec<(i64, Bytes)> {
    let (mut batches, mut offset) = (Vec::new(), 0);
    while offset < 2 * i64::from(BATCHES) {
        let fetched = wire.fetch("old", offset, FETCH_BYTES).expect("an answer");
        assert_eq!(fetched.error_code, 0);
        batches.extend(split(fetched.records));
        offset = next_offset(&batches.last().expect("there is more").1);
    }
    batches
}

fn sent_bytes(node: &Node) -> u64 {
    let (_, metrics) = http::get(node.admin_port(), "/metrics").expect("an answer");
    let line = metrics.lines().find_map(|line| line.strip_prefix(SENT));
    line.expect("the metric is there").parse().expect("a number")
}

/// Linux 6.5 was the first with `cachestat`.
fn kernel_tells() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("Linux tells");
    let mut numbers = release.split(['.', '-']).map(|part| part.parse::<u32>().unwrap_or(0));
    (numbers.next(), numbers.next()) >= (Some(6), Some(5))
}
