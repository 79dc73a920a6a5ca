//! Tests of a full disk: nothing hangs, nothing is lost, and errors report the space needed.

use std::sync::Arc;

use tidelog_base::lock;
use tidelog_journal::{
    env::{
        FileSystem,
        fault_injection::{Call, Fault},
        mem::MemFileSystem,
    },
    error::DiskError,
};
use tidelog_types::Offset;

use super::support::*;
use crate::{StorageError, WalConfig, interface::wal::Steppers, threads::Step};

fn mem_file_system() -> (MemFileSystem, Arc<dyn FileSystem>) {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    (mem, fs)
}

fn used_bytes(mem: &MemFileSystem) -> u64 {
    let lengths = mem.files().into_iter().map(|path| mem.contents(path).unwrap().len() as u64);
    lengths.sum()
}

fn wal_files(mem: &MemFileSystem) -> usize {
    mem.files().iter().filter(|path| path.extension().is_some_and(|e| e == "wal")).count()
}

fn is_written(node: &Node) -> bool {
    let shared = node.wal.shared();
    shared.queue.durable_sequence() + 1 >= shared.queue.lock().next_sequence
}

/// Appends to partition 1 until the writer has to wait for a WAL file.
fn fill_every_file(node: &mut Node) {
    let (log, _) = node.log(1);
    for tag in 0.. {
        assert!(tag < 1000, "the files are bounded");
        node.append(&log, 1, 3000, tag);
        node.write().unwrap();
        while node.steppers.preallocator.step().unwrap() == Step::Worked {}
        if !is_written(node) {
            return;
        }
    }
}

#[test]
fn a_log_that_pins_the_oldest_wal_file_gets_an_extra_file() {
    for (is_full, is_removed) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mem, fs) = mem_file_system();
        let files_max = 6;
        let config =
            WalConfig { tail_bytes_max: 1 << 20, queue_bytes_max: 1 << 20, ..small_config() };
        let mut node = Node::open(&fs, config).unwrap();
        let (log, _) = node.log(0);
        node.append(&log, 1, 100, 1);
        node.write().unwrap();
        fill_every_file(&mut node);
        assert_eq!(wal_files(&mem), files_max);
        if is_removed {
            node.append(&log, 1, 100, 1);
            node.wal.remove_log(id(0)).unwrap();
        } else {
            log.truncate(EPOCH, Offset(0)).unwrap();
        }
        if is_full {
            mem.set_capacity(used_bytes(&mem));
            step_all(&mut node);
            assert!(!is_written(&node), "there is no room for a file");
            mem.set_capacity(u64::MAX);
        }
        for _ in 0..5 {
            step_all(&mut node);
        }
        assert!(is_written(&node), "it waits for ever: {is_full}, {is_removed}");
        assert!(wal_files(&mem) <= files_max, "the bound holds again");
    }
}

/// A follower resets its log when the leader has deleted all the offsets that the follower has.
#[test]
fn a_reset_frees_space_for_other_partitions_to_spill() {
    let (mem, fs) = mem_file_system();
    let mut node = Node::open(&fs, small_config()).unwrap();
    let [(reset, _), (other, _)] = [0, 1].map(|partition| node.log(partition));
    for tag in 0..20 {
        node.append(&reset, 1, 1500, tag);
        step_all(&mut node);
    }
    (0..8).for_each(|tag| drop(node.append(&other, 1, 1500, tag)));
    reset.reset(EPOCH, Offset(100)).unwrap();
    for _ in 0..3 {
        node.write().unwrap();
        while node.steppers.preallocator.step().unwrap() == Step::Worked {}
    }
    assert!(is_written(&node));
    mem.set_capacity(used_bytes(&mem) + 2000); // enough for a checkpoint
    (0..3).for_each(|_| node.spill().and_then(|()| node.remove()).unwrap());
    assert!(!node.wal.shared().disk_space.is_full());
    assert_eq!(node.wal.shared().logs.lock()[&id(1)].state().spilled_end, Offset(8));
}

fn step_all(node: &mut Node) {
    node.write().unwrap();
    node.spill().unwrap();
    while node.steppers.preallocator.step().unwrap() == Step::Worked {}
}

