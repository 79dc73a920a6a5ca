//! Tests of what readers see while a truncation or reset waits for its sync.

use std::sync::Arc;

use tidelog_base::lock;
use tidelog_journal::env::{FileSystem, mem::MemFileSystem};
use tidelog_types::{Entry, Offset};

use super::support::*;
use crate::{Log, ReadError, threads::Step};

/// Creates a node with two durable batches of two records each, either still cached or, if
/// `is_cold`, only in segments.
fn node_with_two_batches(is_cold: bool) -> (Node, Vec<Entry>) {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let log = node.log(0).0;
    let written = [1, 2].map(|tag| node.append(&log, 2, 100, tag));
    node.write().unwrap();
    if is_cold {
        node.spill().unwrap();
        drop((node, log));
        mem.kill();
        node = Node::open(&fs, small_config()).unwrap();
    }
    (node, written.into())
}

fn bytes(batches: &[&Entry]) -> Vec<u8> {
    batches.iter().flat_map(|batch| [&batch.header[..], &batch.records].concat()).collect()
}

/// Returns whether a read at `offset` fails as out of range.
fn is_outside(log: &Log, offset: i64) -> bool {
    let read = log.read(Offset(offset), Offset(i64::MAX), 1 << 20, true);
    matches!(read, Err(ReadError::OffsetOutOfRange { .. }))
}

#[test]
fn truncation_takes_effect_at_once_and_new_batches_wait_for_their_sync() {
    for is_cold in [false, true] {
        let (mut node, written) = node_with_two_batches(is_cold);
        let (log, observer) = node.log(0);
        // This batch is large enough for its own group, which becomes durable before the truncation
        // does.
        let overtaken = node.append(&log, 1, 9000, 3);
        assert_eq!(log.truncate(EPOCH, Offset(3)), Ok(Offset(2)), "to a batch's start");
        let instead = node.append(&log, 1, 2000, 4);
        let (kept, all) = (bytes(&[&written[0]]), bytes(&[&written[0], &instead]));
        for group in ["none", "the batch in front of the truncation"] {
            assert_eq!(log.durable_end_offset(), Offset(2), "{group} is synced");
            assert!(*lock(&observer.durable_end) <= Offset(2), "{group} is synced");
            assert!(is_outside(&log, 4), "{group} is synced");
            // Consumers read up to the durable end offset, and followers read the whole log.
            assert_eq!(read_up_to(&mut node, &log, Offset::ZERO, Offset(2)), kept);
            assert_eq!(read_all(&mut node, &log, Offset::ZERO), all);
            if group == "none" {
                assert_eq!(node.steppers.writer.step().unwrap(), Step::Worked);
            }
        }
        while node.steppers.preallocator.step().unwrap() == Step::Worked {}
        node.write().unwrap();
        assert_eq!(
            (log.durable_end_offset(), *lock(&observer.durable_end)),
            (Offset(3), Offset(3))
        );
        assert_eq!(read_all(&mut node, &log, Offset::ZERO), all);
        assert_eq!(overtaken.batch_header().base_offset, Offset(4));
    }
}

#[test]
fn a_reset_empties_the_log_at_once_and_reports_nothing_before_its_sync() {
    for (is_cold, start) in [(false, 1), (false, 9), (true, 1), (true, 9)] {
        let (mut node, _) = node_with_two_batches(is_cold);
        let (log, observer) = node.log(0);
        let reported = *lock(&observer.durable_end);
        log.reset(EPOCH, Offset(start)).unwrap();
        let next = node.append(&log, 1, 100, 3);
        assert!(is_outside(&log, start - 1) && is_outside(&log, start + 2), "{is_cold} {start}");
        assert!(log.durable_end_offset() <= Offset(start), "{is_cold} {start}");
        assert_eq!(*lock(&observer.durable_end), reported, "{is_cold} {start}");
        let durable_end = log.durable_end_offset();
        assert!(read_up_to(&mut node, &log, Offset(start), durable_end).is_empty());
        node.write().unwrap();
        assert_eq!(log.durable_end_offset(), Offset(start + 1), "{is_cold} {start}");
        assert_eq!(*lock(&observer.durable_end), Offset(start + 1), "{is_cold} {start}");
        assert_eq!(read_all(&mut node, &log, Offset(start)), bytes(&[&next]));
    }
}
