//! Tests that one file saves startup the replay of all partitions, and that nothing depends on it.

use std::{
    path::PathBuf,
    sync::{Arc, mpsc},
};

use tidelog_base::lock;
use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, Fault, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_types::Offset;

use super::{checkpoint::close, planted_bugs, support::*};
use crate::{Log, Snapshot, WalConfig, threads::Step};

const PARTITIONS: i32 = 8;
/// The size of each batch. After two, the next pass writes a partition's own snapshot.
const BATCH_BYTES: usize = 100;

fn config() -> WalConfig {
    let snapshot_interval_bytes = 2 * BATCH_BYTES as u64;
    WalConfig { snapshot_interval_bytes, combined_snapshot_factor: 0, ..small_config() }
}

fn snapshot(end: i64, history: &str) -> Snapshot {
    Snapshot { end_offset: Offset(end), bytes: format!("{history} up to {end}").into() }
}

struct Test {
    mem: MemFileSystem,
    faults: FaultFileSystem,
    node: Node,
    logs: Vec<(Log, Arc<TestObserver>)>,
}

impl Test {
    fn open(mem: MemFileSystem) -> Test {
        Test::open_with(mem, config())
    }

    fn open_with(mem: MemFileSystem, config: WalConfig) -> Test {
        let faults = FaultFileSystem::new(Arc::new(mem.clone()));
        let mut node = Node::open(&(Arc::new(faults.clone()) as _), config).unwrap();
        node.steppers.preallocator.step().unwrap();
        let logs = (0..PARTITIONS).map(|partition| node.log(partition)).collect();
        Test { mem, faults, node, logs }
    }

    /// Returns a directory in which each partition has had this many batches, one in each pass.
    fn after_passes(passes: usize) -> Test {
        let mut test = Test::open(MemFileSystem::new());
        for _ in 0..passes {
            test.append("first");
            test.node.spill().unwrap();
        }
        test
    }

    fn append(&mut self, history: &str) {
        for (log, observer) in &self.logs {
            self.node.append(log, 1, BATCH_BYTES - 61, 1);
            *lock(&observer.snapshot) = Some(snapshot(log.log_end_offset().0, history));
        }
        self.node.steppers.preallocator.step().unwrap();
        self.node.write().unwrap();
    }

    /// Returns a directory with two unspilled batches in each partition, at the moment when their
    /// new log start offsets are reported as durable.
    fn trimmed_to(start: i64) -> Test {
        let mut test = Test::open_with(MemFileSystem::new(), small_config());
        (0..2).for_each(|_| test.append("first"));
        test.trim(start);
        test
    }

    fn trim(&mut self, start: i64) {
        let (done, reports) = mpsc::sync_channel(PARTITIONS as usize);
        for (log, _) in &self.logs {
            let done = done.clone();
            log.advance_log_start(Offset(start), Box::new(move || done.send(()).unwrap()));
        }
        while reports.try_recv().is_err() {
            assert_eq!(self.node.steppers.spill.step().unwrap(), Step::Worked);
        }
        assert_eq!(reports.try_iter().count(), self.logs.len() - 1);
    }

    fn restart(self) -> Test {
        drop((self.logs, self.node));
        self.mem.crash(1);
        Test::open(self.mem)
    }

    fn recovered_ends(&self) -> Vec<Option<i64>> {
        let partitions = self.node.recovered.partitions.iter();
        partitions.map(|found| Some(found.snapshot.as_ref()?.end_offset.0)).collect()
    }

    fn files(&self, extension: &str) -> Vec<PathBuf> {
        let has_extension = |path: &PathBuf| path.extension().is_some_and(|it| it == extension);
        self.mem.files().into_iter().filter(has_extension).collect()
    }
}

#[test]
fn startup_finds_current_snapshots_in_one_file() {
    let test = Test::after_passes(2);
    assert_eq!((test.files("snapshots").len(), test.files("snapshot").len()), (1, 0));
    let test = test.restart().restart();
    let found: Vec<_> = test.node.recovered.partitions.iter().map(|it| &it.snapshot).collect();
    assert_eq!(found, [&Some(snapshot(2, "first")); PARTITIONS as usize]);
}

