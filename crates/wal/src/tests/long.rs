//! Files that go on behind their segment's batches.

use std::{path::PathBuf, sync::Arc};

use tidelog_journal::env::{
    Caching, File, FileSystem, Open,
    fault::{Call, Effect, Fault},
};
use tidelog_types::Offset;

use super::{
    early::{Test, config},
    known_damage::read,
    support::*,
};
use crate::{LogSettings, shard::DiskUser};

/// Of a file that was used before. It is cut in five pieces and a rest.
const BYTES: u64 = 20 << 20;
/// Of each batch.
const BATCH: usize = 961;

impl Test {
    /// A node whose next early file was used before.
    fn with_used_file() -> (Test, Arc<dyn File>) {
        let test = Test::new();
        let file = test.mem.open(&test.files("early/")[0], Open::Write, Caching::Buffered).unwrap();
        file.set_len(BYTES).unwrap();
        (test, file)
    }

    /// The same, and the segment that it became is closed.
    fn with_long_segment() -> Test {
        let (mut test, file) = Test::with_used_file();
        drop(file);
        test.append(4); // the first two fill it
        test.node.spill().unwrap();
        assert!((BYTES / 2..BYTES).contains(&test.length()), "{}", test.length());
        assert_eq!(test.files(".long").len(), 1);
        test
    }

    fn segment_file(&self, name: &str) -> PathBuf {
        let mut files = self.files(name).into_iter();
        files.find(|path| path.starts_with("data/topics")).expect("it is there")
    }

    fn lose_end_of_index(&self) {
        let path = self.segment_file("00001.seek");
        let index = self.mem.open(&path, Open::Write, Caching::Buffered).unwrap();
        index.set_len(index.len().unwrap() - 32).unwrap();
        index.sync().unwrap();
    }

    /// Of the file that was used before.
    fn length(&self) -> u64 {
        let file = self.mem.open(&self.segment_file("00001.log"), Open::Read, Caching::Buffered);
        file.unwrap().len().unwrap()
    }
}

/// Some disks do nothing else while they free much.
#[test]
fn a_long_file_is_cut_a_piece_at_a_time() {
    for restarts in [false, true] {
        let mut test = Test::with_long_segment();
        if restarts {
            test = test.restart(1);
        }
        for _ in 0..9 {
            let (before, cuts) = (test.length(), test.faults.calls(Call::SetLen));
            test.node.steppers.spill.step().unwrap();
            assert!(before - test.length() <= 4 << 20);
            assert!(test.faults.calls(Call::SetLen) <= cuts + 1);
        }
        assert_eq!(test.length(), 2 * BATCH as u64);
        assert_eq!(test.files(".long"), Vec::<PathBuf>::new());
        test.check();
    }
}

#[test]
fn a_long_file_that_is_its_segment_s_is_written_over() {
    let (mut test, file) = Test::with_used_file();
    test.append(1);
    for _ in 0..3 {
        test.node.spill().unwrap(); // nothing comes: the file is no early file any more
    }
    let early = test.early_bytes();
    test.append(1);
    test.node.spill().unwrap();
    assert_eq!(test.early_bytes(), early);
    assert_eq!(file.len().unwrap(), BYTES);
    test = test.restart(1);
    test.check();
}

#[test]
fn a_long_file_gives_its_room_to_whoever_finds_the_disk_full() {
    for user in [DiskUser::Filler, DiskUser::Writer] {
        let (mut test, file) = Test::with_used_file();
        test.append(1);
        (0..3).for_each(|_| test.node.spill().unwrap()); // no frame needs it
        assert_eq!(file.len().unwrap(), BYTES);
        test.node.wal.shard().set_disk_full(user, Some(1));
        test.node.spill().unwrap();
        assert_eq!(file.len().unwrap(), BATCH as u64);
        test.check();
    }
}

