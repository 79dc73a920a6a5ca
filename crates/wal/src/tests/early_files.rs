//! Tests of early files, to which large batches are written once instead of going through the WAL.

use std::{
    io::IoSlice,
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::env::{
    Caching, FileSystem, OpenMode,
    fault_injection::{Call, Fault, FaultEffect, FaultFileSystem},
    mem::MemFileSystem,
    write_all_at,
};
use tidelog_types::Offset;

use super::support::*;
use crate::{
    Log, LogSettings, WalConfig, files::segment::base_of, shared::disk_space::DiskUser,
    threads::Step, tools::inspect::inspect,
};

/// Returns a config in which every deleted file is recycled and every test batch is large enough
/// for an early file.
pub(super) fn config() -> WalConfig {
    WalConfig { reused_bytes_min: 1, early_bytes_min: 400, ..small_config() }
}

pub(super) struct Test {
    pub(super) mem: MemFileSystem,
    pub(super) faults: FaultFileSystem,
    pub(super) node: Node,
    pub(super) log: Log,
    pub(super) written: Vec<u8>,
}

impl Test {
    /// Creates a node with early files ready, after a first batch that went through the WAL because
    /// none was.
    pub(super) fn new() -> Test {
        let mem = MemFileSystem::new();
        let faults = FaultFileSystem::new(Arc::new(mem.clone()));
        let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
        let node = Node::open(&fs, config()).unwrap();
        let (log, _) = node.log(0);
        let mut test = Test { mem, faults, node, log, written: Vec::new() };
        test.append(1);
        assert_eq!(test.early_bytes(), 0, "no file was ready");
        while test.node.steppers.preallocator.step().unwrap() == Step::Worked {}
        test
    }

    /// Appends batches of 961 bytes and syncs each.
    pub(super) fn append(&mut self, batches: u64) {
        for tag in 0..batches {
            self.enqueue(900, tag);
            self.node.write().unwrap();
        }
    }

    fn enqueue(&mut self, bytes: usize, tag: u64) {
        let entry = self.node.append(&self.log, 1, bytes, tag);
        self.written.extend([&entry.header[..], &entry.records].concat());
    }

    pub(super) fn early_bytes(&self) -> u64 {
        self.node.wal.shared().metrics.wal_early_bytes.get()
    }

    pub(super) fn restart(mut self, seed: u64) -> Test {
        drop((self.log, self.node));
        self.mem.crash(seed);
        let fs: Arc<dyn FileSystem> = Arc::new(self.faults.clone());
        self.node = Node::open(&fs, config()).unwrap();
        self.log = self.node.log(0).0;
        self
    }

    pub(super) fn check(&mut self) {
        assert!(read_all(&mut self.node, &self.log, Offset(0)) == self.written);
    }

    pub(super) fn files(&self, part: &str) -> Vec<PathBuf> {
        let is_one = |path: &PathBuf| path.to_string_lossy().contains(part);
        self.mem.files().into_iter().filter(is_one).collect()
    }
}

#[test]
fn a_large_batch_is_written_once() {
    let mut test = Test::new();
    test.append(1);
    assert_eq!(test.log.durable_end_offset(), Offset(2));
    assert_eq!(test.early_bytes(), 961);
    assert_eq!(test.files("topics"), Vec::<PathBuf>::new());
    let writes = test.faults.calls(Call::Write);
    test.node.spill().unwrap();
    assert_eq!(test.files("topics").len(), 4, "two segments and their indexes");
    let written = test.faults.calls(Call::Write) - writes;
    assert_eq!(written, 5, "one segment, two indexes, and two copies of the checkpoint");
    test.check();
}

#[test]
fn inspect_does_not_count_a_live_early_file_as_unneeded() {
    let mut test = Test::new();
    test.append(1);
    let fs: Arc<dyn FileSystem> = Arc::new(test.mem.clone());
    let counted = || {
        let found = inspect(&fs, &config().dir).unwrap();
        (found.early_bytes, found.unneeded_bytes)
    };
    assert_eq!(counted(), (4096, 0));
    test.node.spill().unwrap();
    assert_eq!(counted(), (0, 0), "it is a segment");
}

#[test]
fn inspect_reports_which_wal_file_is_missing() {
    let test = Test::new();
    let fs: Arc<dyn FileSystem> = Arc::new(test.mem.clone());
    let files = || inspect(&fs, &config().dir).unwrap().files;
    let name = files().swap_remove(0).name;
    assert!(files().iter().all(|file| !file.is_missing));
    test.mem.remove_file(&test.files(&name)[0]).unwrap();
    let missing = files().into_iter().filter(|file| file.is_missing);
    assert_eq!(missing.map(|file| file.name).collect::<Vec<_>>(), [name]);
}

#[test]
fn early_files_do_not_use_space_that_the_wal_may_need() {
    let mut test = Test::new();
    let free_min = 4 * config().wal_bytes_max;
    let capacity = 1 << 40;
    for (missing, expected) in [(0, 2 * 961), (1, 0), (0, 2 * 961)] {
        test.mem.set_capacity(capacity);
        while test.node.steppers.preallocator.step().unwrap() == Step::Worked {}
        let used = capacity - test.mem.free_bytes(Path::new("data")).unwrap();
        test.mem.set_capacity(used + free_min - missing);
        assert_eq!(test.node.steppers.preallocator.step().unwrap(), Step::Idle);
        let before = test.early_bytes();
        test.append(2);
        assert_eq!(test.early_bytes() - before, expected, "{missing} bytes are missing");
    }
    test.check();
}

/// On a full disk the remover deletes every ready file, so otherwise the preallocator and remover
/// would never become idle.
#[test]
fn the_preallocator_creates_no_early_file_while_the_disk_counts_as_full() {
    for user in [DiskUser::Writer, DiskUser::Spill] {
        let mut test = Test::new();
        test.node.wal.shared().disk_space.set_full(user, Some(1));
        test.node.remove().unwrap();
        assert_eq!(test.node.steppers.preallocator.step().unwrap(), Step::Idle);
        assert_eq!(test.files("early/"), Vec::<PathBuf>::new());
        test.node.wal.shared().disk_space.set_full(user, None);
        assert_eq!(test.node.steppers.preallocator.step().unwrap(), Step::Worked);
    }
}

#[test]
fn early_batches_survive_repeated_crashes() {
    for seed in 0..30 {
        let mut test = Test::new();
        test.append(1 + seed % 3);
        if seed % 2 == 0 {
            test.node.spill().unwrap();
            test.append(1);
        }
        for life in 0..3 {
            test = test.restart(seed + life);
            test.check();
        }
        test.node.spill().unwrap();
        test.append(1);
        test = test.restart(seed);
        test.check();
    }
}

#[test]
fn without_hard_links_batches_are_copied_and_early_files_are_disabled() {
    let mut test = Test::new();
    test.faults.inject(Fault::every(Call::Link, FaultEffect::Error(libc::EPERM)));
    test.append(1);
    test.node.spill().unwrap();
    test.check();
    let early = test.early_bytes();
    assert_eq!(early, 961);
    test.log.truncate(EPOCH, Offset(1)).unwrap(); // ends the current early file
    test.written.truncate(961);
    test.append(3);
    assert_eq!(test.early_bytes(), early);
    test.node.spill().unwrap();
    test = test.restart(1);
    test.check();
}

#[test]
fn truncated_early_batches_are_not_overwritten_before_the_checkpoint() {
    for seed in 0..30 {
        let mut test = Test::new();
        test.append(3);
        test.log.truncate(EPOCH, Offset(2)).unwrap();
        test.written.truncate(2 * 961);
        test.append(2);
        // Crash at a different point of the spill pass for each seed.
        test.mem.crash_at(test.mem.calls() + seed);
        let _ = test.node.spill();
        test = test.restart(seed);
        test.check();
        assert!(test.node.recovered.torn_tail.is_none(), "seed {seed}");
        assert_eq!(test.node.wal.shared().metrics.wal_corrupt_records.get(), 0, "seed {seed}");
    }
}

#[test]
fn deleting_just_written_records_frees_their_space() {
    let mut test = Test::new();
    test.append(3);
    test.log.advance_log_start(Offset(4), Box::new(|| {}));
    test.node.spill().unwrap();
    test.node.remove().unwrap();
    assert_eq!(test.log.log_start_offset(), Offset(4));
    assert_eq!(test.log.size_bytes(), 0);
    test.written.clear();
    test.append(2);
    test.node.spill().unwrap();
    test = test.restart(3);
    assert!(read_all(&mut test.node, &test.log, Offset(4)) == test.written);
}

/// The node stops after a checkpoint covers everything, but before the file with the truncated
/// batches is trimmed. The later segments are then lost, so only the index shows where that segment
/// ends.
#[test]
fn truncated_batches_never_reappear() {
    let mut test = Test::new();
    test.append(3);
    test.log.truncate(EPOCH, Offset(2)).unwrap();
    test.append(2);
    test.faults
        .inject(Fault::every(Call::SetLen, FaultEffect::Error(libc::EROFS)).on_path("topics"));
    test.node.spill().unwrap_err();
    test.faults.clear();
    for lost in ["00002.log", "00003.log"].iter().flat_map(|name| test.files(name)) {
        if lost.starts_with("data/topics") {
            test.mem.remove_file(&lost).unwrap();
            test.mem.sync_dir(lost.parent().unwrap()).unwrap();
        }
    }
    for seed in 0..3 {
        test = test.restart(seed);
        let damage = test.log.damage().expect("it is named");
        assert_eq!(damage.ranges, [Offset(2)..Offset(4)]);
    }
}

/// If the number were reused, two partitions would share one file, and the first to be checkpointed
/// would delete the other's batches.
#[test]
fn the_number_of_a_lost_early_file_is_not_reused() {
    let mut test = Test::new();
    test.append(1);
    let early = test.files("early/");
    assert_eq!(early[0], PathBuf::from("data/early/00000000000000000000.log"));
    for path in &early {
        test.mem.remove_file(path).unwrap();
    }
    test.mem.sync_dir(early[0].parent().unwrap()).unwrap();
    test.node.write().unwrap(); // a later frame proves the lost batch durable
    test = test.restart(1);
    assert!(test.log.damage().is_some());
    let (log, _) = test.node.log(1);
    test.node.append(&log, 1, 900, 1);
    while test.node.steppers.preallocator.step().unwrap() == Step::Worked {}
    let new = test.files("early/");
    assert!(!new.is_empty() && !new.contains(&early[0]), "{new:?}");
}

/// The bytes after a closed segment's batches may be the only copy of acknowledged records.
#[test]
fn startup_does_not_trim_a_closed_segment_that_frames_still_need() {
    let mut test = Test::new();
    test.append(1);
    test.node.spill().unwrap(); // the early file becomes a segment
    test.enqueue(450, 7);
    test.node.write().unwrap();
    test.enqueue(450, 8);
    // A damaged log's batches are copied instead of adopted. The first of these two goes to a new
    // segment.
    let inner = Arc::clone(&test.node.wal.shared().logs.lock()[&test.log.id()]);
    inner.state().mark_damaged(Offset(0)..Offset(1));
    test.node.spill().unwrap();
    test.node.write().unwrap();
    assert_eq!(test.early_bytes(), 961 + 2 * 511);
    for seed in 0..3 {
        test = test.restart(seed);
        assert!(read_all(&mut test.node, &test.log, Offset(1)) == test.written[961..]);
    }
    test.node.spill().unwrap();
    assert_eq!(test.files(".long"), Vec::<PathBuf>::new());
    assert!(read_all(&mut test.node, &test.log, Offset(1)) == test.written[961..]);
}

#[test]
fn a_failed_unlink_of_an_early_file_is_retried() {
    let mut test = Test::new();
    test.append(1);
    test.node.spill().unwrap();
    test.log.truncate(EPOCH, Offset(1)).unwrap(); // ends the current early file
    test.written.truncate(961);
    test.node.write().unwrap();
    let ready = test.files("early/").len();
    test.faults
        .inject(Fault::every(Call::RemoveFile, FaultEffect::Error(libc::ENOSPC)).on_path("early"));
    let _ = test.node.spill();
    assert_eq!(test.files("early/").len(), ready);
    test.faults.clear();
    test.node.spill().unwrap();
    assert_eq!(test.files("early/").len(), ready - 1);
    test.check();
}

#[test]
fn startup_does_not_wait_for_unneeded_early_files_to_be_deleted() {
    let mut test = Test::new();
    let ready = test.files("early/").len();
    assert!(ready > 0);
    for seed in 0..2 {
        test = test.restart(seed);
        assert_eq!(test.files("early/").len(), ready);
    }
    test.node.remove().unwrap();
    assert_eq!(test.files("early/"), Vec::<PathBuf>::new());
    test.check();
}

#[test]
fn startup_deletes_unneeded_early_files_at_once_if_space_is_low() {
    let test = Test::new();
    assert!(!test.files("early/").is_empty());
    let capacity = 1 << 40;
    test.mem.set_capacity(capacity);
    let used = capacity - test.mem.free_bytes(Path::new("data")).unwrap();
    test.mem.set_capacity(used + 2 * config().wal_bytes_max);
    let mut test = test.restart(1);
    assert_eq!(test.files("early/"), Vec::<PathBuf>::new());
    test.check();
}

#[test]
fn a_batch_that_does_not_fit_a_full_early_file_starts_the_next() {
    let mut test = Test::new();
    let three_batches = LogSettings { segment_bytes: 3000, ..LogSettings::default() };
    test.node.wal.update_settings(id(0), three_batches);
    test.append(3);
    while test.node.steppers.preallocator.step().unwrap() == Step::Worked {}
    test.append(2);
    assert_eq!(test.early_bytes(), 5 * 961);
    test.restart(1).check();
}

#[test]
fn a_growing_early_file_is_replaced_by_a_recycled_one_once_long_enough() {
    // The sixth batch brings the file to a quarter of the segment size.
    for (freed_bytes, expected) in [(4096, &[0, 1][..]), (20_000, &[0, 1, 7])] {
        let mut test = Test::new();
        let settings = LogSettings { segment_bytes: 20_000, ..LogSettings::default() };
        test.node.wal.update_settings(id(0), settings);
        test.append(1);
        let path = Path::new("/data/freed.deleted");
        let file = test.mem.open(path, OpenMode::CreateNew, Caching::Buffered).unwrap();
        write_all_at(&*file, &mut [IoSlice::new(&vec![7; freed_bytes])], 0).unwrap();
        drop(file);
        let pool = test.node.wal.shared().early_files.as_ref().unwrap();
        assert!(pool.reuse(&test.mem, path, 1).unwrap());
        test.append(7);
        assert_eq!(test.early_bytes(), 8 * 961);
        test.node.spill().unwrap();
        let bases: Vec<i64> =
            test.files("topics").iter().filter_map(|path| Some(base_of(path)?.0)).collect();
        assert_eq!(bases, expected);
        test.restart(1).check();
    }
}

#[test]
fn deleting_a_leftover_early_name_does_not_shorten_its_segment() {
    let mut test = Test::new();
    test.append(2);
    test.node.spill().unwrap();
    test.node.spill().unwrap(); // ends the early file and unlinks its name
    let segment = test.files("topics").into_iter().rfind(|path| base_of(path).is_some()).unwrap();
    let name = Path::new("/data/early/00000000000000000000.log");
    test.mem.link(&segment, name).unwrap();
    test.mem.sync_dir(name.parent().unwrap()).unwrap();
    test = test.restart(1);
    test.node.remove().unwrap();
    assert_eq!(test.files("early/"), Vec::<PathBuf>::new());
    test.check();
}
