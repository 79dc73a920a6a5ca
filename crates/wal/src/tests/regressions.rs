//! Regression tests, each with the smallest history that reproduces a past bug.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
        mpsc,
    },
    thread,
};

use tidelog_journal::{
    checksum::crc32c,
    env::{
        FileSystem,
        fault_injection::{Call, Fault, FaultEffect, FaultFileSystem},
        mem::MemFileSystem,
    },
    error::DiskError,
};
use tidelog_types::{Entry, Offset};

use super::{append_and_read::bytes, support::*};
use crate::{
    ColdRead, ColdReply, Log, LogSettings, ReadError, SearchTarget, Wal, WalConfig,
    files::segment::base_of, threads::Step, tools::inspect::verify,
};

/// Steps the writer, spill and preallocator until all are idle, for at most 1000 rounds.
fn run_until_idle(node: &mut Node) {
    for _ in 0..1000 {
        let stepped = [
            node.steppers.writer.step().unwrap(),
            node.steppers.spill.step().unwrap(),
            node.steppers.preallocator.step().unwrap(),
        ];
        if stepped.iter().all(|step| *step == Step::Idle) {
            return;
        }
    }
}

/// Simulates an unmounted disk for `wal/`, which leaves an empty directory in its place.
#[test]
fn segments_without_a_checkpoint_are_kept_and_startup_fails() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    node.append(&log, 2, 900, 1);
    run_until_idle(&mut node);
    node.spill().unwrap();
    drop((node, log));
    for path in fs.list(Path::new("/data/wal")).unwrap() {
        fs.remove_file(&path).unwrap();
    }
    let segments = |mem: &MemFileSystem| {
        mem.files().iter().filter(|path| path.to_string_lossy().contains("topics")).count()
    };
    let before = segments(&mem);
    assert!(before > 0, "the batch was spilled");
    let refused = Node::open(&fs, small_config()).map(|node| node.recovered);
    assert!(matches!(refused, Err(DiskError::Corrupt { .. })), "{refused:?}");
    assert_eq!(segments(&mem), before);
}

/// After a restart with a larger WAL file size, the pool is already full of smaller preallocated
/// files.
#[test]
fn a_batch_too_large_for_every_preallocated_file_gets_a_new_one() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    for tag in 0..60 {
        node.append(&log, 2, 3000, tag);
        run_until_idle(&mut node);
    }
    node.spill().unwrap();
    drop((node, log));
    let larger = WalConfig {
        file_bytes: 64 << 10,
        wal_bytes_max: 4 * (64 << 10),
        queue_bytes_max: 64 << 10,
        ..small_config()
    };
    let mut node = Node::open(&fs, larger).unwrap();
    let (log, _) = node.log(0);
    node.append(&log, 2, 40 << 10, 1);
    run_until_idle(&mut node);
    assert_eq!(log.durable_end_offset(), log.log_end_offset());
}

/// All WAL files are in use, and the oldest is pinned by a partition whose truncation is waiting
/// for the next file.
#[test]
fn a_truncation_waiting_for_a_wal_file_does_not_deadlock_recycling() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let config = WalConfig {
        wal_bytes_max: 4 * (24 << 10),
        queue_bytes_max: 1 << 20,
        tail_bytes_max: 1 << 20,
        ..small_config()
    };
    let mut node = Node::open(&fs, config).unwrap();
    let (first, second) = (node.log(0).0, node.log(1).0);
    node.append(&first, 2, 3000, 0);
    for tag in 0..60 {
        node.append(&second, 2, 3000, tag);
        node.write().unwrap();
        while node.steppers.preallocator.step().unwrap() == Step::Worked {}
    }
    assert!(second.durable_end_offset() < second.log_end_offset(), "the files are in use");
    first.truncate(EPOCH, Offset(0)).unwrap();
    run_until_idle(&mut node);
    assert_eq!(second.durable_end_offset(), second.log_end_offset());
    assert_eq!(first.log_end_offset(), Offset(0));
}