#[test]
fn a_long_file_that_cannot_be_opened_stops_no_start() {
    let mut test = Test::with_long_segment();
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

/// Nobody knows where they end, but they are there.
#[test]
fn no_batch_is_cut_off_that_the_index_has_lost() {
    let mut test = Test::with_used_file().0;
    for batches in [1, 3] {
        test.append(batches);
        test.node.spill().unwrap(); // an entry of the index
    }
    test.lose_end_of_index();
    test = test.restart(1);
    for _ in 0..9 {
        test.node.spill().unwrap();
    }
    let there = test.mem.contents(test.segment_file("00001.log")).unwrap();
    assert!(there.starts_with(&test.written[BATCH..3 * BATCH]));
}

/// The index alone says where a long file's batches end once the segment behind it is lost.
#[test]
fn a_lost_segment_does_not_bring_back_what_a_truncation_took() {
    for batches_behind in [1, 5] {
        let mut test = with_lost_segment_behind_a_stale_batch(batches_behind);
        assert_offset_2_is_damaged(&mut test);
        // Without the index, the checkpoint says it.
        let index = test.segment_file("00001.seek");
        test.mem.remove_file(&index).unwrap();
        test.mem.sync_dir(index.parent().unwrap()).unwrap();
        test = test.restart(1);
        assert_offset_2_is_damaged(&mut test);
        assert_eq!(read(&mut test.node, &test.log, 1).unwrap(), Offset(2));
    }
}

fn with_lost_segment_behind_a_stale_batch(batches_behind: u64) -> Test {
    let mut test = Test::new();
    test.append(3);
    test.log.truncate(EPOCH, Offset(2)).unwrap();
    test.append(batches_behind);
    test.faults.inject(Fault::every(Call::SetLen, Effect::Error(libc::EROFS)).on_path("topics"));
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

/// One entry of the index covers batches on both sides of the cut.
#[test]
fn a_truncation_that_fails_halfway_takes_no_batch_below_it() {
    for seed in 0..8 {
        let (mut test, _) = Test::with_used_file();
        let settings = LogSettings { segment_bytes: 4 * BATCH as u64, ..LogSettings::default() };
        test.node.wal.update_settings(test.log.id(), settings);
        for batches in [1, 4] {
            test.append(batches);
            test.node.spill().unwrap();
        }
        test.log.truncate(EPOCH, Offset(3)).unwrap();
        test.node.write().unwrap();
        test.written.truncate(3 * BATCH);
        let fault = Fault::every(Call::Write, Effect::Error(libc::EROFS)).on_path("00001.seek");
        test.faults.inject(fault);
        test.node.spill().unwrap_err();
        test.faults.clear();
        test = test.restart(seed);
        test.check();
    }
}

/// The same where a start makes the cut, and frames need the file until its checkpoint.
#[test]
fn a_start_that_fails_halfway_through_a_truncation_takes_no_batch_below_it() {
    let (mut test, _) = Test::with_used_file();
    let settings = LogSettings { segment_bytes: 4 * BATCH as u64, ..LogSettings::default() };
    test.node.wal.update_settings(test.log.id(), settings);
    for batches in [1, 2] {
        test.append(batches);
        test.node.spill().unwrap();
    }
    test.append(2);
    let refuse = |part| Fault::every(Call::Write, Effect::Error(libc::EROFS)).on_path(part);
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
fn an_early_name_that_cannot_be_removed_keeps_no_truncation_from_its_file() {
    let (mut test, file) = Test::with_used_file();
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

/// A process that was killed may have cut it.
#[test]
fn a_file_that_looks_short_is_synced_before_its_mark_goes() {
    for seed in 0..8 {
        let mut test = Test::with_long_segment();
        let path = test.segment_file("00001.log");
        let file = test.mem.open(&path, Open::Write, Caching::Buffered).unwrap();
        file.set_len(2 * BATCH as u64).unwrap();
        test.node.steppers.spill.step().unwrap();
        assert_eq!(test.files(".long"), Vec::<PathBuf>::new());
        test.mem.crash(seed);
        assert_eq!(test.length(), 2 * BATCH as u64);
    }
}

#[test]
fn a_batch_that_got_no_index_entry_does_not_stay_in_a_closed_segment() {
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
fn no_batch_is_cut_off_when_the_log_goes_on_behind_a_lost_segment() {
    let mut test = Test::with_used_file().0;
    for batches in [1, 2] {
        test.append(batches);
        test.node.spill().unwrap();
    }
    test.lose_end_of_index();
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
fn a_long_file_is_cut_in_front_of_damage_too() {
    let mut test = Test::with_used_file().0;
    test.append(1);
    test.node.spill().unwrap();
    test.append(1);
    test.node.write().unwrap(); // vouches for it
    test.mem.flip(test.segment_file("00001.log"), BATCH as u64 + 100, 0).unwrap();
    test = test.restart(1);
    for _ in 0..9 {
        test.node.spill().unwrap();
    }
    assert_eq!(test.length(), BATCH as u64);
}
