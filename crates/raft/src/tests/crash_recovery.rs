//! Tests recovery from a power failure at every file system call, from flipped bits and from a full
//! disk.

use std::path::{Path, PathBuf};

use raft::{Storage as _, eraftpb::Entry};
use tidelog_journal::env::mem::MemFileSystem;

use super::{
    entries, entry,
    storage_harness::{StoreTest, hard_state, new_fs, small_config, snapshot},
};
use crate::{RaftError, log::SnapshotMeta};

/// The state that a test history had synced when it ended, which must survive.
#[derive(Debug, Default, Clone)]
struct SyncedState {
    /// (term, vote).
    vote: (u64, u64),
    truncated: u64,
    entries: Vec<Entry>,
    snapshot: u64,
}

/// Writes every kind of record across several files, until done or until the disk fails.
fn play(fs: &MemFileSystem) -> SyncedState {
    let mut synced = SyncedState::default();
    let Ok(mut test) = StoreTest::open(fs.clone(), small_config()) else { return synced };
    // Write enough for a second file, including an overwritten tail, a vote, a compaction and a
    // snapshot.
    for round in 0..4u64 {
        let first = 1 + round * 20;
        let mut appended = entries(first..=first + 24, round + 1);
        appended.iter_mut().for_each(|entry| entry.data = vec![round as u8; 700].into());
        appended[24].data = vec![9; 9000].into();
        test.persist(&appended, Some(hard_state(round + 1, 1, first)));
        if test.sync().is_err() {
            return synced;
        }
        synced.entries.truncate((first - 1 - synced.truncated) as usize);
        synced.entries.extend(appended);
        synced.vote = (round + 1, 1);
        if round == 2 {
            test.store().evict(30);
            let term = test.store().term(30).expect("a term");
            let meta = SnapshotMeta { index: 30, term, ..test.store().newest_snapshot() };
            if crate::snapshot_file::write(&test.parts.worker.files, &meta, b"state").is_err() {
                return synced;
            }
            test.compact_written(&meta, 25);
            if test.sync().is_err() {
                return synced;
            }
            synced.entries.drain(..25);
            (synced.truncated, synced.snapshot) = (25, 30);
        }
    }
    let meta = SnapshotMeta { index: 120, term: 6, ..test.store().newest_snapshot() };
    test.install(&snapshot(&meta, b"a leader's state"), hard_state(6, 0, 120));
    if test.sync().is_ok() {
        synced = SyncedState { vote: (6, 0), truncated: 120, entries: Vec::new(), snapshot: 120 };
    }
    synced
}

/// Recovers the log and checks that all synced state survived. Unsynced state may or may not be
/// present.
fn check(fs: &MemFileSystem, synced: &SyncedState, context: &str) {
    let opened = StoreTest::open(fs.clone(), small_config());
    let mut test = opened.unwrap_or_else(|error| panic!("{context}: {error}"));
    let found = test.read_all();
    let (truncated, last) = test.store().bounds();
    let state = test.store().initial_state().expect("a state").hard_state;
    assert!((state.term, state.vote) >= synced.vote, "{context}: the vote is {state:?}");
    assert!(test.store().newest_snapshot().index >= synced.snapshot, "{context}: the snapshot");
    assert!(truncated >= synced.truncated, "{context}: the log begins after {truncated}");
    let promised_last = synced.truncated + synced.entries.len() as u64;
    for wanted in synced.entries.iter().filter(|entry| entry.index > truncated) {
        let place = (wanted.index - truncated - 1) as usize;
        match found.get(place) {
            Some(entry) if entry == wanted => {}
            // A later append with a higher term may have overwritten the entry.
            Some(entry) if entry.term > wanted.term => {}
            None if last < promised_last && state.term > synced.vote.0 => {}
            found => panic!("{context}: {found:?} in the place of entry {}", wanted.index),
        }
    }
}

