//! Tests of how the WAL uses a disk with long round trips.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, Fault, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_types::Offset;

use super::support::*;
use crate::{Log, WalConfig, threads::Step};

/// The size of each batch. A partition is busy with four unsynced ones on a remote disk, and with
/// 64 on a local one.
const BATCH_BYTES: u64 = 500;

fn config() -> WalConfig {
    WalConfig {
        tail_bytes_max: 8 << 20,
        queue_bytes_max: 1 << 20,
        wal_bytes_max: 8 << 20,
        file_bytes: 1 << 20,
        first_file_bytes: 1 << 20,
        commit_bytes_max: 1 << 20,
        reused_bytes_min: 1,
        early_bytes_min: 8 * BATCH_BYTES,
        early_sync_factor: 8,
        early_cooldown_bytes: 100 * BATCH_BYTES,
        ..small_config()
    }
}

struct Test {
    mem: MemFileSystem,
    faults: FaultFileSystem,
    node: Node,
    logs: Vec<Log>,
}

impl Test {
    fn new(partitions: i32, is_remote: bool) -> Test {
        Test::with_config(partitions, is_remote, config())
    }

    fn with_config(partitions: i32, is_remote: bool, config: WalConfig) -> Test {
        let mem = MemFileSystem::new();
        let faults = FaultFileSystem::new(Arc::new(mem.clone()));
        let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
        let node = Node::open(&fs, config).unwrap();
        if is_remote {
            node.measure_remote_disk();
        }
        let logs: Vec<Log> = (0..partitions).map(|partition| node.log(partition).0).collect();
        logs.iter().for_each(|log| node.wal.update_settings(log.id(), Default::default()));
        Test { mem, faults, node, logs }
    }

    fn enqueue(&self, batches: u64) {
        for tag in 0..batches {
            for log in &self.logs {
                self.node.append(log, 1, BATCH_BYTES as usize - 61, tag);
            }
        }
    }

    /// Syncs `batches` for each partition together. Returns how many were written only once.
    fn write(&mut self, batches: u64) -> u64 {
        let early_bytes = self.node.wal.shared().metrics.wal_early_bytes.clone();
        let before = early_bytes.get();
        self.enqueue(batches);
        self.node.write().unwrap();
        self.preallocate();
        (early_bytes.get() - before) / BATCH_BYTES
    }

    fn preallocate(&mut self) {
        while self.node.steppers.preallocator.step().unwrap() == Step::Worked {}
    }

    fn crash_and_check(mut self, seed: u64) {
        let read = |node: &mut Node, log: &Log| read_all(node, log, Offset::ZERO);
        let written: Vec<_> = self.logs.iter().map(|log| read(&mut self.node, log)).collect();
        drop((self.logs, self.node));
        self.mem.crash(seed);
        let mut node = Node::open(&(Arc::new(self.mem) as _), config()).unwrap();
        for (written, partition) in written.iter().zip(0..) {
            let (log, _) = node.log(partition);
            assert!(read(&mut node, &log) == *written, "partition {partition}, seed {seed}");
        }
    }
}

#[test]
fn many_busy_partitions_are_written_once_only_on_a_remote_disk() {
    for (is_remote, expected) in [(false, 0), (true, 20 * 10)] {
        let mut test = Test::new(20, is_remote);
        let written_once = [10; 4].map(|batches| test.write(batches));
        assert_eq!(written_once[3], expected, "{written_once:?}");
        test.crash_and_check(1);
    }
}

#[test]
fn short_bursts_start_no_early_file() {
    let mut test = Test::new(1, true);
    test.write(10); // the pool creates files from now on
    for (burst, expected) in [(19, 0), (19, 0), (20, 1)] {
        assert_eq!([1; 16].map(|batches| test.write(batches)), [0; 16]);
        assert_eq!(test.write(burst), expected, "{burst} batches");
    }
}

#[test]
fn only_a_short_early_file_delays_the_next() {
    for (batches, dip, expected) in [(20, 110, 0), (1200, 1023, 11)] {
        let config = WalConfig { early_cooldown_bytes: 1000 * BATCH_BYTES, ..config() };
        let mut test = Test::with_config(1, true, config);
        test.write(10);
        assert_eq!(test.write(batches), batches - 6);
        let written_once: u64 = (0..1026).map(|_| test.write(1)).sum();
        assert_eq!(written_once, dip, "a longer load outlasts a longer dip");
        assert_eq!(test.write(20), expected, "after {batches} batches");
    }
}

#[test]
fn early_files_end_at_once_if_they_are_slower_than_writing_twice() {
    let mut test = Test::new(1, true);
    assert_eq!([10; 3].map(|batches| test.write(batches))[2], 10);
    let (shared, taken) = (test.node.wal.shared(), Duration::from_secs(1000));
    (0..3).for_each(|_| shared.disk_load.record_group((0, 1), taken, Instant::now()));
    assert_eq!(test.write(10), 1);
}

#[test]
fn bursts_soon_start_no_more_segments_and_a_longer_load_is_written_once_again() {
    for groups in [2, 12] {
        let mut test = Test::new(1, true);
        let segments = [(); 20].map(|()| {
            let burst = std::iter::repeat_n(20, groups);
            burst.chain([1; 1030]).for_each(|batches| _ = test.write(batches));
            test.node.spill().unwrap();
            test.node.wal.shared().metrics.segments.get()
        });
        assert_eq!(segments[5], segments[19], "bursts of {groups} groups: {segments:?}");
        assert_eq!([20; 50].map(|batches| test.write(batches))[49], 20);
    }
}

