//! Tests of what the checkpoint guarantees after lost WAL frames, clean shutdowns and idle periods.

use std::{path::Path, sync::Arc};

use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_types::Offset;

use super::support::*;
use crate::{formats::checkpoint::Checkpoint, threads::Step};

/// Loses one WAL frame while one partition is idle and fully spilled, one has records only in the
/// WAL, and the frame's own partition has been spilled. Returns whether only the partition with
/// unspilled records became suspect.
pub(super) fn a_lost_frame_leaves_idle_partitions_alone() -> bool {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let [(idle, _), (busy, _), (moved, _)] = [0, 1, 2].map(|partition| node.log(partition));
    node.append(&idle, 1, 100, 1);
    node.write().unwrap();
    node.spill().unwrap();
    node.append(&busy, 1, 100, 2);
    let lost = node.wal.shared().queue.lock().next_sequence;
    node.append(&moved, 1, 100, 3);
    node.write().unwrap();
    let inner = Arc::clone(&node.wal.shared().logs.lock()[&id(2)]);
    node.wal.shared().spill.request_spill_of(&inner);
    while node.steppers.spill.step().unwrap() == Step::Worked {}
    drop((node, idle, busy, moved, inner));
    mem.crash(1);
    lose_frame(&mem, lost);
    let node = Node::open(&fs, small_config()).unwrap();
    let suspects = node.recovered.partitions.iter().filter(|found| found.suspect);
    suspects.map(|found| found.id).eq([id(1)])
}

/// Corrupts a frame's header, and every copy of that header in the WAL.
pub(super) fn lose_frame(mem: &MemFileSystem, sequence: u64) {
    let pattern = [&sequence.to_le_bytes()[..], &id(0).topic_id.0].concat();
    let mut lost = 0;
    for path in mem.files().into_iter().filter(|path| path.extension().is_some_and(|e| e == "wal"))
    {
        let bytes = mem.contents(&path).unwrap();
        for position in (0..bytes.len()).filter(|position| bytes[*position..].starts_with(&pattern))
        {
            mem.flip(&path, position as u64, 3).unwrap();
            lost += 1;
        }
    }
    assert!(lost > 0, "there is such a frame");
}

fn checkpoint(fs: &Arc<dyn FileSystem>) -> Checkpoint {
    Checkpoint::read(fs, Path::new("/data/wal")).unwrap().expect("there is one")
}

/// Closes the WAL as [`crate::Wal::flush_and_close`] does.
pub(super) fn close(node: Node) {
    let Node { wal, mut steppers, .. } = node;
    wal.shared().close();
    while steppers.writer.step().unwrap() != Step::Done {}
    wal.shared().set_writer_done();
    while steppers.spill.step().unwrap() != Step::Done {}
    wal.finish_close().unwrap();
}

#[test]
fn a_clean_shutdown_sets_the_closed_flag_and_the_next_startup_clears_it() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    for run in 0..3 {
        let node = Node::open(&fs, small_config()).unwrap();
        assert!(!checkpoint(&fs).is_closed, "life {run} has begun");
        let (log, _) = node.log(0);
        node.append(&log, 1, 100, run);
        let shared = Arc::clone(node.wal.shared());
        drop(log);
        close(node);
        let last = shared.queue.lock().next_sequence - 1;
        let Checkpoint { is_closed, durable_sequence, oldest_needed, .. } = checkpoint(&fs);
        assert_eq!((is_closed, durable_sequence, oldest_needed), (true, last, last + 1));
    }
}

#[test]
fn an_idle_wal_is_spilled_once_and_then_does_no_io() {
    let mem = MemFileSystem::new();
    let faults = FaultFileSystem::new(Arc::new(mem.clone()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    while node.steppers.preallocator.step().unwrap() == Step::Worked {}
    let (log, _) = node.log(0);
    for run in 1..4 {
        node.append(&log, 1, 100, run);
        let mut checkpoints = Vec::new();
        for _ in 0..30 {
            while node.steppers.writer.step().unwrap() != Step::Idle {}
            while node.steppers.spill.step().unwrap() == Step::Worked {}
            checkpoints.push(node.wal.shared().metrics.checkpoints.get());
        }
        let moved = node.wal.shared().logs.lock()[&id(0)].state().spilled_end;
        assert_eq!(moved, Offset(run as i64));
        checkpoints.dedup();
        assert_eq!(checkpoints, [run - 1, run], "once, and not at once");
    }
    let calls = || [Call::Write, Call::Sync, Call::SyncDir, Call::Rename].map(|c| faults.calls(c));
    let before = calls();
    for _ in 0..100 {
        assert_eq!(node.steppers.spill.step().unwrap(), Step::Idle);
        assert_eq!(node.steppers.writer.step().unwrap(), Step::Idle);
    }
    assert_eq!(calls(), before);
}

#[test]
fn a_high_watermark_is_stored_once_and_survives_a_power_loss() {
    for was_truncated in [false, true] {
        let mem = MemFileSystem::new();
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let mut node = Node::open(&fs, small_config()).unwrap();
        let (log, observer) = node.log(0);
        if was_truncated {
            node.append(&log, 1, 100, 1);
            log.truncate(EPOCH, Offset(0)).unwrap();
        }
        node.append(&log, 3, 100, 2);
        node.write().unwrap();
        *observer.high_watermark.lock().unwrap() = Offset(3);
        for _ in 0..2 {
            node.wal.store_high_watermarks();
            while node.steppers.spill.step().unwrap() == Step::Worked {}
        }
        let metrics = &node.wal.shared().metrics;
        assert_eq!((metrics.checkpoints.get(), metrics.spill_bytes.get() > 0), (1, was_truncated));
        drop((node, log));
        mem.crash(1);
        let node = Node::open(&fs, small_config()).unwrap();
        assert_eq!(node.recovered.partitions[0].high_watermark, Offset(3), "{was_truncated}");
    }
}