#[test]
fn a_crash_at_any_call_loses_nothing_synced_even_during_recovery() {
    let quiet = new_fs();
    let begin = quiet.calls();
    play(&quiet);
    let calls = quiet.calls();
    assert!(calls > 60, "the history makes {calls} calls only");
    for call in begin + 1..=calls {
        for seed in 0..tidelog_testkit::by_size(2, 6, 6) {
            let fs = new_fs();
            fs.crash_at(call);
            let synced = play(&fs);
            fs.crash(seed);
            let context = format!("crash at call {call}, seed {seed}");
            // Crash a second time, during recovery.
            let again = fs.fork();
            again.crash_at(again.calls() + 1 + (seed * 7 + call) % 12);
            let _ = StoreTest::open(again.clone(), small_config());
            again.crash(seed + 100);
            check(&again, &synced, &format!("{context}, again while recovering"));
            check(&fs, &synced, &context);
        }
    }
}

/// Regression: a commit index written before its entries covered the stale entries of a former
/// leader.
#[test]
#[ignore = "slow: 1,200 crashes"]
fn a_crash_commits_no_entry_that_was_about_to_be_replaced() {
    let (mut replaced, mut kept) = (0, 0);
    // With the larger entries, the file has room only for the commit index, so the new entries
    // start another file.
    for entry_bytes in [10, 3400] {
        for seed in 0..600 {
            let mut test = StoreTest::new();
            let mut old = entries(1..=12, 1);
            old.iter_mut().for_each(|entry| entry.data = vec![1; entry_bytes].into());
            test.persist(&old, Some(hard_state(1, 1, 7)));
            test.sync().expect("a disk that works");
            let mut new = entries(8..=10, 2);
            new.iter_mut().for_each(|entry| entry.data = vec![2; 4000].into());
            test.persist(&new, Some(hard_state(2, 0, 10)));
            test.fs.crash_at(test.fs.calls() + 1 + seed % 16);
            // The crash may come before or after the sync completes. Either outcome is valid.
            let _ = test.sync();
            test.fs.crash(seed);
            let mut test = test.reopen().expect("a readable disk");
            let commit = test.store().initial_state().expect("a state").hard_state.commit;
            let terms: Vec<u64> = (8..=commit).flat_map(|index| test.store().term(index)).collect();
            assert!(
                terms.iter().all(|term| *term == 2),
                "{entry_bytes} bytes, seed {seed}: {terms:?}"
            );
            *if terms.is_empty() { &mut kept } else { &mut replaced } += 1;
        }
    }
    assert!(replaced > 100 && kept > 100, "{replaced} replaced, {kept} kept");
}

#[test]
fn a_killed_process_loses_nothing_it_wrote() {
    let fs = new_fs();
    let synced = play(&fs);
    fs.kill();
    check(&fs, &synced, "killed");
}

#[test]
fn recovered_state_survives_the_next_crash_even_after_a_failed_sync() {
    let quiet = new_fs();
    play(&quiet);
    let syncs = quiet.syncs();
    for sync in 1..=syncs {
        for seed in 0..4 {
            let context = format!("sync {sync} failed, seed {seed}");
            let fs = new_fs();
            fs.fail_sync_at(sync, seed);
            let synced = play(&fs);
            // Kill the process. The page cache keeps the data that failed to sync, as clean pages.
            fs.kill();
            let opened = StoreTest::open(fs.clone(), small_config());
            let mut test = opened.unwrap_or_else(|error| panic!("{context}: {error}"));
            let reported = test.read_all();
            drop(test);
            fs.evict(seed);
            fs.crash(seed);
            check(&fs, &synced, &context);
            let mut test = StoreTest::open(fs.clone(), small_config()).expect("checked before");
            assert_eq!(test.read_all(), reported, "{context}");
        }
    }
}

/// Returns the paths of all files with this extension.
fn files(fs: &MemFileSystem, extension: &str) -> Vec<PathBuf> {
    let is_one = |path: &PathBuf| path.extension().is_some_and(|found| found == extension);
    fs.files().into_iter().filter(is_one).map(|path| Path::new("/").join(path)).collect()
}

