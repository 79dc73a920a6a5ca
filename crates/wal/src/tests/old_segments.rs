//! Tests that count the work that old segments cause.

use std::sync::{Arc, mpsc};

use tidelog_base::lock;
use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_types::{Entry, Offset};

use super::support::*;
use crate::{
    Log, LogSettings, SearchTarget, WalConfig, shared::lifecycle::Lifecycle, threads::Step,
};

const BATCH_BYTES: u64 = 161;

/// A restarted node. Its log has one segment for each offset, whose timestamp equals the offset.
struct Aged {
    calls: FaultFileSystem,
    node: Node,
    log: Log,
}

impl Aged {
    fn new(segments: u8) -> Aged {
        let calls = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
        let fs: Arc<dyn FileSystem> = Arc::new(calls.clone());
        let mut node = Node::open(&fs, small_config()).unwrap();
        let (log, _) = node.log(0);
        node.wal.update_settings(id(0), LogSettings { segment_bytes: 1, ..Default::default() });
        for number in 0..segments {
            let entry = with_records(Offset(number.into()), 1, vec![number; 100]);
            let mut reservation = node.wal.try_reserve(entry.memory_bytes()).unwrap().unwrap();
            log.append(EPOCH, [entry], &mut reservation).unwrap();
            while node.steppers.preallocator.step().unwrap() == Step::Worked {}
            node.write().unwrap();
            node.spill().unwrap();
        }
        drop((node, log));
        let node = Node::open_without_summaries(&fs, small_config()).unwrap();
        let (log, observer) = node.log(0);
        *lock(&observer.high_watermark) = log.log_end_offset();
        Aged { calls, node, log }
    }

    fn count(&mut self, call: Call, work: impl FnOnce(&mut Node, &Log)) -> u64 {
        let before = self.calls.calls(call);
        work(&mut self.node, &self.log);
        self.calls.calls(call) - before
    }
}

#[test]
fn the_spill_reads_no_old_segment_and_retention_follows_the_summaries() {
    let reads = [20, 200].map(|segments| {
        let mut test = Aged::new(segments);
        let settings = LogSettings { retention_ms: 0, ..Default::default() };
        test.node.wal.update_settings(id(0), settings);
        let reads = test.count(Call::Read, |node, log| {
            node.append(log, 1, 100, 1);
            node.write().unwrap();
            node.spill().unwrap();
            node.retain(10).unwrap();
        });
        assert_eq!(test.log.log_start_offset(), Offset(0));
        test.node.load_summaries();
        assert_eq!(test.log.size_bytes(), (u64::from(segments) + 1) * BATCH_BYTES);
        let later_reads = test.count(Call::Read, |node, _| node.spill().unwrap());
        assert_eq!(test.log.log_start_offset(), Offset(10), "the skipped check was repeated");
        assert_eq!(test.node.wal.shared().metrics.segments.get(), i64::from(segments) - 10);
        (reads, later_reads)
    });
    assert_eq!(reads[0], reads[1]);
    assert!(reads[0].1 < 10, "{reads:?}");
}

#[test]
fn a_lookup_by_time_reads_only_the_segment_with_the_record() {
    let reads = [20, 200].map(|segments| {
        let mut test = Aged::new(segments);
        test.node.load_summaries();
        test.count(Call::Read, |node, log| {
            let ((sender, found), end) = (mpsc::sync_channel(2), log.log_end_offset());
            let done = move |found: Result<Vec<Entry>, _>| {
                sender.send(found.unwrap()[0].batch_header().base_offset).unwrap();
            };
            search_once(log, SearchTarget::AtOrAfter(end.0 - 3), Offset(0)..end, done.clone());
            search_once(log, SearchTarget::MaxTimestamp, Offset(0)..end, done);
            while node.steppers.reader.step() == Step::Worked {}
            assert_eq!(Vec::from_iter(found.try_iter()), [end.plus(-3), end.plus(-1)]);
        })
    });
    assert_eq!(reads[0], reads[1]);
}

#[test]
fn one_pass_drops_a_bounded_number_of_segments() {
    let mut test = Aged::new(200);
    test.log.advance_log_start(Offset(199), Box::new(|| {}));
    let metrics = test.node.wal.shared().metrics.clone();
    let mut totals = Vec::new();
    while test.node.steppers.spill.step().unwrap() == Step::Worked {
        totals.push(metrics.dropped_segments.get());
    }
    totals.dedup();
    assert_eq!(totals, [0, 64, 128, 192, 199]);
    assert_eq!(metrics.dropped_bytes.get(), 199 * BATCH_BYTES);
}

#[test]
fn the_spill_unlinks_no_segment_of_a_reset_log_and_a_removal_lists_its_folder_once() {
    let calls = [20, 200].map(|segments| {
        let unlinks = Aged::new(segments).count(Call::RemoveFile, |node, log| {
            log.reset(EPOCH, Offset(1000)).unwrap();
            node.write().unwrap();
            node.spill().unwrap();
            assert_eq!(node.wal.shared().metrics.segments.get(), 0);
        });
        let listings = Aged::new(segments).count(Call::List, |node, log| {
            node.wal.remove_log(log.id()).unwrap();
            node.spill().unwrap();
            node.remove().unwrap();
            assert_eq!(log.inner.life.stage(), Lifecycle::Deleted);
        });
        (unlinks, listings)
    });
    assert!(calls[1].0 < 20 && calls[0].1 == calls[1].1, "{calls:?}");
}

#[test]
fn the_spill_is_congested_only_during_a_pass_that_rolls_many_segments() {
    for (segment_bytes, expected) in [(1, true), (1 << 20, false)] {
        let config = WalConfig {
            tail_bytes_max: 1 << 20,
            file_bytes: 1 << 20,
            first_file_bytes: 1 << 20,
            ..WalConfig::new("/data")
        };
        let mut node = Node::open(&(Arc::new(MemFileSystem::new()) as _), config).unwrap();
        let (log, _) = node.log(0);
        node.wal.update_settings(id(0), LogSettings { segment_bytes, ..Default::default() });
        (0..300).for_each(|tag| drop(node.append(&log, 1, 1000, tag)));
        node.write().unwrap();
        let mut was_congested = false;
        while node.steppers.spill.step().unwrap() == Step::Worked {
            was_congested |= node.wal.is_spill_congested();
        }
        assert_eq!((was_congested, node.wal.is_spill_congested()), (expected, false));
    }
}

#[test]
fn the_size_of_a_log_is_estimated_without_a_read() {
    let mut test = Aged::new(20);
    assert_eq!(test.count(Call::Read, |node, _| _ = node.steppers.summaries.step()), 0);
    assert_eq!(test.log.size_bytes(), 20 * BATCH_BYTES);
}

#[test]
fn a_shutdown_ends_a_lookup_that_loads_summaries() {
    let (sender, result) = mpsc::sync_channel(1);
    let reads = Aged::new(20).count(Call::Read, |node, log| {
        let done = move |found: Result<_, _>| sender.send(found.is_ok()).unwrap();
        search_once(log, SearchTarget::AtOrAfter(18), Offset(0)..Offset(20), done);
        node.wal.flush_and_close().unwrap();
        node.steppers.reader.step();
    });
    assert!(result.try_recv() == Ok(false) && reads < 10, "{reads} reads");
}
