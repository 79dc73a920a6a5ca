//! Tests of the cost of restarts: disk usage does not grow with each one, and startup time does not
//! grow with the number of segments.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, Fault, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_types::Offset;

use super::support::*;
use crate::{
    Log, Snapshot, WalConfig,
    common::paths::partition_dir,
    files::{file_cache::FileCache, segment::Segments},
    threads::Step,
};

/// Returns a config that allows many WAL files, so that the limit cannot hide files leaked by
/// restarts.
fn config() -> WalConfig {
    WalConfig { wal_bytes_max: 64 * (24 << 10), first_file_bytes: 16 << 10, ..small_config() }
}

/// Opens the node and steps its threads until they are idle.
fn start(fs: &Arc<dyn FileSystem>) -> Node {
    let mut node = Node::open(fs, config()).unwrap();
    let _ = node.log(0);
    node.wal.all_known_opened();
    run_until_idle(&mut node);
    node
}

fn run_until_idle(node: &mut Node) {
    let mut is_idle = false;
    while !is_idle {
        let steps = [
            node.steppers.writer.step().unwrap(),
            node.steppers.spill.step().unwrap(),
            node.steppers.preallocator.step().unwrap(),
        ];
        is_idle = steps.iter().all(|step| *step == Step::Idle);
    }
}

fn wal_files(mem: &MemFileSystem) -> usize {
    mem.files().iter().filter(|path| path.extension().is_some_and(|e| e == "wal")).count()
}

#[test]
fn an_idle_wal_does_not_grow_however_often_it_is_killed() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = start(&fs);
    let (log, _) = node.log(0);
    let batch = node.append(&log, 2, 900, 1);
    node.write().unwrap();
    drop(log);
    let mut counts = Vec::new();
    for _ in 0..30 {
        drop(node);
        mem.kill();
        node = start(&fs);
        assert_eq!(node.recovered.torn_tail, None, "an idle log has no torn tail");
        counts.push(wal_files(&mem));
    }
    let settled: BTreeSet<usize> = counts[3..].iter().copied().collect();
    assert!(settled.len() == 1 && counts[3] <= 5, "WAL files after each start: {counts:?}");
    let (log, _) = node.log(0);
    let read = read_all(&mut node, &log, Offset::ZERO);
    assert_eq!(read, [&batch.header[..], &batch.records[..]].concat());
}

#[test]
fn a_wal_killed_after_each_batch_keeps_a_bounded_number_of_files() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut expected = Vec::new();
    for run in 0..30 {
        let mut node = start(&fs);
        let (log, _) = node.log(0);
        assert_eq!(read_all(&mut node, &log, Offset::ZERO), expected, "life {run}");
        let batch = node.append(&log, 1, 100, run);
        node.write().unwrap();
        expected.extend_from_slice(&batch.header);
        expected.extend_from_slice(&batch.records);
        assert!(wal_files(&mem) <= 6, "{} WAL files in life {run}", wal_files(&mem));
        drop((node, log));
        mem.kill();
    }
}

#[test]
fn startup_opens_only_the_last_segment_and_measures_the_others_later() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = start(&fs);
    let (log, _) = node.log(0);
    for tag in 0..8 {
        node.append(&log, 1, 900, tag);
        node.write().unwrap();
        node.spill().unwrap();
    }
    let bytes = log.size_bytes();
    assert_eq!(bytes, 8 * (61 + 900));
    drop((node, log));
    mem.kill();

    let faults = FaultFileSystem::new(fs);
    faults.inject(Fault::eio(Call::Open).on_path("00000000000000000000.log"));
    let mut node =
        Node::open_without_summaries(&(Arc::new(faults.clone()) as _), config()).unwrap();
    assert_eq!(faults.faults_triggered(), 0, "the first segment was opened");
    faults.clear();
    let (log, _) = node.log(0);
    node.load_summaries();
    assert_eq!(log.size_bytes(), bytes);
}

