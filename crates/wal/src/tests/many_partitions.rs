//! Tests that the spill's work follows the bytes written, and not the number of partitions.

use std::{sync::Arc, time::Duration};

use tidelog_journal::env::{FileSystem, mem::MemFileSystem};
use tidelog_types::Offset;

use super::support::*;
use crate::{Log, LogSettings, WalConfig, threads::Step};

const TAIL_BYTES: u64 = 2 << 20;
/// With this base size, a partition is deferred below 4 KiB, and a pass starts at 96 KiB.
const BASE_BYTES: u64 = 384 << 10;
const FILE_BYTES: u64 = 256 << 10;
/// The record bytes of a batch that takes 512 bytes of memory.
const SMALL: usize = 512 - 256 - 61;

fn config() -> WalConfig {
    WalConfig {
        tail_bytes_max: TAIL_BYTES,
        tail_bytes_base: BASE_BYTES,
        unspilled_age_max: Duration::MAX,
        queue_bytes_max: TAIL_BYTES,
        wal_bytes_max: 2 * TAIL_BYTES,
        file_bytes: FILE_BYTES,
        first_file_bytes: FILE_BYTES,
        commit_bytes_max: FILE_BYTES / 2,
        snapshot_interval_bytes: u64::MAX,
        ..small_config()
    }
}

struct Test {
    mem: MemFileSystem,
    node: Node,
    logs: Vec<Log>,
    /// How often the spill has written to each partition.
    visits: Vec<u64>,
    tail_bytes_peak: u64,
    wal_bytes_peak: u64,
}

impl Test {
    fn open(partitions: i32, config: WalConfig) -> Test {
        let mem = MemFileSystem::new();
        mem.set_can_sync_all(true);
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let node = Node::open(&fs, config).expect("the directory is new");
        let logs: Vec<Log> = (0..partitions).map(|partition| node.log(partition).0).collect();
        logs.iter().for_each(|log| node.wal.update_settings(log.id(), LogSettings::default()));
        Test { mem, node, visits: vec![0; logs.len()], logs, tail_bytes_peak: 0, wal_bytes_peak: 0 }
    }

    /// Appends one batch to each of these partitions, and runs all threads until they are idle.
    fn produce(&mut self, partitions: impl Iterator<Item = usize>, bytes: usize) {
        for partition in partitions {
            self.node.append(&self.logs[partition], 1, bytes, 1);
        }
        while self.node.wal.shared().budget.used().0 > 0 {
            while self.node.steppers.preallocator.step().expect("the disk works") == Step::Worked {}
            self.node.write().expect("the disk works");
            self.run_spill();
        }
    }

    fn run_spill(&mut self) {
        let shared = self.node.wal.shared();
        self.tail_bytes_peak = self.tail_bytes_peak.max(shared.budget.used().1);
        self.wal_bytes_peak = self.wal_bytes_peak.max(shared.pool.live_bytes());
        let before = self.spilled_ends();
        let mut step = || self.node.steppers.spill.step().expect("the disk works");
        assert!((0..10_000).any(|_| step() != Step::Worked), "passes follow without end");
        for (partition, end) in self.spilled_ends().into_iter().enumerate() {
            self.visits[partition] += u64::from(end > before[partition]);
        }
    }

    fn spilled_ends(&self) -> Vec<Offset> {
        self.logs.iter().map(|log| log.inner.state().spilled_end).collect()
    }

    fn tail_bytes(&self) -> u64 {
        self.node.wal.shared().budget.used().1
    }
}

#[test]
fn a_few_partitions_stay_within_the_base_size() {
    let mut test = Test::open(4, config());
    for _ in 0..400 {
        test.produce(0..4, 4000);
    }
    assert!(test.tail_bytes_peak <= BASE_BYTES, "{}", test.tail_bytes_peak);
    assert!(test.wal_bytes_peak <= 3 * FILE_BYTES, "{}", test.wal_bytes_peak);
}

#[test]
fn many_partitions_are_written_in_pieces_larger_than_their_share_of_the_memory() {
    let (partitions, rounds) = (1000, 24);
    let mut test = Test::open(partitions, config());
    for start in (0..1000).step_by(100).cycle().take(10 * rounds) {
        test.produce(start..start + 100, SMALL);
    }
    let batches: i64 = test.spilled_ends().iter().map(|end| end.0).sum();
    let bytes_per_visit = 512 * batches as u64 / test.visits.iter().sum::<u64>();
    assert!(bytes_per_visit > TAIL_BYTES / 1000, "{bytes_per_visit}");
    let checkpoints = test.node.wal.shared().metrics.checkpoints.get();
    assert!(checkpoints <= 1000 * 512 * rounds as u64 / (TAIL_BYTES / 8), "{checkpoints}");
    assert!(test.tail_bytes_peak <= TAIL_BYTES, "{}", test.tail_bytes_peak);
}