fn config_of(file_bytes: u64) -> WalConfig {
    let first_file_bytes = file_bytes / 2;
    WalConfig { file_bytes, first_file_bytes, wal_bytes_max: 6 * file_bytes, ..small_config() }
}

#[test]
fn a_node_starts_and_serves_reads_on_a_full_disk() {
    let (mem, fs) = mem_file_system();
    let mut node = Node::open(&fs, config_of(256 << 10)).unwrap();
    let (log, _) = node.log(0);
    node.append(&log, 2, 100, 1);
    node.write().unwrap();
    while node.steppers.preallocator.step().unwrap() == Step::Worked {}
    let written = read_all(&mut node, &log, Offset(0));
    drop((node, log));
    mem.kill();
    mem.set_capacity(used_bytes(&mem));
    for start in 0..3 {
        let mut node = Node::open(&fs, config_of(256 << 10)).expect("started");
        node.steppers.preallocator.check_free_space();
        let (log, _) = node.log(0);
        assert_eq!(read_all(&mut node, &log, Offset(0)), written, "start {start}");
        let refused = node.wal.try_reserve(1);
        assert!(matches!(refused, Err(StorageError::DiskFull { .. })), "{refused:?}");
        drop((node, log));
        mem.kill();
    }
    // Now remove even the space that deleting the empty WAL files had freed.
    mem.set_capacity(0);
    let refused = Node::open(&fs, config_of(256 << 10)).map(|_| ());
    assert!(matches!(refused, Err(DiskError::DiskFull { .. })), "{refused:?}");
    mem.kill();
    mem.set_capacity(used_bytes(&mem) + (70 << 10));
    Node::open(&fs, config_of(256 << 10)).expect("a little room is enough");
}

#[test]
fn repeated_restarts_on_a_full_disk_use_no_more_space() {
    let (mem, fs) = mem_file_system();
    let mut node = Node::open(&fs, config_of(256 << 10)).unwrap();
    let (log, _) = node.log(0);
    node.append(&log, 2, 100, 1);
    node.write().unwrap();
    while node.steppers.preallocator.step().unwrap() == Step::Worked {}
    let written = read_all(&mut node, &log, Offset(0));
    drop((node, log));
    mem.kill();
    mem.set_capacity(used_bytes(&mem));
    let mut used = Vec::new();
    for _ in 0..600 {
        let node = Node::open(&fs, config_of(256 << 10));
        let mut node = node.unwrap_or_else(|error| {
            panic!(
                "{error}: {used:?} {:?}",
                mem.files()
                    .iter()
                    .map(|f| (f.clone(), mem.contents(f).unwrap().len()))
                    .collect::<Vec<_>>()
            )
        });
        let (log, _) = node.log(0);
        assert_eq!(read_all(&mut node, &log, Offset(0)), written);
        node.write().unwrap();
        node.write().unwrap(); // an idle frame
        drop((node, log));
        mem.kill();
        used.push(wal_files(&mem));
    }
    assert!(used.iter().all(|files| *files <= 6), "WAL files after each start: {used:?}");
}

#[test]
fn a_disk_too_small_for_the_wal_rejects_appends_and_reports_the_need() {
    let (mem, fs) = mem_file_system();
    mem.set_capacity(200 << 10);
    let mut node = Node::open(&fs, config_of(256 << 10)).unwrap();
    node.steppers.preallocator.check_free_space();
    match node.wal.append_error() {
        Some(StorageError::DiskFull { needed, free, .. }) => {
            assert_eq!(needed, 256 << 10);
            assert!(free < 200 << 10, "{free}");
        }
        other => panic!("{other:?}"),
    }
    mem.set_capacity(u64::MAX);
    while node.steppers.preallocator.step().unwrap() == Step::Worked {}
    assert_eq!(node.wal.append_error(), None);
}