#[test]
fn a_prefetch_reads_an_index_but_keeps_no_file_open_and_ignores_errors() {
    let faults = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = start(&fs);
    let (log, _) = node.log(0);
    node.append(&log, 1, 900, 1);
    node.write().unwrap();
    node.spill().unwrap();
    let files = FileCache::new(fs, config().open_files_max);
    let dir = partition_dir(&config(), log.id());
    faults.inject(Fault::eio(Call::Read).on_path(".seek"));
    Segments::prefetch(&files, &dir, Offset(1));
    assert!(faults.faults_triggered() > 0, "the index was not read");
    assert_eq!(files.open_readers(), 0);
}

#[test]
fn startup_truncates_many_partitions_with_few_syncs() {
    let mem = MemFileSystem::new();
    let faults = FaultFileSystem::new(Arc::new(mem.clone()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = start(&fs);
    let logs: Vec<Log> = (0..60).map(|partition| node.log(partition).0).collect();
    for is_checkpointed in [true, false] {
        logs.iter().for_each(|log| drop(node.append(log, 1, 100, 1)));
        while logs.iter().any(|log| log.durable_end_offset() < log.log_end_offset()) {
            node.steppers.preallocator.step().unwrap();
            node.write().unwrap();
        }
        node.wal.shared().spill.request_spill_of_all();
        while node.steppers.spill.step().unwrap() == Step::Worked && is_checkpointed {}
    }
    drop((node, logs));
    mem.kill();
    let segment_bytes = || -> usize {
        let files =
            mem.files().into_iter().filter(|path| path.extension().is_some_and(|e| e == "log"));
        files.map(|path| mem.contents(path).unwrap().len()).sum()
    };
    assert_eq!(segment_bytes(), 2 * 60 * (61 + 100), "written, and not in the checkpoint");
    let syncs = || [Call::Sync, Call::SyncDir, Call::SyncAll].map(|call| faults.calls(call));
    let before = syncs().iter().sum::<u64>();
    let node = Node::open(&fs, config()).unwrap();
    let syncs = syncs().iter().sum::<u64>() - before;
    assert_eq!(segment_bytes(), 60 * (61 + 100));
    assert!(syncs < 16, "{syncs} syncs");
    assert!(node.recovered.partitions.iter().all(|found| found.log_end_offset == Offset(2)));
}

#[test]
fn batches_reread_at_one_startup_are_snapshotted_for_the_next() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let config = |snapshot_interval_bytes| WalConfig { snapshot_interval_bytes, ..config() };
    let mut node = Node::open(&fs, config(u64::MAX)).unwrap();
    let (mut log, _) = node.log(0);
    node.append(&log, 3, 900, 1);
    node.write().unwrap();
    node.spill().unwrap();
    let producers = Snapshot { end_offset: Offset(3), bytes: Bytes::from_static(b"producers") };
    for found in [None, Some(producers.clone())] {
        drop((node, log));
        mem.kill();
        node = Node::open(&fs, config(900)).unwrap();
        assert_eq!(node.recovered.partitions[0].snapshot, found);
        let observer: Arc<TestObserver>;
        (log, observer) = node.log(0);
        *lock(&observer.snapshot) = Some(producers.clone());
        let from = found.map_or(Offset(0), |found| found.end_offset);
        log.headers_from(from).unwrap();
        node.spill().unwrap();
    }
}

#[test]
fn startup_lists_no_directory_for_partitions_that_were_never_spilled() {
    let mem = MemFileSystem::new();
    let faults = FaultFileSystem::new(Arc::new(mem.clone()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = start(&fs);
    let mut lists = Vec::new();
    for partitions in [1, 40] {
        let logs: Vec<Log> = (0..partitions).map(|partition| node.log(partition).0).collect();
        if partitions == 1 {
            node.append(&logs[0], 1, 100, 1);
            node.write().unwrap();
        }
        node.spill().unwrap();
        drop((node, logs));
        mem.kill();
        let before = faults.calls(Call::List);
        node = Node::open(&fs, config()).unwrap();
        assert_eq!(node.recovered.partitions.len(), partitions as usize);
        lists.push(faults.calls(Call::List) - before);
    }
    assert_eq!(lists[0], lists[1], "with one partition, and with 39 empty ones beside it");
}
