//! Tests that aborted transactions move to files, and that readers and the cleaner find them there
//! whatever happens to the disk.

use std::path::PathBuf;

use tidelog_journal::env::fault_injection::{Call, Fault};
use tidelog_types::transaction_messages::TransactionResult::{Abort, Commit};

use super::{transactions::History, *};
use crate::ReadError;

/// Returns a log with three files of aborts and one abort in memory. One transaction spans them
/// all, and committed ones lie between the others.
fn history() -> History {
    let mut history = History::new(World { dedupe_bytes: 1 << 20, ..World::new(1) });
    history.write(Some(9), 0, true);
    for key in 1..=3 * ABORTS_PER_FILE as u8 {
        for result in [Commit, Abort] {
            history.write(Some(7), key, true);
            history.end(7, result);
        }
    }
    history.end(9, Abort);
    history.spill();
    history
}

fn files_on_disk(history: &History) -> Vec<PathBuf> {
    let is_abort_file = |path: &PathBuf| path.extension().is_some_and(|it| it == "aborted");
    history.world.mem.files().into_iter().filter(is_abort_file).collect()
}

/// Returns the numbers of files that the partition lists, of files on disk, and of aborts in
/// memory.
fn counts(history: &History) -> (usize, usize, usize) {
    let Partition { abort_files, aborts, .. } = history.partition();
    (lock(abort_files).len(), files_on_disk(history).len(), lock(aborts).len())
}

#[test]
fn aborts_move_to_files_and_a_reader_finds_them_from_any_offset() {
    let mut history = history();
    assert_eq!(counts(&history), (3, 3, 1));
    for from in 0..history.log().log_end_offset().0 {
        assert_eq!(history.consume(from).unwrap(), history.committed_from(from), "from {from}");
    }
}

#[test]
fn a_lost_file_is_rebuilt_for_a_reader_and_for_the_cleaner() {
    let faults: [fn(&World, &PathBuf); 4] = [
        |world, path| world.mem.remove_file(path).unwrap(),
        |world, path| world.mem.flip(path, 40, 0).unwrap(),
        |world, path| crate::common::fs_ops::write_synced(&world.mem, path, &[], true).unwrap(),
        |world, path| world.faults.inject(Fault::eio(Call::Read).on_path(path.to_str().unwrap())),
    ];
    for (case, damage) in faults.into_iter().enumerate() {
        let mut history = history();
        let path = &files_on_disk(&history)[1];
        let intact = history.world.mem.contents(path).unwrap();
        damage(&history.world, path);
        assert_eq!(history.consume(0).unwrap(), history.committed_from(0), "case {case}");
        history.spill();
        assert_eq!(history.world.mem.disk_contents(path).unwrap(), intact, "case {case}");
        damage(&history.world, path);
        history.compact_after(0);
        assert_eq!(history.world.passes(), 1, "case {case}");
        history.check(case as u64);
    }
}

#[test]
fn a_read_from_before_a_truncation_does_not_take_a_deleted_file_for_a_lost_one() {
    let mut history = history();
    let files = lock(&history.partition().abort_files).clone();
    let path = files_on_disk(&history).remove(0);
    let (node, log, ..) = history.world.node.as_mut().unwrap();
    let end = log.log_end_offset();
    let read = log.read_with_aborts(Offset::ZERO..end, 500, true, &files).unwrap();
    let ReadOutcome::Cold(read) = read else { panic!("the files are on the disk") };
    let (sender, receiver) = std::sync::mpsc::sync_channel(1);
    log.send_cold(read, Box::new(move |read| sender.send(read).unwrap())).unwrap();
    log.truncate(EPOCH, end.plus(-1)).unwrap();
    history.world.mem.remove_file(&path).unwrap();
    node.steppers.reader.step();
    assert!(matches!(receiver.try_recv().unwrap(), Err(ReadError::Busy)));
    assert!(log.inner.state().rebuilt_abort_file.is_none());
}

#[test]
fn a_read_fails_if_neither_the_file_nor_the_log_can_be_read() {
    let mut history = history();
    history.world.mem.remove_file(&files_on_disk(&history)[0]).unwrap();
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|it| it == "log");
    let segment = history.world.mem.files().into_iter().find(is_segment).unwrap();
    // Damage the aborted batch at offset 3, which the reader itself doesn't need.
    let batch_bytes = (BATCH_HEADER_LEN + RECORD_BYTES) as u64;
    history.world.mem.flip(segment, 4 * batch_bytes - 1, 0).unwrap();
    assert!(matches!(history.consume(10), Err(ReadError::Damaged { .. })));
}

#[test]
fn aborts_stay_in_memory_while_their_file_cannot_be_written() {
    for fault in [Fault::enospc(Call::Write), Fault::emfile(Call::Create)] {
        let mut history = history();
        history.world.faults.inject(fault.on_path(".aborted"));
        for _ in 1..ABORTS_PER_FILE {
            history.write(Some(7), 1, true);
            history.end(7, Abort);
        }
        history.spill();
        let (listed, _, in_memory) = counts(&history);
        assert_eq!((listed, in_memory), (3, ABORTS_PER_FILE));
        history.world.faults.clear();
        history.spill();
        assert_eq!(counts(&history), (4, 4, 0));
        assert_eq!(history.consume(0).unwrap(), history.committed_from(0));
    }
}

#[test]
fn files_that_the_partition_no_longer_lists_are_deleted_even_after_a_restart() {
    let mut history = history();
    lock(&history.partition().abort_files).remove(0);
    history.spill();
    assert_eq!(counts(&history), (2, 2, 1));
    history.log().reset(EPOCH, Offset(1000)).unwrap();
    history.world.node.as_mut().unwrap().0.write().unwrap();
    history.world.crash().unwrap(); // the new observer lists no files
    assert_ne!(files_on_disk(&history).len(), 0);
    history.world.node.as_mut().unwrap().0.spill().unwrap();
    assert_eq!(counts(&history), (0, 0, 0));
}
