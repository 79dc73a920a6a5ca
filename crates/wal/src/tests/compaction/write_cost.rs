//! Tests of what compaction writes: its checkpoints, and its passes for tombstones.

use super::*;
use crate::formats::batches::batches_in;

/// A node with compacted logs, in which each batch has one record.
struct Test {
    mem: MemFileSystem,
    node: Node,
    logs: Vec<Log>,
    cleaner: Cleaner,
}

impl Test {
    /// Each batch gets its own segment, and compaction merges none.
    fn open(mem: MemFileSystem, partitions: i32) -> Test {
        let node = Node::open(&(Arc::new(mem.clone()) as _), small_config()).unwrap();
        let limits = CompactionConfig { min_dirty_ratio: 0.5, ..ALWAYS };
        let open_log = |partition| {
            let observer = Arc::new(Partition::default());
            let settings = LogSettings { segment_bytes: 1, ..settings(limits) };
            let log = node.wal.open_log(id(partition), settings, observer.clone()).unwrap();
            *lock(&observer.high_watermark) = log.durable_end_offset();
            log
        };
        let logs = (0..partitions).map(open_log).collect();
        let cleaner = node.wal.cleaner(Arc::new(Codec), CleanerConfig::default());
        Test { mem, node, logs, cleaner }
    }

    /// Returns a node whose logs each have a value, its tombstone, and an active segment.
    fn with_deleted_keys(partitions: i32) -> Test {
        let mut test = Test::open(MemFileSystem::new(), partitions);
        for (key, has_value) in [(0, true), (0, false), (1, true)] {
            test.append_to_all(key, has_value);
        }
        test
    }

    fn append_to_all(&mut self, key: u8, has_value: bool) {
        let mut record = [0; RECORD_BYTES];
        record[4..6].copy_from_slice(&[key, u8::from(has_value)]);
        for log in &self.logs {
            let entry = with_records(log.log_end_offset(), 1, record.to_vec());
            let mut reservation = self.node.wal.try_reserve(entry.memory_bytes()).unwrap().unwrap();
            log.append(EPOCH, [entry], &mut reservation).unwrap();
            while self.node.steppers.preallocator.step().unwrap() == Step::Worked {}
            self.node.write().unwrap();
            self.node.spill().unwrap();
        }
    }

    fn compact(&mut self, now_ms: i64) -> Result<(), Fatal> {
        self.node.wal.run_compaction(CompactionTime::at(now_ms));
        let started = Instant::now();
        while self.cleaner.step()? != Step::Idle {
            while self.node.steppers.spill.step()? == Step::Worked {}
            assert!(started.elapsed() < Duration::from_secs(60), "the run never ends");
        }
        Ok(())
    }

    fn metrics(&self) -> &WalMetrics {
        &self.node.wal.shared().metrics
    }

    /// Returns the offsets of the records in the log at this index.
    fn offsets(&mut self, index: usize) -> Vec<i64> {
        let bytes = Bytes::from(read_all(&mut self.node, &self.logs[index], Offset::ZERO));
        let headers = batches_in(&bytes).into_iter().map(|batch| batch.batch_header());
        headers.filter(|batch| batch.records_count > 0).map(|batch| batch.base_offset.0).collect()
    }
}

#[test]
fn the_passes_of_a_run_share_their_checkpoints() {
    for partitions in [1, 20] {
        let mut test = Test::with_deleted_keys(partitions);
        for (now_ms, offsets) in [(0, vec![1, 2]), (DELETE_RETENTION_MS, vec![2])] {
            let before = test.metrics().checkpoints.get();
            test.compact(now_ms).unwrap();
            assert_eq!(test.metrics().checkpoints.get() - before, 2, "{partitions} at {now_ms}");
            for index in 0..test.logs.len() {
                assert_eq!(test.offsets(index), offsets);
            }
        }
    }
}

#[test]
fn a_power_cut_among_passes_that_share_a_checkpoint_brings_back_no_deleted_key() {
    for call in (1..).step_by(3) {
        let mut test = Test::with_deleted_keys(3);
        let mem = test.mem.clone();
        mem.crash_at(mem.calls() + call);
        let ended = test.compact(0).and_then(|()| test.compact(DELETE_RETENTION_MS));
        let is_cut = ended.is_err() || mem.is_off();
        drop(test);
        mem.crash(call);
        mem.crash_at(u64::MAX);
        let mut test = Test::open(mem, 3);
        let recovered = &test.node.recovered.partitions;
        assert!(recovered.iter().all(|log| log.damaged.is_empty() && !log.suspect), "{call}");
        for index in 0..3 {
            let removed_below = test.logs[index].tombstones_removed_below();
            match test.offsets(index)[..] {
                [0, 1, 2] | [1, 2] => assert!(is_cut),
                [2] => assert_eq!(removed_below, Offset(2), "at call {call}"),
                ref offsets => panic!("a cut at call {call} left the offsets {offsets:?}"),
            }
        }
        if !is_cut {
            return;
        }
    }
}

#[test]
fn tombstones_rewrite_only_their_own_segments_and_a_few_new_ones_start_no_pass() {
    let mut test = Test::with_deleted_keys(1);
    (2..100).for_each(|key| test.append_to_all(key, true));
    test.compact(0).unwrap();
    let written_before = test.metrics().cleaner_written_bytes.get();
    for key in 1..=5 {
        test.append_to_all(key, false);
        test.compact(i64::from(key) * DELETE_RETENTION_MS).unwrap();
    }
    let written = test.metrics().cleaner_written_bytes.get() - written_before;
    // The first tombstone has left an empty batch, which ends its segment.
    assert_eq!((test.metrics().cleaner_passes.get(), written), (2, BATCH_HEADER_LEN as u64));
    assert_eq!(test.offsets(0), Vec::from_iter(2..106));
}
