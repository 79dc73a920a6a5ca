//! Tests of trimming segment files that are longer than their batches.

use std::{path::PathBuf, sync::Arc};

use tidelog_journal::env::{
    Caching, File, FileSystem, OpenMode,
    fault_injection::{Call, Fault, FaultEffect},
};
use tidelog_types::Offset;

use super::{
    damage_report_persistence::read,
    early_files::{Test, config},
    support::*,
};
use crate::{
    LogSettings,
    shared::disk_space::DiskUser,
    tools::inspect::{batches_end, verify},
};

/// The size of the recycled file, which takes several steps to trim.
const BYTES: u64 = 20 << 20;
/// The size of each test batch.
const BATCH: usize = 961;

impl Test {
    /// Creates a node whose next early file is a large recycled file.
    pub(super) fn with_recycled_file() -> (Test, Arc<dyn File>) {
        let test = Test::new();
        let file =
            test.mem.open(&test.files("early/")[0], OpenMode::Write, Caching::Buffered).unwrap();
        file.set_len(BYTES).unwrap();
        (test, file)
    }

    /// Creates a node with a closed segment whose recycled file is not yet fully trimmed.
    fn with_oversized_segment() -> Test {
        let (mut test, file) = Test::with_recycled_file();
        drop(file);
        test.append(4); // the first two fill the segment
        test.node.spill().unwrap();
        assert!((BYTES / 2..BYTES).contains(&test.length()), "{}", test.length());
        assert_eq!(test.files(".long").len(), 1);
        test
    }

    fn segment_file(&self, name: &str) -> PathBuf {
        let mut files = self.files(name).into_iter();
        files.find(|path| path.starts_with("data/topics")).expect("it is there")
    }

    fn lose_end_of_index(&self, bytes: u64) {
        let path = self.segment_file("00001.seek");
        let index = self.mem.open(&path, OpenMode::Write, Caching::Buffered).unwrap();
        index.set_len(index.len().unwrap() - bytes).unwrap();
        index.sync().unwrap();
    }

    /// Returns the current length of the recycled file.
    fn length(&self) -> u64 {
        let file =
            self.mem.open(&self.segment_file("00001.log"), OpenMode::Read, Caching::Buffered);
        file.unwrap().len().unwrap()
    }
}

/// Trimming is gradual because some disks stall while they free many blocks.
#[test]
fn an_oversized_file_is_trimmed_in_steps() {
    for restarts in [false, true] {
        let mut test = Test::with_oversized_segment();
        if restarts {
            test = test.restart(1);
        }
        for _ in 0..9 {
            let (before, set_len_calls) = (test.length(), test.faults.calls(Call::SetLen));
            test.node.steppers.spill.step().unwrap();
            assert!(before - test.length() <= 4 << 20);
            assert!(test.faults.calls(Call::SetLen) <= set_len_calls + 1);
        }
        assert_eq!(test.length(), 2 * BATCH as u64);
        assert_eq!(test.files(".long"), Vec::<PathBuf>::new());
        test.check();
    }
}

#[test]
fn a_tool_finds_the_end_of_the_batches_in_an_oversized_file() {
    let test = Test::with_oversized_segment();
    let fs: Arc<dyn FileSystem> = Arc::new(test.mem.clone());
    let path = test.segment_file("00001.log");
    assert_eq!(batches_end(&fs, &path).unwrap(), Some(2 * BATCH as u64));
    fs.remove_file(&test.segment_file(".long")).unwrap();
    assert_eq!(batches_end(&fs, &path).unwrap(), None);
}

#[test]
fn an_oversized_active_segment_is_overwritten_in_place() {
    let (mut test, file) = Test::with_recycled_file();
    test.append(1);
    for _ in 0..3 {
        test.node.spill().unwrap(); // idle, so the early file is released
    }
    let early = test.early_bytes();
    test.node.wal.shared().logs.lock()[&test.log.id()].state().early_cooldown = BATCH as u64;
    test.append(1);
    test.node.spill().unwrap();
    assert_eq!(test.early_bytes(), early);
    assert_eq!(file.len().unwrap(), BYTES);
    test = test.restart(1);
    test.check();
}

#[test]
fn an_oversized_file_is_trimmed_when_any_thread_finds_the_disk_full() {
    for user in [DiskUser::Preallocator, DiskUser::Writer] {
        let (mut test, file) = Test::with_recycled_file();
        test.append(1);
        (0..3).for_each(|_| test.node.spill().unwrap()); // no frame needs the file any more
        assert_eq!(file.len().unwrap(), BYTES);
        test.node.wal.shared().disk_space.set_full(user, Some(1));
        test.node.spill().unwrap();
        assert_eq!(file.len().unwrap(), BATCH as u64);
        test.check();
    }
}