#[test]
fn logs_are_notified_once_per_batch_that_a_full_disk_blocks() {
    let (mem, fs) = mem_file_system();
    let mut node = Node::open(&fs, small_config()).unwrap();
    mem.set_capacity(used_bytes(&mem));
    let ((log, observer), (other, written)) = (node.log(1), node.log(2));
    let mut reserved = node.wal.try_reserve(1000).unwrap().expect("there is room in memory");
    node.append(&other, 1, 100, 1);
    node.write().unwrap();
    while is_written(&node) {
        node.append(&log, 1, 3000, 1);
        node.write().unwrap();
    }
    assert_eq!(*lock(&observer.disk_full_count), 0, "nobody has looked for room yet");
    node.steppers.preallocator.step().unwrap();
    let notifications = |node: &mut Node| {
        node.write().unwrap();
        (*lock(&observer.disk_full_count), *lock(&written.disk_full_count))
    };
    assert_eq!([notifications(&mut node), notifications(&mut node)], [(1, 0); 2]);
    let entry = batch(log.log_end_offset(), 1, 100, 2);
    log.append(EPOCH, vec![entry], &mut reserved).unwrap();
    assert_eq!(notifications(&mut node), (2, 0), "another one waits");
    mem.set_capacity(u64::MAX);
    step_all(&mut node);
    step_all(&mut node);
    assert_eq!(log.durable_end_offset(), log.log_end_offset(), "all of it is written after all");
}

#[test]
fn the_wal_closes_on_a_full_disk_with_frames_still_queued() {
    let (mem, fs) = mem_file_system();
    let mut node = Node::open(&fs, small_config()).unwrap();
    mem.set_capacity(used_bytes(&mem));
    let (log, _) = node.log(1);
    while is_written(&node) {
        node.append(&log, 1, 3000, 1);
        node.write().unwrap();
    }
    node.steppers.preallocator.step().unwrap();
    let acknowledged = log.durable_end_offset();
    assert!(acknowledged > Offset(0) && acknowledged < log.log_end_offset());
    let shared = Arc::clone(node.wal.shared());
    shared.close();
    let ends = |mut step: Box<dyn FnMut() -> Step>| (0..100).any(|_| step() == Step::Done);
    let Steppers { mut writer, mut spill, .. } = node.steppers;
    assert!(ends(Box::new(move || writer.step().unwrap())), "the writer waits for ever");
    shared.set_writer_done();
    assert!(ends(Box::new(move || spill.step().unwrap())), "the spill waits for ever");
    let closed = node.wal.finish_close();
    assert!(matches!(closed, Err(DiskError::DiskFull { .. })), "{closed:?}");
    drop((node.wal, log, shared));
    mem.kill();
    mem.set_capacity(u64::MAX);
    let node = Node::open(&fs, small_config()).unwrap();
    assert_eq!(node.log(1).0.log_end_offset(), acknowledged);
}

#[test]
fn a_checkpoint_that_frees_no_file_does_not_wake_a_writer_that_waits_on_a_full_disk() {
    let (mem, fs) = mem_file_system();
    let mut node = Node::open(&fs, small_config()).unwrap();
    mem.set_capacity(used_bytes(&mem) + 23_000); // for the spill, but not for a WAL file
    let (log, _) = node.log(1);
    while is_written(&node) {
        node.append(&log, 1, 100, 1);
        node.write().unwrap();
    }
    node.steppers.preallocator.step().unwrap();
    node.spill().unwrap();
    let shared = Arc::clone(node.wal.shared());
    assert!(shared.disk_space.is_full());
    shared.writer.waker().take_signal();
    let checkpoints = shared.metrics.checkpoints.get();
    node.spill().unwrap();
    assert_eq!(shared.metrics.checkpoints.get(), checkpoints + 1);
    assert!(!shared.writer.waker().take_signal());
}

#[test]
fn a_close_repeats_an_earlier_spill_that_found_the_disk_full() {
    let mut test = super::early_files::Test::new();
    test.append(1);
    let shared = Arc::clone(test.node.wal.shared());
    shared.spill.request_spill_of_all();
    assert_eq!(test.node.steppers.spill.step().unwrap(), Step::Worked);
    shared.close();
    while test.node.steppers.writer.step().unwrap() != Step::Done {}
    shared.set_writer_done();
    test.faults.inject(Fault::enospc(Call::Write).times(1));
    while test.node.steppers.spill.step().unwrap() != Step::Done {}
    assert_eq!(test.faults.faults_triggered(), 1);
    test.node.wal.finish_close().unwrap();
}
