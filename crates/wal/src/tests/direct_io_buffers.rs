//! Tests of the staging area, from which batches are written with direct I/O, and of tail cache
//! eviction.

use std::sync::{Arc, atomic::Ordering};

use tidelog_journal::env::{
    DIRECT_ALIGN, FileSystem, mem::MemFileSystem, os_file_system::StdFileSystem,
};
use tidelog_types::{BATCH_HEADER_LEN, Offset};

use super::support::*;
use crate::{Log, LogSettings, ReadOutcome, WalConfig, threads::Step};

/// The tail cache limit. At this size the staging area has chunks of 128 KiB and takes batches of
/// up to 32 KiB.
const TAIL_BYTES: u64 = 1 << 20;

fn config() -> WalConfig {
    WalConfig {
        tail_bytes_max: TAIL_BYTES,
        queue_bytes_max: TAIL_BYTES,
        wal_bytes_max: 4 << 20,
        file_bytes: 1 << 20,
        first_file_bytes: 1 << 20,
        commit_bytes_max: 1 << 20,
        ..super::early_files::config()
    }
}

/// Opens a node that has early files ready. Also returns the bytes of its first batch.
fn open(fs: &Arc<dyn FileSystem>, config: WalConfig) -> (Node, Log, Vec<u8>) {
    let mut node = Node::open(fs, config).unwrap();
    let (log, _) = node.log(0);
    node.wal.update_settings(log.id(), LogSettings::default());
    let first = node.append(&log, 1, 900, 0);
    while node.steppers.preallocator.step().unwrap() == Step::Worked {}
    node.write().unwrap();
    (node, log, [&first.header[..], &first.records].concat())
}

#[test]
fn the_tail_cache_keeps_early_batches_aligned_as_in_their_file() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let (node, log, _) = open(&fs, config());
    let mut position = node.append(&log, 1, 900, 1).len(); // starts the early file
    for (bytes, is_staged) in [(5000, true), (40_000, false), (8, true), (30_000, true)] {
        let from = log.log_end_offset();
        let sent = node.append(&log, 1, bytes, 2);
        let Ok(ReadOutcome::Entries(kept)) = log.read(from, from.plus(1), 1, true) else {
            panic!("it is in memory");
        };
        assert_eq!(kept, std::slice::from_ref(&sent));
        let (address, in_file) = (kept[0].records.as_ptr(), position + BATCH_HEADER_LEN);
        assert_eq!(address != sent.records.as_ptr(), is_staged, "{bytes}");
        assert!(!is_staged || address.addr() % DIRECT_ALIGN == in_file % DIRECT_ALIGN, "{bytes}");
        position += sent.len();
    }
}

/// Readers that hold on to their batches fill the staging area, after which batches are no longer
/// staged.
#[test]
fn staged_and_unstaged_batches_reach_a_real_disk_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let config = WalConfig { dir: dir.path().into(), ..config() };
    let fs: Arc<dyn FileSystem> = Arc::new(StdFileSystem);
    let (mut node, log, mut written) = open(&fs, config.clone());
    let mut kept = Vec::new();
    for tag in 0..300 {
        let from = log.log_end_offset();
        let entry = node.append(&log, 1, 900 + tag * 7919 % 36_000, tag as u64);
        written.extend([&entry.header[..], &entry.records].concat());
        if tag >= 200 {
            kept.push((log.read(from, from.plus(1), 1, true).unwrap(), entry));
        }
        if tag % 12 == 11 {
            node.write().unwrap();
            while node.steppers.spill.step().unwrap() == Step::Worked {}
        }
    }
    for (read, entry) in kept {
        assert!(matches!(read, ReadOutcome::Entries(read) if read == [entry]));
    }
    assert_eq!(node.wal.shared().metrics.wal_early_bytes.get(), written.len() as u64 - 961);
    drop((log, node));
    let mut node = Node::open(&fs, config).unwrap();
    let (log, _) = node.log(0);
    assert!(read_all(&mut node, &log, Offset(0)) == written);
}

#[test]
fn early_files_halve_the_spill_passes_without_growing_the_tail_cache() {
    let passes = [400, u64::MAX].map(|early_bytes_min| {
        let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
        let (mut node, log, _) = open(&fs, WalConfig { early_bytes_min, ..config() });
        let shared = Arc::clone(node.wal.shared());
        let before = shared.metrics.checkpoints.get();
        let mut wakeups = 0;
        // Each batch takes a 64th of the tail cache's limit.
        for tag in 0..16 + 4 * 32 {
            node.append(&log, 1, (16 << 10) - 256 - BATCH_HEADER_LEN, tag);
            node.steppers.preallocator.step().unwrap();
            node.write().unwrap();
            let (_, tail_bytes) = shared.budget.used();
            assert!(tail_bytes <= TAIL_BYTES * 3 / 4 + (16 << 10), "{tail_bytes}");
            if tail_bytes >= shared.spill_status.due_bytes.load(Ordering::SeqCst) {
                wakeups += 1;
                while node.steppers.spill.step().unwrap() == Step::Worked {}
                let (_, kept) = shared.budget.used();
                assert!(kept >= tail_bytes.min(TAIL_BYTES * 3 / 8), "readers find only {kept}");
            }
        }
        assert!(wakeups <= 30, "the spill is woken {wakeups} times");
        shared.metrics.checkpoints.get() - before
    });
    assert_eq!(passes, [5, 9]);
}

#[test]
fn the_staging_area_frees_its_memory_when_no_partition_is_busy() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let config = WalConfig { tail_bytes_max: 16 << 20, early_bytes_min: 32 << 10, ..config() };
    let (mut node, log, _) = open(&fs, WalConfig { reused_bytes_min: u64::MAX, ..config });
    let mut memory_after_groups_of = |batches: u64| {
        for tag in 0..400 {
            node.append(&log, 1, 60_000, tag);
            if tag % batches == batches - 1 {
                while log.durable_end_offset() < log.log_end_offset() {
                    node.steppers.preallocator.step().unwrap();
                    node.write().unwrap();
                    while node.steppers.spill.step().unwrap() == Step::Worked {}
                }
            }
        }
        node.wal.shared().staging.memory_bytes() >> 20
    };
    assert_eq!(memory_after_groups_of(1), 0);
    assert!(memory_after_groups_of(8) >= 8);
    assert_eq!(memory_after_groups_of(1), 4, "a quarter is kept in reserve");
}