#[test]
fn a_stop_in_the_middle_of_a_pass_leaves_current_snapshots() {
    for steps in 0..10 {
        let only_at_a_stop = WalConfig { combined_snapshot_factor: u64::MAX, ..config() };
        let mut test = Test::open_with(MemFileSystem::new(), only_at_a_stop);
        test.append("first");
        test.node.wal.shared().spill.request_spill_of_all();
        for _ in 0..steps {
            test.node.steppers.spill.step().unwrap();
        }
        close(test.node);
        drop(test.logs);
        let ends = Test::open(test.mem).recovered_ends();
        assert_eq!(ends, [Some(1); PARTITIONS as usize], "the stop came after {steps} steps");
    }
}

#[test]
fn restarts_do_not_postpone_a_partitions_own_snapshot() {
    let mut test = Test::after_passes(2).restart();
    test.append("first");
    test.node.spill().unwrap();
    let files = (test.files("snapshots").len(), test.files("snapshot").len());
    assert_eq!(files, (0, PARTITIONS as usize));
}

#[test]
fn partitions_after_a_damaged_entry_start_from_their_own_snapshots() {
    let test = Test::after_passes(4);
    let file = test.files("snapshots").remove(0);
    let bytes = test.mem.contents(&file).unwrap().len() as u64;
    test.mem.flip(&file, bytes * 9 / 16, 0).unwrap();
    let test = test.restart();
    assert_eq!(test.recovered_ends(), [4, 4, 4, 4, 3, 3, 3, 3].map(Some));
    test.mem.remove_file(&file).unwrap();
    test.mem.sync_dir(file.parent().unwrap()).unwrap();
    assert_eq!(test.restart().recovered_ends(), [Some(3); PARTITIONS as usize]);
}

#[test]
fn a_pass_succeeds_without_space_for_the_file() {
    let mut test = Test::after_passes(1);
    test.faults.inject(Fault::enospc(Call::Write).on_path(".snapshots"));
    test.append("first");
    test.node.spill().unwrap();
    assert_eq!((test.faults.faults_triggered(), test.files("snapshots").len()), (1, 1));
    let test = test.restart();
    assert_eq!(test.node.recovered.replayed_bytes, 0);
    assert_eq!(test.recovered_ends(), [Some(1); PARTITIONS as usize]);
}

#[test]
fn one_file_makes_many_log_starts_durable_with_their_producers() {
    for start in [1, 2] {
        let test = Test::trimmed_to(start);
        let files = ["snapshots", "snapshot", "log"].map(|it| test.files(it).len());
        assert_eq!(files, [1, 0, 0]);
        let mut test = test.restart().restart();
        for (found, (log, _)) in test.node.recovered.partitions.iter().zip(&test.logs) {
            assert_eq!((found.log_start_offset, found.log_end_offset), (Offset(start), Offset(2)));
            assert_eq!(found.snapshot, Some(snapshot(2, "first")));
            assert_eq!(log.describe().unwrap().snapshot, found.snapshot);
        }
        test.append("first");
        test.node.spill().unwrap();
        assert_eq!(test.files("snapshot").len(), PARTITIONS as usize);
    }
}

#[test]
fn repeated_trims_keep_one_file_until_an_idle_wal_writes_the_partitions_own_snapshots() {
    let mut test = Test::trimmed_to(1);
    for start in 3..6 {
        test.append("first");
        test.trim(start);
        while test.node.steppers.spill.step().unwrap() == Step::Worked {}
        assert_eq!(["snapshots", "snapshot"].map(|it| test.files(it).len()), [1, 0]);
    }
    (0..100).for_each(|_| _ = test.node.steppers.spill.step().unwrap());
    let files = ["snapshots", "snapshot"].map(|it| test.files(it).len());
    assert_eq!(files, [0, PARTITIONS as usize]);
}