#[test]
#[ignore = "slow: recovers once for each byte of the log"]
fn a_flipped_bit_in_the_log_is_rejected_or_truncated_from_the_end_and_never_served() {
    let fs = new_fs();
    let mut test = StoreTest::open(fs.clone(), small_config()).expect("an empty machine");
    for index in 1..=40 {
        test.persist(&[entry(index, 1)], Some(hard_state(1, 1, index)));
        test.sync().expect("a disk that works");
    }
    test.persist(&[entry(41, 1)], None);
    // Write a last group without a sync marker: the process ends before the writer goes idle.
    test.parts.writer.step().expect("a disk that works");
    drop(test);
    fs.kill();
    let used = files(&fs, "wal").into_iter().flat_map(|path| {
        let contents = fs.contents(&path).expect("the log");
        let used = contents.into_iter().enumerate().filter(|(_, byte)| *byte != 0);
        used.map(|(at, _)| (path.clone(), at)).collect::<Vec<(PathBuf, usize)>>()
    });
    let (mut refused, mut cut, mut harmless) = (0, 0, 0);
    for (path, at) in used {
        let fs = fs.fork();
        fs.flip(&path, at as u64, (at % 8) as u8).expect("a byte");
        match StoreTest::open(fs, small_config()) {
            Err(RaftError::Damaged { .. }) => refused += 1,
            Err(other) => panic!("byte {at}: {other}"),
            Ok(mut test) => {
                let found = test.read_all();
                match found.len() {
                    41 => harmless += 1,
                    40 => cut += 1,
                    short => panic!("byte {at}: shortened to {short} entries"),
                }
                assert_eq!(found[..], entries(1..=found.len() as u64, 1)[..]);
            }
        }
    }
    assert!(refused > 1000 && cut > 40, "{refused} refused, {cut} cut, {harmless} harmless");
}

#[test]
fn a_flipped_bit_in_a_snapshot_is_rejected() {
    let mut test = StoreTest::new();
    test.persist(&entries(1..=50, 1), Some(hard_state(1, 1, 50)));
    test.sync().expect("a disk that works");
    test.store().evict(50);
    let meta = SnapshotMeta { index: 40, term: 1, ..test.store().newest_snapshot() };
    test.compact(&meta, 30, b"the state");
    test.sync().expect("a disk that works");
    let fs = test.fs.clone();
    drop(test);
    fs.kill();
    let path = files(&fs, "snapshot").remove(0);
    for at in 0..fs.contents(&path).expect("the snapshot").len() {
        let fs = fs.fork();
        fs.flip(&path, at as u64, (at % 8) as u8).expect("a byte");
        let refused = StoreTest::open(fs, small_config()).err().expect("refused");
        assert!(matches!(refused, RaftError::Damaged { .. }), "byte {at}: {refused}");
    }
}

#[test]
fn a_file_missing_from_the_middle_of_the_log_is_rejected() {
    let fs = new_fs();
    let mut test = StoreTest::open(fs.clone(), small_config()).expect("an empty machine");
    for index in 1..=200 {
        let mut entry = entry(index, 1);
        entry.data = vec![1; 1000].into();
        test.persist(&[entry], Some(hard_state(1, 1, index)));
        test.sync().expect("a disk that works");
    }
    drop(test);
    fs.kill();
    let log_files = files(&fs, "wal");
    assert!(log_files.len() > 3, "{} files", log_files.len());
    for path in &log_files[..log_files.len() - 1] {
        use tidelog_journal::env::FileSystem as _;
        let fs = fs.fork();
        fs.remove_file(path).expect("a file");
        let refused = StoreTest::open(fs, small_config()).err();
        assert!(matches!(refused, Some(RaftError::Damaged { .. })), "{}", path.display());
    }
}

#[test]
fn a_full_disk_is_waited_out_and_loses_nothing() {
    let mut test = StoreTest::new();
    test.fs.set_capacity(100 << 10);
    let mut last = 0;
    while test.parts.writer.step().expect("no failed sync") != crate::log::StepOutcome::Blocked {
        last += 1;
        let mut entry = entry(last, 1);
        entry.data = vec![1; 1000].into();
        test.persist(&[entry], Some(hard_state(1, 1, last - 1)));
        assert!(last < 1000, "the disk never filled up");
    }
    test.fs.set_capacity(u64::MAX);
    test.sync().expect("a disk with space");
    let mut test = test.reopen().expect("a readable disk");
    assert_eq!(test.read_all().len() as u64, last);
}
