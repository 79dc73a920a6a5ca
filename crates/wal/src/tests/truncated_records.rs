//! Tests that copies of truncated records are complete or absent after a crash, and are deleted
//! first when space is low.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::env::{FileSystem, mem::MemFileSystem};
use tidelog_types::Offset;

use super::support::*;
use crate::{Log, RecordsCopy, SaveTruncatedError, TruncatedRecords, save_truncated};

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
    TruncatedRecords { id: id(0), offsets, last_epoch: EPOCH, truncated_ms, is_known_loss: true }
}

fn precaution(start: i64, truncated_ms: i64) -> TruncatedRecords {
    TruncatedRecords { is_known_loss: false, ..from(start, truncated_ms) }
}

fn save(
    log: &Log,
    records: TruncatedRecords,
    is_wanted: bool,
) -> Result<PathBuf, SaveTruncatedError> {
    save_truncated(&[RecordsCopy { log, records, is_wanted: &|_| is_wanted }])?.remove(0)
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
        let is_kept = save(&log, from(10, 7), true).is_ok();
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
    let first = save(&log, from(10, 7), true).unwrap();
    assert_eq!(save(&log, from(10, 8), true).unwrap(), first);
    assert!(matches!(save(&log, from(20, 9), false), Err(SaveTruncatedError::Cancelled)));
    assert_eq!(copies(&mem).len(), 1);
    let week_ms = 7 * 24 * 3_600_000;
    node.wal.expire_truncated(6 + week_ms);
    assert_eq!(node.wal.truncated_files(), 1);
    node.wal.expire_truncated(7 + week_ms);
    assert_eq!((node.wal.truncated_files(), copies(&mem).len()), (0, 0));
}

#[test]
fn the_oldest_copies_are_deleted_before_the_log_runs_out_of_space() {
    let (mem, mut node, log) = five_batches();
    while node.steppers.preallocator.step().unwrap() == crate::threads::Step::Worked {}
    for records in [from(0, 1), from(10, 2)] {
        save(&log, records, true).unwrap();
    }
    let large = 1 << 30;
    mem.set_capacity(large);
    let used = large - mem.free_bytes(Path::new("/data")).unwrap();
    mem.set_capacity(used + 2 * small_config().file_bytes - 1);
    assert!(matches!(save(&log, from(20, 3), true), Err(SaveTruncatedError::NoSpace)));
    node.steppers.preallocator.step().unwrap();
    assert_eq!((node.wal.truncated_records(), node.wal.append_error()), (vec![from(10, 2)], None));
}

#[test]
fn precautions_raise_no_alarm_and_take_at_most_a_tenth_of_the_disk() {
    let (_, node, log) = five_batches();
    let files = [from(0, 1), precaution(40, 2), precaution(30, 3)];
    for records in files.clone() {
        save(&log, records, true).unwrap();
    }
    assert_eq!((node.wal.truncated_records(), node.wal.truncated_files()), (files.to_vec(), 1));
    // Each precaution takes one block.
    node.wal.shared().limit_precautions(10 * 2 * 4096 + 100);
    assert_eq!(node.wal.truncated_records(), files);
    node.wal.shared().limit_precautions(10 * 4096 + 100);
    assert_eq!(node.wal.truncated_records(), [from(0, 1), precaution(30, 3)]);
}

#[test]
fn a_copy_has_the_batches_on_both_sides_of_a_damaged_one() {
    let (mem, mut node, log) = five_batches();
    let all = read_all(&mut node, &log, Offset::ZERO);
    let batch_bytes = all.len() / 5;
    // Each batch has a segment of its own.
    let is_segment = |path: &PathBuf| path.ends_with(format!("{:020}.log", 10));
    let segment = mem.files().into_iter().find(is_segment).unwrap();
    mem.flip(segment, 100, 0).unwrap();
    save(&log, from(0, 1), true).unwrap();
    let copy = copies(&mem).remove(0);
    assert_eq!(copy.len() / batch_bytes, 4, "all batches but the damaged one");
    assert_eq!(copy, [&all[..batch_bytes], &all[2 * batch_bytes..]].concat());
    let only_damage = TruncatedRecords { offsets: Offset(10)..Offset(20), ..from(0, 2) };
    assert!(matches!(save(&log, only_damage, true), Err(SaveTruncatedError::NoRecords)));
}