#[test]
fn a_truncation_that_drops_the_snapshot_of_deleted_records_gets_a_new_one_unasked() {
    for is_spilled in [false, true] {
        let mut test = Test::trimmed_to(1);
        if is_spilled {
            test.node.spill().unwrap();
        }
        for (log, observer) in &test.logs {
            planted_bugs::truncate(log, &log.inner, Offset(1)).unwrap();
            *lock(&observer.snapshot) = Some(snapshot(1, "first"));
        }
        test.node.write().unwrap();
        while test.node.steppers.spill.step().unwrap() == Step::Worked {}
        assert_eq!(test.restart().recovered_ends(), [Some(1); PARTITIONS as usize], "{is_spilled}");
    }
}

#[test]
fn a_trim_without_space_for_a_spill_keeps_the_producers() {
    // If not even the one file fits, the partitions get their own once there is space.
    for failing_files in [1, u64::MAX] {
        let mut test = Test::open_with(MemFileSystem::new(), small_config());
        test.append("first");
        test.faults.inject(Fault::enospc(Call::Write).on_path("topics").times(u64::MAX));
        test.faults.inject(Fault::enospc(Call::Write).on_path(".snapshots").times(failing_files));
        test.trim(1);
        if failing_files > 1 {
            test.faults.clear();
            test.node.spill().unwrap();
        }
        let ends = test.restart().recovered_ends();
        assert_eq!(ends, [Some(1); PARTITIONS as usize], "{failing_files}");
    }
}

#[test]
fn a_trim_during_a_pass_that_frees_space_waits_for_its_own_snapshot() {
    for steps in 0..6 {
        let mut test = Test::open_with(MemFileSystem::new(), small_config());
        test.append("first");
        test.faults.inject(Fault::enospc(Call::Write).on_path("topics").times(u64::MAX));
        test.logs[0].0.advance_log_start(Offset(1), Box::new(|| {}));
        (0..steps).for_each(|_| _ = test.node.steppers.spill.step().unwrap());
        test.logs[1].0.advance_log_start(Offset(1), Box::new(|| {}));
        (0..60).for_each(|_| _ = test.node.steppers.spill.step().unwrap());
        assert_eq!(test.restart().recovered_ends()[..2], [Some(1); 2], "after {steps} steps");
    }
}

#[test]
fn a_trim_keeps_its_snapshot_through_the_replay_of_an_earlier_truncation() {
    // The second snapshot is above the log start offset, as a periodic one would be.
    for start in [3, 2] {
        let mut test = Test::open_with(MemFileSystem::new(), small_config());
        (0..2).for_each(|_| test.append("first"));
        for (log, _) in &test.logs {
            planted_bugs::truncate(log, &log.inner, Offset(1)).unwrap();
        }
        (0..2).for_each(|_| test.append("second"));
        test.trim(start);
        assert_eq!(test.restart().recovered_ends(), [Some(3); PARTITIONS as usize], "{start}");
    }
}

#[test]
fn without_space_for_the_file_log_starts_wait_for_the_spill() {
    let mut test = Test::open_with(MemFileSystem::new(), small_config());
    test.faults.inject(Fault::enospc(Call::Write).on_path(".snapshots"));
    test.append("first");
    test.trim(1);
    assert_eq!(test.faults.faults_triggered(), 1);
    assert_eq!(test.restart().recovered_ends(), [Some(1); PARTITIONS as usize]);
}

/// A log is truncated and rewritten up to the same offset, after this many steps of a pass that
/// writes a combined snapshot. Returns whether startup ignores the entry of the old records.
pub(super) fn a_truncation_voids_the_entry(steps: usize) -> bool {
    let mut test = Test::open(MemFileSystem::new());
    test.append("first");
    test.node.wal.shared().spill.request_spill_of_all();
    (0..steps).for_each(|_| _ = test.node.steppers.spill.step().unwrap());
    assert_eq!(test.files("snapshots").len(), 1);
    test.faults.inject(Fault::enospc(Call::Write).on_path(".snapshots"));
    for (log, _) in &test.logs {
        planted_bugs::truncate(log, &log.inner, Offset::ZERO).unwrap();
    }
    test.append("second");
    (0..2).for_each(|_| test.node.spill().unwrap());
    test.restart().recovered_ends() == [None; PARTITIONS as usize]
}