#[test]
fn an_oversized_file_that_cannot_be_opened_does_not_prevent_startup() {
    let mut test = Test::with_oversized_segment();
    let lost = test.segment_file("00001.log");
    test.faults.inject(Fault::eio(Call::Open).on_path(lost.to_string_lossy()));
    test = test.restart(1);
    test.append(1);
    test.node.spill().unwrap();
    let written = read_all(&mut test.node, &test.log, Offset(3));
    assert!(written == test.written[3 * BATCH..]);
    test.faults.clear();
    test = test.restart(1);
    test.check();
}

#[test]
fn a_cut_inside_an_index_entry_loses_nothing_and_verify_reports_a_whole_one() {
    for (bytes, is_lost) in [(5, false), (32, true)] {
        let mut test = Test::with_recycled_file().0;
        for batches in [1, 3] {
            test.append(batches);
            test.node.spill().unwrap(); // adds one index entry
        }
        test.lose_end_of_index(bytes);
        let stopped = test.mem.fork();
        stopped.kill();
        let fs: Arc<dyn FileSystem> = Arc::new(stopped);
        assert_eq!(verify(&fs, &small_config().dir).unwrap().damage.len(), usize::from(is_lost));
        if !is_lost {
            test.restart(1).check();
        }
    }
}

/// Without their index entries the batches' end is unknown, but they are still in the file.
#[test]
fn batches_missing_from_the_index_are_not_trimmed() {
    let mut test = Test::with_recycled_file().0;
    for batches in [1, 3] {
        test.append(batches);
        test.node.spill().unwrap(); // adds one index entry
    }
    test.lose_end_of_index(32);
    test = test.restart(1);
    for _ in 0..9 {
        test.node.spill().unwrap();
    }
    let there = test.mem.contents(test.segment_file("00001.log")).unwrap();
    assert!(there.starts_with(&test.written[BATCH..3 * BATCH]));
}

/// Once the next segment is lost, only the index shows where an oversized file's batches end.
#[test]
fn a_lost_segment_does_not_resurrect_truncated_batches() {
    for batches_behind in [1, 5] {
        let mut test = with_lost_segment_behind_a_stale_batch(batches_behind);
        assert_offset_2_is_damaged(&mut test);
        // Delete the index too. The checkpoint's damaged range must then mark the segment's end.
        let index = test.segment_file("00001.seek");
        test.mem.remove_file(&index).unwrap();
        test.mem.sync_dir(index.parent().unwrap()).unwrap();
        test = test.restart(1);
        assert_offset_2_is_damaged(&mut test);
        assert_eq!(read(&mut test.node, &test.log, 1).unwrap(), Offset(2));
    }
}

#[test]
fn a_start_counts_a_lost_segment_before_any_read() {
    let test = with_lost_segment_behind_a_stale_batch(1);
    assert_eq!(test.node.wal.shared().metrics.damaged_ranges.get(), 1);
}

fn with_lost_segment_behind_a_stale_batch(batches_behind: u64) -> Test {
    let mut test = Test::new();
    test.append(3);
    test.log.truncate(EPOCH, Offset(2)).unwrap();
    test.append(batches_behind);
    test.faults
        .inject(Fault::every(Call::SetLen, FaultEffect::Error(libc::EROFS)).on_path("topics"));
    test.node.spill().unwrap_err();
    test.faults.clear();
    let lost = test.segment_file("00002.log");
    test.mem.remove_file(&lost).unwrap();
    test.mem.sync_dir(lost.parent().unwrap()).unwrap();
    test.restart(1)
}

fn assert_offset_2_is_damaged(test: &mut Test) {
    for _ in 0..2 {
        read(&mut test.node, &test.log, 2).unwrap_err();
        test.node.spill().unwrap();
    }
    let damage = test.log.damage().expect("it is named");
    assert_eq!(damage.ranges, [Offset(2)..Offset(3)]);
}

/// One index entry covers batches on both sides of the truncation offset.
#[test]
fn a_truncation_that_fails_halfway_loses_no_earlier_batch() {
    for seed in 0..8 {
        let (mut test, _) = Test::with_recycled_file();
        let settings = LogSettings { segment_bytes: 4 * BATCH as u64, ..LogSettings::default() };
        test.node.wal.update_settings(test.log.id(), settings);
        for batches in [1, 4] {
            test.append(batches);
            test.node.spill().unwrap();
        }
        test.log.truncate(EPOCH, Offset(3)).unwrap();
        test.node.write().unwrap();
        test.written.truncate(3 * BATCH);
        let fault =
            Fault::every(Call::Write, FaultEffect::Error(libc::EROFS)).on_path("00001.seek");
        test.faults.inject(fault);
        test.node.spill().unwrap_err();
        test.faults.clear();
        test = test.restart(seed);
        test.check();
    }
}