#[test]
fn more_spilled_batches_stay_cached_only_while_readers_lag_slightly() {
    let (small, large) = (512 << 10, 1 << 20);
    let config = WalConfig { cached_bytes: large, tail_bytes_base: small, ..config() };
    let mut test = Test::with_config(1, false, config);
    // A read starts this many bytes before the cached batches.
    for (lag, written, expected) in [
        (None, 4 * large, small),
        (Some(3 * large), 2 * large, small),
        (Some(large / 4), 2 * large, large),
        (None, 16 * large, small),
    ] {
        if let Some(lag) = lag {
            let cached_from = test.logs[0].inner.state().tail.start().unwrap();
            let from = Offset(cached_from.0 - (lag / BATCH_BYTES) as i64);
            test.logs[0].read(from, from.plus(1), 1, true).unwrap();
        }
        for _ in 0..written / (50 * BATCH_BYTES) {
            test.write(50);
            test.node.spill().unwrap();
        }
        let cached = test.logs[0].inner.state().tail.bytes();
        assert!(cached.abs_diff(expected) < 64 << 10, "{cached} instead of {expected}");
    }
}

#[test]
fn a_group_is_repeated_unchanged_although_its_limit_has_fallen() {
    let mut test = Test::with_config(20, true, WalConfig { commit_bytes_max: 8 << 10, ..config() });
    let shared = Arc::clone(test.node.wal.shared());
    let record_group = |taken| shared.disk_load.record_group((0, 1 << 40), taken, Instant::now());
    record_group(Duration::from_secs(1 << 20)); // 1 MiB a second
    [10; 4].into_iter().for_each(|batches| _ = test.write(batches));
    test.enqueue(2);
    test.faults.inject(Fault::enospc(Call::Write).on_path("wal/0").times(1));
    assert_eq!(test.node.steppers.writer.step().unwrap(), Step::Idle);
    record_group(Duration::from_secs(1 << 40));
    assert_eq!(test.node.steppers.writer.step().unwrap(), Step::Worked);
    assert!(test.logs.iter().all(|log| log.durable_end_offset() == Offset(42)));
}

#[test]
fn the_wal_grows_without_zeros_under_a_heavy_load() {
    // Each of the two new files gets a stamp.
    for (is_loaded, expected_writes) in [(false, 2 * (4 + 1)), (true, 2)] {
        let mut test = Test::new(1, is_loaded);
        let before = test.faults.calls(Call::Write);
        test.preallocate();
        assert_eq!(test.faults.calls(Call::Write) - before, expected_writes);
        let first_file = test.node.wal.shared().pool.first_sequence();
        for tag in 0..3 {
            test.node.append(&test.logs[0], 1, 400 << 10, tag);
            test.node.write().unwrap();
        }
        let files = test.node.wal.shared().pool.live_files();
        assert_eq!((files.len(), Some(files[0].header.first_sequence)), (2, first_file));
        test.crash_and_check(2);
    }
}

#[test]
fn files_without_zeros_are_left_and_replaced_after_the_load_despite_a_power_loss_at_any_call() {
    for call in 1.. {
        let mut test = Test::new(1, true);
        test.preallocate();
        for tag in 0..3 {
            test.node.append(&test.logs[0], 1, 400 << 10, tag);
            test.node.write().unwrap();
        }
        test.preallocate();
        let pool = Arc::clone(&test.node.wal.shared().pool);
        let active = || pool.live_files().pop().unwrap().path.clone();
        let (mut without_zeros, first) = (test.mem.files(), pool.live_files()[0].path.clone());
        without_zeros
            .retain(|path| path.extension() == first.extension() && !first.ends_with(path));
        assert!(
            without_zeros.len() == 3 && active().ends_with(&without_zeros[0]),
            "{without_zeros:?}"
        );

        let written = read_all(&mut test.node, &test.logs[0], Offset::ZERO);
        let after_load = Instant::now() + Duration::from_secs(2 * 86_400);
        test.mem.crash_at(test.mem.calls() + call);
        let replaced = (0..8).try_for_each(|_| {
            pool.unthrottle();
            test.node.steppers.preallocator.resize_and_step(after_load)?;
            test.node.write()?;
            while test.node.steppers.spill.step()? == Step::Worked {}
            test.node.write()
        });
        if !test.mem.is_off() {
            replaced.unwrap();
            return assert!(test.mem.files().iter().all(|path| !without_zeros.contains(path)));
        }
        drop((test.logs, test.node, pool));
        test.mem.crash(call);
        let mut node = Node::open(&(Arc::new(test.mem) as _), config()).unwrap();
        let (log, _) = node.log(0);
        assert!(!node.recovered.unknown_suspect, "call {call}");
        assert!(read_all(&mut node, &log, Offset::ZERO) == written, "call {call}");
    }
}

#[test]
fn the_spill_leaves_a_remote_disk_few_operations_at_a_time() {
    for (is_remote, expected_syncs) in [(false, 1), (true, 6)] {
        let mut test = Test::new(40, is_remote);
        test.mem.set_can_sync_all(true);
        test.write(1);
        let before = test.faults.calls(Call::SyncAll);
        test.node.spill().unwrap();
        assert_eq!(test.faults.calls(Call::SyncAll) - before, expected_syncs);
        test.crash_and_check(3);
    }
}

/// One partition's sync can be retried, and that of the next has failed. Returns whether the spill
/// ends the process.
pub(super) fn a_failed_sync_is_not_hidden_by_a_retriable_error() -> bool {
    let mut test = Test::new(2, true);
    test.mem.set_can_sync_all(false);
    test.write(1);
    let topic = id(0).topic_id;
    test.faults.inject(Fault::emfile(Call::SyncDir).on_path(format!("{topic}/0")).times(1));
    test.faults.inject(Fault::eio(Call::Sync).on_path(format!("{topic}/1/")).times(1));
    let spilled = test.node.spill();
    assert_eq!(test.faults.faults_triggered(), 2);
    spilled.is_err()
}
