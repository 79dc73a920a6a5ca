//! Tests that consumers of old records all get the same bytes, mostly through `sendfile`.

use std::fs;

use bytes::Bytes;
use tidelog_tests::{
    batch::{Batch, next_offset, split},
    external_programs::wait_until,
    http,
    node::{NODE_TIMEOUT, Node, Options},
    wire::Wire,
};

const BATCHES: u8 = 30;
const BATCH_BYTES: usize = 500_000;
const FETCH_BYTES: i32 = 3_000_000;
const SENT: &str = "tidelog_wal_cold_sent_bytes_total ";

#[test]
fn old_records_are_sent_with_sendfile_and_are_the_same_for_all_consumers() {
    let mut node =
        Node::start(Options::default().small_bounds().set("log.segment.bytes", "8388608"));
    let mut wire = node.wire();
    assert_eq!(wire.create_topic("old", &[]).expect("a response"), 0);
    for number in 0..BATCHES {
        let values = vec![vec![number; BATCH_BYTES / 2], vec![!number; BATCH_BYTES / 2]];
        let (error_code, _) = wire.produce("old", Batch::new(values).encode().freeze()).unwrap();
        assert_eq!(error_code, 0);
    }
    let first = read_all(&mut wire);
    assert_eq!(first.len(), usize::from(BATCHES));
    // The broker doesn't use `sendfile` on kernels that are too old to report which pages are
    // cached.
    if has_cachestat() {
        wait_until("the kernel sends", NODE_TIMEOUT, || {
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
        let fetched = wire.fetch("old", offset, FETCH_BYTES).expect("a response");
        assert_eq!(fetched.error_code, 0);
        batches.extend(split(fetched.records));
        offset = next_offset(&batches.last().expect("there is more").1);
    }
    batches
}

fn sent_bytes(node: &Node) -> u64 {
    let (_, metrics) = http::get(node.admin_port(), "/metrics").expect("a response");
    let line = metrics.lines().find_map(|line| line.strip_prefix(SENT));
    line.expect("the metric is there").parse().expect("a number")
}

/// Returns whether the kernel has `cachestat`, which was added in Linux 6.5.
fn has_cachestat() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("Linux tells");
    let mut numbers = release.split(['.', '-']).map(|part| part.parse::<u32>().unwrap_or(0));
    (numbers.next(), numbers.next()) >= (Some(6), Some(5))
}