/// Here recovery applies the truncation, and WAL frames need the file until recovery's checkpoint
/// is written.
#[test]
fn a_startup_that_fails_during_a_truncation_loses_no_earlier_batch() {
    let (mut test, _) = Test::with_recycled_file();
    let settings = LogSettings { segment_bytes: 4 * BATCH as u64, ..LogSettings::default() };
    test.node.wal.update_settings(test.log.id(), settings);
    for batches in [1, 2] {
        test.append(batches);
        test.node.spill().unwrap();
    }
    test.append(2);
    let refuse = |part| Fault::every(Call::Write, FaultEffect::Error(libc::EROFS)).on_path(part);
    test.faults.inject(refuse("checkpoint"));
    test.node.spill().unwrap_err();
    test.faults.clear();
    assert_eq!(test.files(".long").len(), 1);
    test.log.truncate(EPOCH, Offset(3)).unwrap();
    test.node.write().unwrap();
    test.written.truncate(3 * BATCH);
    test.mem.kill();
    test.faults.inject(refuse("00001.seek"));
    let fs: Arc<dyn FileSystem> = Arc::new(test.faults.clone());
    assert!(Node::open(&fs, config()).is_err());
    test.faults.clear();
    test.mem.kill();
    test = test.restart(1);
    assert_eq!(test.log.damage(), None);
    test.check();
}

#[test]
fn a_failed_early_file_unlink_does_not_block_its_truncation() {
    let (mut test, file) = Test::with_recycled_file();
    test.append(2);
    test.node.spill().unwrap();
    test.log.truncate(EPOCH, Offset(2)).unwrap();
    test.node.write().unwrap();
    test.written.truncate(2 * BATCH);
    test.faults.inject(Fault::enospc(Call::RemoveFile).on_path("early"));
    test.node.spill().unwrap();
    assert_eq!(file.len().unwrap(), BATCH as u64);
    test.faults.clear();
    test = test.restart(1);
    test.check();
}

/// A killed process may have trimmed the file without syncing it.
#[test]
fn an_already_trimmed_file_is_synced_before_its_marker_is_removed() {
    for seed in 0..8 {
        let mut test = Test::with_oversized_segment();
        let path = test.segment_file("00001.log");
        let file = test.mem.open(&path, OpenMode::Write, Caching::Buffered).unwrap();
        file.set_len(2 * BATCH as u64).unwrap();
        test.node.steppers.spill.step().unwrap();
        assert_eq!(test.files(".long"), Vec::<PathBuf>::new());
        test.mem.crash(seed);
        assert_eq!(test.length(), 2 * BATCH as u64);
    }
}

#[test]
fn an_unindexed_batch_is_trimmed_from_a_closed_segment() {
    let mut test = Test::new();
    test.node.spill().unwrap();
    test.node.append(&test.log, 1, 300, 7);
    test.node.write().unwrap();
    test.faults.inject(Fault::enospc(Call::Write).on_path(".seek"));
    test.node.spill().unwrap();
    test.faults.clear();
    let length = |test: &Test| test.mem.contents(test.segment_file("00000.log")).unwrap().len();
    test.log.truncate(EPOCH, Offset(1)).unwrap();
    test.node.write().unwrap();
    test.node.spill().unwrap();
    test.append(1);
    assert_eq!(test.early_bytes(), BATCH as u64, "it begins a segment");
    (0..3).for_each(|_| test.node.spill().unwrap());
    assert_eq!(length(&test), BATCH);
    test.check();
}

#[test]
fn no_batch_is_trimmed_when_appends_continue_after_a_lost_segment() {
    let mut test = Test::with_recycled_file().0;
    for batches in [1, 2] {
        test.append(batches);
        test.node.spill().unwrap();
    }
    test.lose_end_of_index(32);
    let lost = test.segment_file("00003.log");
    test.mem.remove_file(&lost).unwrap();
    test.mem.sync_dir(lost.parent().unwrap()).unwrap();
    test = test.restart(1);
    test.append(1);
    for _ in 0..9 {
        test.node.spill().unwrap();
    }
    let there = test.mem.contents(test.segment_file("00001.log")).unwrap();
    assert!(there.starts_with(&test.written[BATCH..3 * BATCH]));
}

#[test]
fn an_oversized_file_is_trimmed_even_before_a_damaged_range() {
    let mut test = Test::with_recycled_file().0;
    test.append(1);
    test.node.spill().unwrap();
    test.append(1);
    test.node.write().unwrap(); // an idle frame proves the batch durable
    test.mem.flip(test.segment_file("00001.log"), BATCH as u64 + 100, 0).unwrap();
    test = test.restart(1);
    for _ in 0..9 {
        test.node.spill().unwrap();
    }
    assert_eq!(test.length(), BATCH as u64);
}
