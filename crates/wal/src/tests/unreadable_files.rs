//! Tests that unreadable files of one partition neither prevent startup nor affect other
//! partitions.

use std::sync::Arc;

use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, Fault, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_types::Offset;

use super::support::*;
use crate::{Log, LogSettings};

/// Makes all appends durable, spilling if the WAL is full.
fn make_durable(node: &mut Node, log: &Log) {
    node.write().unwrap();
    while log.durable_end_offset() < log.log_end_offset() {
        node.steppers.preallocator.step().unwrap();
        node.spill().unwrap();
        node.write().unwrap();
    }
}

/// Returns the file system of a stopped node with two fully spilled partitions, and the contents of
/// partition 1.
fn stopped() -> (MemFileSystem, Vec<u8>) {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    for partition in [0, 1] {
        let (log, _) = node.log(partition);
        for tag in 0..8 {
            node.append(&log, 1, 700, tag);
            make_durable(&mut node, &log);
        }
    }
    node.spill().unwrap();
    let log = node.log(1).0;
    let whole = read_all(&mut node, &log, Offset(0));
    drop((node, log));
    mem.kill();
    (mem, whole)
}

#[test]
fn unreadable_segments_affect_neither_startup_nor_other_partitions() {
    let (mem, whole) = stopped();
    let dir = format!("{}/0/", id(0).topic_id);
    let faults = [vec![Call::Read], vec![Call::Open], vec![Call::Read, Call::Open]];
    for (case, calls) in faults.iter().enumerate() {
        let mem = mem.fork();
        let fs = FaultFileSystem::new(Arc::new(mem.clone()));
        calls.iter().for_each(|call| fs.inject(Fault::eio(*call).on_path(dir.clone())));
        let shared: Arc<dyn FileSystem> = Arc::new(fs.clone());
        let mut node = Node::open(&shared, small_config()).unwrap();
        let (damaged, other) = (node.log(0).0, node.log(1).0);
        assert_eq!(damaged.log_end_offset(), Offset(8), "{case}");
        assert!(read_all(&mut node, &other, Offset(0)) == whole, "{case}");
        for tag in 0..3 {
            node.append(&damaged, 1, 300, tag);
            node.append(&other, 1, 300, tag);
            make_durable(&mut node, &other);
            node.spill().unwrap();
        }
        let newest = read_all(&mut node, &damaged, Offset(8));
        assert_eq!(last_batch_end(&newest), Offset(11), "{case}");
        // Retention deletes old records whether or not they are damaged.
        let settings = LogSettings { retention_bytes: 0, ..LogSettings::default() };
        node.wal.update_settings(id(0), settings);
        assert!(fs.faults_triggered() > 0, "{case}");
        fs.clear();
        let observer = node.log(0).1;
        *tidelog_base::lock(&observer.high_watermark) = Offset(11);
        node.wal.update_settings(id(0), settings);
        node.retain(1_000_000).unwrap();
        assert_eq!(damaged.log_start_offset(), Offset(11), "{case}");
    }
}

#[test]
fn an_unreadable_snapshot_is_treated_as_missing() {
    let (mem, _) = stopped();
    let fs = FaultFileSystem::new(Arc::new(mem));
    fs.inject(Fault::eio(Call::Read).on_path(".snapshot"));
    let fs: Arc<dyn FileSystem> = Arc::new(fs);
    let node = Node::open(&fs, small_config()).unwrap();
    assert!(node.recovered.partitions.iter().all(|found| found.snapshot.is_none()));
}

/// Nothing proves that the last batch was synced, and part of it is unreadable.
#[test]
fn a_torn_tail_need_not_be_readable() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    node.append(&log, 1, 12_000, 1);
    node.write().unwrap();
    let path = node.wal.shared().pool.live_files().last().unwrap().path.clone();
    let written = mem.contents(&path).unwrap();
    let is_batch = |position: &usize| written[*position..].starts_with(b"TLFR\x02\x01");
    let batch = (0..written.len()).step_by(64).find(is_batch).expect("it was written");
    drop((node, log));
    mem.kill();
    mem.lose_page(&path, batch as u64 + 5000).unwrap();
    let node = Node::open(&fs, small_config()).unwrap();
    assert!(node.recovered.torn_tail.is_some());
    assert!(mem.files().iter().any(|path| path.extension().is_some_and(|e| e == "bytes")));
}

/// The same data must survive a power loss with either way of syncing.
#[test]
fn files_are_synced_one_by_one_if_a_file_system_sync_is_unreliable() {
    const PARTITIONS: i32 = 30;
    for can_sync_all in [true, false] {
        let mem = MemFileSystem::new();
        mem.set_can_sync_all(can_sync_all);
        let faults = FaultFileSystem::new(Arc::new(mem.clone()));
        let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
        let mut expected = vec![Vec::new(); PARTITIONS as usize];
        for run in 0..3 {
            let mut node = Node::open(&fs, small_config()).unwrap();
            for partition in 0..PARTITIONS {
                let (log, observer) = node.log(partition);
                let contents = &mut expected[partition as usize];
                assert!(read_all(&mut node, &log, Offset(0)) == *contents, "{can_sync_all} {run}");
                let entry = node.append(&log, 1, 300, run);
                contents.extend([&entry.header[..], &entry.records].concat());
                make_durable(&mut node, &log);
                let state =
                    crate::Snapshot { end_offset: log.log_end_offset(), bytes: vec![7; 50].into() };
                *tidelog_base::lock(&observer.snapshot) = Some(state);
            }
            node.spill().unwrap();
            drop(node);
            mem.crash(run);
        }
        assert_eq!(faults.calls(Call::SyncAll) > 0, can_sync_all);
    }
}