#[test]
fn verify_reports_a_missing_first_segment_or_wal_file() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    for tag in 0..6 {
        node.append(&log, 2, 900, tag);
    }
    run_until_idle(&mut node);
    node.spill().unwrap();
    for tag in 0..12 {
        node.append(&log, 2, 3000, tag);
        node.write().unwrap();
        while node.steppers.preallocator.step().unwrap() == Step::Worked {}
    }
    drop((node, log));
    let damage = |mem: &MemFileSystem| {
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        verify(&fs, Path::new("/data")).unwrap().damage
    };
    assert_eq!(damage(&mem), []);
    let first = |name: &str| {
        let files = mem.files();
        let found = files.iter().filter(|path| path.to_string_lossy().ends_with(name)).min();
        found.unwrap().clone()
    };
    for name in [".log", ".wal"] {
        let mem = mem.fork();
        mem.remove_file(&first(name)).unwrap();
        assert_ne!(damage(&mem), [], "{name}");
    }
    let lost = Path::new("/").join(first(".log"));
    let dir = lost.with_file_name("");
    let overlapping = mem.fork();
    let [second, earlier] = [4, 3].map(|base| dir.join(format!("{base:020}.log")));
    overlapping.rename(&second, &earlier).unwrap();
    let found = damage(&overlapping).remove(0);
    assert_eq!(
        (found.path, &*found.description),
        (earlier, "offsets 3 to 3 overlap the previous segment")
    );
    mem.remove_file(&lost).unwrap();
    let reported: Vec<_> =
        damage(&mem).into_iter().map(|found| (found.path, found.description)).collect();
    assert_eq!(reported, [(lost, "offsets 0 to 3 are missing or unreadable".to_owned())]);
}

/// A signal can interrupt any call on a user-space or network file system.
#[test]
fn an_interrupted_call_is_retried() {
    let faults = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    let entry = node.append(&log, 2, 900, 1);
    faults.inject(Fault::every(Call::Write, FaultEffect::Error(libc::EINTR)).times(1));
    node.write().unwrap();
    assert_eq!((faults.faults_triggered(), log.durable_end_offset()), (1, Offset(2)));
    drop((node, log));
    faults.inject(Fault::every(Call::Read, FaultEffect::Error(libc::EINTR)).times(3));
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    assert_eq!(faults.faults_triggered(), 4);
    assert_eq!(read_all(&mut node, &log, Offset(0)), [&entry.header[..], &entry.records].concat());
}

/// A file size set in decimal megabytes is not a whole number of blocks.
#[test]
fn files_of_any_size_are_filled_to_the_last_block() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let config = WalConfig { file_bytes: 25_000, first_file_bytes: 25_000, ..small_config() };
    let mut node = Node::open(&fs, config).unwrap();
    let (log, _) = node.log(0);
    for tag in 0..60 {
        node.append(&log, 1, 100 + 64 * tag as usize, tag);
        run_until_idle(&mut node);
    }
    assert_eq!(log.durable_end_offset(), Offset(60));
}

/// A follower must store what its leader accepted, whatever the size of its own files.
#[test]
fn a_batch_that_exceeds_a_wal_file_gets_a_larger_one() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let config = WalConfig { tail_bytes_max: 16 << 20, ..small_config() };
    let mut node = Node::open(&fs, config).unwrap();
    let (log, _) = node.log(0);
    let mut written = Vec::new();
    for (tag, size) in (0..).zip([21_000, 100, 200_000, 30_000].repeat(5)) {
        written.push(node.append(&log, 1, size, tag));
        run_until_idle(&mut node);
        assert_eq!(log.durable_end_offset(), log.log_end_offset(), "batch {tag}");
    }
    assert!(node.wal.shared().pool.live_bytes() <= small_config().wal_bytes_max);
    // The last batch is not spilled, so recovery must read it from the WAL.
    written.push(node.append(&log, 1, 25_000, 99));
    for _ in 0..3 {
        node.steppers.writer.step().unwrap();
        node.steppers.preallocator.step().unwrap();
    }
    drop((node, log));
    mem.crash(1);
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    assert!(read_all(&mut node, &log, Offset(0)) == bytes(&written));

    let entry = batch(log.log_end_offset(), 1, 100, 1);
    let mut reservation = node.wal.try_reserve(entry.len() as u64).unwrap().unwrap();
    let entry = Entry { records: vec![0; 1 << 30].into(), ..entry };
    let refused = log.append(EPOCH, vec![entry], &mut reservation);
    assert!(matches!(refused, Err(crate::StorageError::TooLarge { .. })), "{refused:?}");
}