#[test]
fn quiet_partitions_wait_beside_a_busy_one_until_the_wal_is_long() {
    let mut test = Test::open(200, config());
    test.produce(1..200, SMALL);
    let mut written = 0;
    while test.visits[1] == 0 {
        test.produce(0..1, 30_000);
        written += 30_000;
        assert!(written < 2 * TAIL_BYTES, "the quiet partitions keep the WAL from recycling");
    }
    assert!(test.visits[0] >= 8, "{}", test.visits[0]);
    assert!(test.visits[1..].iter().all(|visits| *visits == 1));
    assert!(test.node.wal.shared().pool.live_bytes() <= 3 * FILE_BYTES);
}

#[test]
fn a_light_load_does_not_keep_old_batches_in_memory() {
    let [without_aging, with_aging] = [Duration::MAX, Duration::ZERO].map(|unspilled_age_max| {
        let mut test = Test::open(1000, WalConfig { unspilled_age_max, ..config() });
        test.produce(1..1000, 1000);
        test.produce(0..1, SMALL);
        test.tail_bytes()
    });
    assert!(without_aging > TAIL_BYTES / 2, "{without_aging}");
    assert!(with_aging <= BASE_BYTES / 2, "{with_aging}");
}

#[test]
fn an_idle_node_spills_in_several_passes_and_releases_the_memory() {
    let mut test = Test::open(1000, config());
    test.produce(0..1000, 1000);
    assert!(test.tail_bytes() > TAIL_BYTES / 2);
    (0..20).for_each(|_| test.run_spill());
    assert!(test.tail_bytes() <= BASE_BYTES / 16, "{}", test.tail_bytes());
    assert!(test.node.wal.shared().metrics.checkpoints.get() >= 4);
    for log in &test.logs {
        assert_eq!(read_all(&mut test.node, log, Offset::ZERO).len(), 1061);
    }
}

#[test]
fn wakeups_during_one_sync_do_not_make_the_node_idle() {
    let mut test = Test::open(100, config());
    test.produce(0..100, SMALL);
    test.node.append(&test.logs[0], 1, SMALL, 2);
    (0..20).for_each(|_| test.run_spill());
    assert_eq!(test.visits, [0; 100]);
}

#[test]
fn a_nearly_full_disk_takes_the_tail_cache_pass_by_pass() {
    let mut test = Test::open(100, config());
    (0..4).for_each(|_| test.produce(0..100, 3000));
    let files = test.mem.files().into_iter();
    let used: usize = files.map(|file| test.mem.contents(file).unwrap().len()).sum();
    test.mem.set_capacity(used as u64 + TAIL_BYTES / 4);
    test.node.wal.shared().spill.request_spill_of_all();
    test.run_spill();
    assert!(test.visits.iter().sum::<u64>() >= 20, "{:?}", test.visits);
}

#[test]
fn a_pass_syncs_before_much_is_dirty() {
    let syncs = [u64::MAX, 130 << 10].map(|spill_dirty_bytes_max| {
        let mut test = Test::open(100, WalConfig { spill_dirty_bytes_max, ..config() });
        test.produce(0..100, 1000);
        let before = test.mem.syncs();
        test.node.spill().unwrap();
        test.mem.syncs() - before
    });
    assert_eq!(syncs[1] - syncs[0], 9, "one sync for every ten partitions");
}

#[test]
fn quiet_partitions_do_not_make_recovery_scan_more_frames_than_fit_in_memory() {
    let roomy = WalConfig { file_bytes: 4 << 20, wal_bytes_max: 64 << 20, ..config() };
    let mut test = Test::open(2, roomy);
    test.produce(1..2, 1);
    for (frames, spilled_end) in [(TAIL_BYTES / 256, 0), (TAIL_BYTES / 128, 1)] {
        (0..frames / 128).for_each(|_| test.produce([0; 128].into_iter(), 1));
        assert_eq!(test.spilled_ends()[1], Offset(spilled_end));
    }
    assert!(test.wal_bytes_peak <= 12 << 20, "the WAL's size made nothing overdue");
}
