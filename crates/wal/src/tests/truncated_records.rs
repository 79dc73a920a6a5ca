//! Tests that copies of truncated records are complete or absent after a crash, and are deleted
//! first when space is low.

use std::{path::Path, sync::Arc};

use tidelog_journal::env::{FileSystem, mem::MemFileSystem};
use tidelog_types::Offset;

use super::support::*;
use crate::{Log, SaveTruncatedError, TruncatedRecords};

/// Creates a log with three spilled batches and two in memory, each of ten records.
fn five_batches() -> (MemFileSystem, Node, Log) {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    (0..3).for_each(|tag| drop(node.append(&log, 10, 1500, tag)));
    node.write().unwrap();
    node.spill().unwrap();
    drop((node, log));
    mem.kill();
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    (3..5).for_each(|tag| drop(node.append(&log, 10, 1500, tag)));
    node.write().unwrap();
    (mem, node, log)
}

fn from(start: i64, truncated_ms: i64) -> TruncatedRecords {
    let offsets = Offset(start)..Offset(50);
    TruncatedRecords { id: id(0), offsets, last_epoch: EPOCH, truncated_ms }
}

fn reopen(mem: &MemFileSystem) -> Node {
    Node::open(&(Arc::new(mem.clone()) as Arc<dyn FileSystem>), small_config()).unwrap()
}

fn copies(mem: &MemFileSystem) -> Vec<Vec<u8>> {
    let files = mem.files().into_iter().filter(|path| path.iter().any(|part| part == "truncated"));
    files.map(|path| mem.contents(path).unwrap()).collect()
}

#[test]
fn a_copy_is_complete_or_absent_after_a_power_loss_at_any_call() {
    for call in 1.. {
        let (mem, mut node, log) = five_batches();
        let expected = read_all(&mut node, &log, Offset(10));
        mem.crash_at(mem.calls() + call);
        let is_kept = log.save_truncated(&from(10, 7), &|| true).is_ok();
        drop((node, log));
        mem.crash(call);
        let listed = reopen(&mem).wal.truncated_records();
        if is_kept || !listed.is_empty() {
            assert_eq!((listed, copies(&mem)), (vec![from(10, 7)], vec![expected]), "{call}");
        } else {
            assert_eq!(copies(&mem).len(), 0, "an unfinished copy is left at call {call}");
        }
        if is_kept {
            return;
        }
    }
}

#[test]
fn a_repeated_or_cancelled_truncation_leaves_no_second_copy() {
    let (mem, node, log) = five_batches();
    let first = log.save_truncated(&from(10, 7), &|| true).unwrap();
    assert_eq!(log.save_truncated(&from(10, 8), &|| true).unwrap(), first);
    assert!(matches!(
        log.save_truncated(&from(20, 9), &|| false),
        Err(SaveTruncatedError::Cancelled)
    ));
    assert_eq!(copies(&mem).len(), 1);
    let week_ms = 7 * 24 * 3_600_000;
    node.wal.delete_truncated(|records| records.is_expired(6 + week_ms));
    assert_eq!(node.wal.truncated_files(), 1);
    node.wal.delete_truncated(|records| records.is_expired(7 + week_ms));
    assert_eq!((node.wal.truncated_files(), copies(&mem).len()), (0, 0));
}

#[test]
fn the_oldest_copies_are_deleted_before_the_log_runs_out_of_space() {
    let (mem, mut node, log) = five_batches();
    while node.steppers.preallocator.step().unwrap() == crate::threads::Step::Worked {}
    for records in [from(0, 1), from(10, 2)] {
        log.save_truncated(&records, &|| true).unwrap();
    }
    let large = 1 << 30;
    mem.set_capacity(large);
    let used = large - mem.free_bytes(Path::new("/data")).unwrap();
    mem.set_capacity(used + 2 * small_config().file_bytes - 1);
    assert!(matches!(log.save_truncated(&from(20, 3), &|| true), Err(SaveTruncatedError::NoSpace)));
    node.steppers.preallocator.step().unwrap();
    assert_eq!((node.wal.truncated_records(), node.wal.append_error()), (vec![from(10, 2)], None));
}