/// Builds a batch whose timestamp equals its offset.
fn dated(offset: Offset) -> Entry {
    let entry = batch(offset, 1, 200, 1);
    let mut batch_header = entry.batch_header();
    (batch_header.base_timestamp, batch_header.max_timestamp) = (offset.0, offset.0);
    batch_header.crc = crc32c(&[&batch_header.encode()[21..], &entry.records]);
    Entry { header: batch_header.encode(), ..entry }
}

/// Batches move from the tail cache to segments while a timestamp search runs.
#[test]
#[ignore = "slow: races searches against 3,000 appends"]
fn a_search_finds_batches_that_are_spilled_concurrently() {
    let config = WalConfig { tail_bytes_max: 4 << 10, ..small_config() };
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let (wal, _) = Wal::open(config, fs, metrics()).unwrap();
    let settings = LogSettings { segment_bytes: 1 << 20, ..LogSettings::default() };
    let log = wal.open_log(id(0), settings, Arc::new(TestObserver::default())).unwrap();
    let newest = Arc::new(AtomicI64::new(-1));
    let (appender_log, reported) = (log.clone(), Arc::clone(&newest));
    let appender = thread::spawn({
        let wal = wal.clone();
        move || {
            for offset in 0..3000 {
                let entry = dated(Offset(offset));
                let reservation = loop {
                    match wal.try_reserve(entry.memory_bytes()).unwrap() {
                        Some(reservation) => break reservation,
                        None => wal.shared().spill.request_spill_of_all(),
                    }
                };
                appender_log.append(EPOCH, vec![entry], &mut { reservation }).unwrap();
                reported.store(offset, Ordering::Release);
            }
        }
    });
    while !appender.is_finished() {
        let timestamp = newest.load(Ordering::Acquire);
        let found = search(&log, timestamp.max(0));
        if timestamp >= 0 {
            assert_eq!(found, Some(Offset(timestamp)));
        }
    }
    appender.join().unwrap();
    wal.flush_and_close().unwrap();
}

/// The log start offset advances immediately, while the deleted batches are still in the tail
/// cache.
#[test]
fn a_search_finds_nothing_below_the_log_start() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let (wal, _) = Wal::open(small_config(), fs, metrics()).unwrap();
    let observer = Arc::new(TestObserver::default());
    let log = wal.open_log(id(0), LogSettings::default(), observer).unwrap();
    let mut reservation = wal.try_reserve(1000).unwrap().unwrap();
    log.append(EPOCH, [0, 1, 2].map(|at| dated(Offset(at))), &mut reservation).unwrap();
    while log.durable_end_offset() < Offset(3) {
        thread::yield_now();
    }
    let (sender, durable) = mpsc::sync_channel(1);
    log.advance_log_start(Offset(2), Box::new(move || sender.send(()).unwrap()));
    assert_eq!(search(&log, 0), Some(Offset(2)));
    durable.recv().unwrap();
    assert_eq!(search(&log, 0), Some(Offset(2)));
    assert_eq!(search_from(&log, 0, Offset(3)), None, "nor below where it is to begin");
    wal.flush_and_close().unwrap();
}

/// A callback whose caller has stopped waiting.
struct AbandonedReply;

impl<T> ColdReply<T> for AbandonedReply {
    fn is_abandoned(&self) -> bool {
        true
    }

    fn done(self: Box<Self>, _: Result<T, ReadError>) {
        panic!("nobody waits for this");
    }
}

#[test]
fn abandoned_reads_and_searches_are_skipped() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    node.append(&log, 1, 100, 1);
    node.write().unwrap();
    let inner = Arc::clone(&node.wal.shared().logs.lock()[&log.id()]);
    let read = ColdRead::new(&inner, &inner.state(), Offset(0)..Offset(1), 100, true);
    log.read_cold(read, Box::new(AbandonedReply)).unwrap();
    let search = log.search(SearchTarget::MaxTimestamp, Offset(0)..Offset(1));
    log.run_searches(vec![search], usize::MAX, Box::new(AbandonedReply));
    (0..2).for_each(|_| assert_eq!(node.steppers.reader.step(), Step::Worked));
    assert_eq!(node.steppers.reader.step(), Step::Idle);
}

fn search(log: &Log, timestamp_ms: i64) -> Option<Offset> {
    search_from(log, timestamp_ms, Offset::ZERO)
}

fn search_from(log: &Log, timestamp_ms: i64, from: Offset) -> Option<Offset> {
    let (sender, receiver) = mpsc::sync_channel(1);
    let done = move |found| sender.send(found).unwrap();
    search_once(log, SearchTarget::AtOrAfter(timestamp_ms), from..log.log_end_offset(), done);
    receiver.recv().unwrap().unwrap().first().map(|found| found.batch_header().base_offset)
}

#[test]
fn verify_reports_a_wal_file_whose_header_and_list_are_both_damaged() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    drop(Node::open(&fs, small_config()).unwrap());
    mem.flip("/data/wal/00000000000000000000.wal", 20, 0).unwrap();
    mem.flip("/data/wal/files", (16 << 10) + 20, 0).unwrap();
    let damage = verify(&fs, Path::new("/data")).unwrap().damage;
    assert!(
        damage.iter().any(|it| it.description.contains("may hold the newest records")),
        "{damage:?}"
    );
}

#[test]
fn verify_reports_only_the_index_interval_of_a_corrupt_header() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    let settings = LogSettings { segment_bytes: 10_000, ..LogSettings::default() };
    node.wal.update_settings(id(0), settings);
    for tag in 0..6 {
        node.append(&log, 2, 3000, tag);
        run_until_idle(&mut node);
    }
    node.spill().unwrap();
    drop((node, log));
    let is_segment = |path: &&PathBuf| base_of(path).is_some();
    let first = mem.files().iter().filter(is_segment).min().unwrap().clone();
    // Corrupt the leader epoch, which only the index protects, and then the last offset, so that it
    // points far into the next segment.
    for byte in [15, 24] {
        let mem = mem.fork();
        mem.flip(&first, byte, 0).unwrap();
        let fs: Arc<dyn FileSystem> = Arc::new(mem);
        let found = verify(&fs, Path::new("/data")).unwrap();
        let reported: Vec<_> = found.damage.iter().map(|found| &*found.description).collect();
        assert_eq!(
            reported,
            ["the headers of offsets 0 to 3 do not match the index"],
            "byte {byte}"
        );
        assert_eq!(found.batches, 4);
        let mut node = Node::open(&fs, small_config()).unwrap();
        node.log(0).0.advance_log_start(Offset(4), Box::new(|| {}));
        node.spill().unwrap();
        drop(node);
        assert_eq!(verify(&fs, Path::new("/data")).unwrap().damage, [], "it was deleted");
    }
}

#[test]
fn truncating_to_a_log_start_inside_a_batch_removes_the_whole_batch() {
    for is_in_memory in [true, false] {
        let mem = MemFileSystem::new();
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let mut node = Node::open(&fs, small_config()).unwrap();
        let (mut log, _) = node.log(0);
        node.append(&log, 10, 100, 0);
        run_until_idle(&mut node);
        log.advance_log_start(Offset(5), Box::new(|| {}));
        node.spill().unwrap();
        if !is_in_memory {
            drop((node, log));
            node = Node::open(&fs, small_config()).unwrap();
            log = node.log(0).0;
        }
        assert_eq!(log.truncate(EPOCH, Offset(5)), Ok(Offset(5)));
        run_until_idle(&mut node);
        node.spill().unwrap();
        assert_eq!(log.damage(), None, "in memory: {is_in_memory}");
        let segments: Vec<_> = mem.files().iter().filter_map(|path| base_of(path)).collect();
        assert_eq!(segments, [], "in memory: {is_in_memory}");
    }
}
