//! Tests of the WAL as it runs in production: with its own threads, concurrent appenders and a real
//! disk.

use std::{
    sync::{Arc, Condvar, Mutex, PoisonError},
    task::{Poll, Wake, Waker},
    thread,
};

use tidelog_base::lock;
use tidelog_journal::{
    env::{FileSystem, os_file_system::StdFileSystem},
    error::DiskError,
};
use tidelog_types::Offset;

use super::support::*;
use crate::{
    Log, LogObserver, LogSettings, ReserveTicket, Snapshot, Wal, WalConfig, WalError,
    interface::partition_log::ReadOutcome, shared::cold_read::ColdRead,
};

const APPENDERS: i32 = 6;
const BATCHES: u64 = 200;

/// An observer that lets a thread block until the durable end offset reaches a given offset.
#[derive(Debug, Default)]
struct DurableEndWaiter {
    durable_end: Mutex<Offset>,
    advanced: Condvar,
}

impl DurableEndWaiter {
    fn wait_until(&self, offset: Offset) {
        let mut end = lock(&self.durable_end);
        while *end < offset {
            end = self.advanced.wait(end).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl LogObserver for DurableEndWaiter {
    fn on_durable(&self, durable_end: Offset) {
        *lock(&self.durable_end) = durable_end;
        self.advanced.notify_all();
    }

    fn high_watermark(&self) -> Offset {
        *lock(&self.durable_end)
    }

    fn snapshot(&self) -> Option<Snapshot> {
        None
    }
}

/// A waker that unparks the thread waiting for a reservation.
struct Unpark(thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

fn reserve(wal: &Wal, bytes: u64) -> crate::Reservation {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut ticket = ReserveTicket::default();
    loop {
        match wal.poll_reserve(&mut ticket, bytes, &waker) {
            Poll::Ready(reserved) => return reserved.expect("the disk has room"),
            Poll::Pending => thread::park(),
        }
    }
}

/// Returns a config with small limits, so that appends wait, WAL files are recycled, and most reads
/// go to segments.
fn config(dir: &std::path::Path) -> WalConfig {
    WalConfig {
        tail_bytes_max: 256 << 10,
        queue_bytes_max: 64 << 10,
        wal_bytes_max: 6 << 18,
        file_bytes: 1 << 18,
        first_file_bytes: 1 << 17,
        commit_bytes_max: 32 << 10,
        ..WalConfig::new(dir)
    }
}

fn open(dir: &std::path::Path) -> (Wal, crate::Recovered) {
    let fs: Arc<dyn FileSystem> = Arc::new(StdFileSystem);
    Wal::open(config(dir), fs, metrics()).expect("opened")
}

/// Appends batches one at a time, waiting for each to be durable, and returns all their bytes.
fn append_all(wal: &Wal, partition: i32) -> Vec<u8> {
    let waiting = Arc::new(DurableEndWaiter::default());
    let observer = Arc::clone(&waiting) as Arc<dyn LogObserver>;
    let log = wal.open_log(id(partition), LogSettings::default(), observer).expect("opened");
    let mut written = Vec::new();
    for tag in 0..BATCHES {
        let entry = batch(log.log_end_offset(), 1, 900, tag);
        let mut reservation = reserve(wal, entry.memory_bytes());
        written.extend_from_slice(&entry.header);
        written.extend_from_slice(&entry.records);
        log.append(EPOCH, vec![entry], &mut reservation).expect("appended");
        waiting.wait_until(log.log_end_offset());
    }
    written
}

fn contents(log: &Log) -> Vec<u8> {
    let (mut bytes, mut next) = (Vec::new(), Offset::ZERO);
    while next < log.log_end_offset() {
        let read = log.read(next, log.log_end_offset(), 1 << 20, true).expect("readable");
        let chunk = match read {
            ReadOutcome::Entries(entries) => {
                let parts = entries.iter().flat_map(|e| [&e.header[..], &e.records]);
                parts.collect::<Vec<_>>().concat()
            }
            ReadOutcome::Cold(read) => {
                let (sender, receiver) = crossbeam::channel::bounded(1);
                let done = move |read| sender.send(read).expect("somebody waits");
                log.read_cold(read, Box::new(done)).expect("queued");
                receiver.recv().expect("answered").expect("readable").concat()
            }
        };
        next = last_batch_end(&chunk);
        bytes.extend(chunk);
    }
    bytes
}

#[test]
fn concurrent_appends_all_survive_a_clean_shutdown() {
    let dir = tempfile::tempdir().expect("a directory");
    let (wal, _) = open(dir.path());
    let written: Vec<Vec<u8>> = thread::scope(|scope| {
        let appenders: Vec<_> = (0..APPENDERS)
            .map(|partition| {
                let wal = &wal;
                scope.spawn(move || append_all(wal, partition))
            })
            .collect();
        appenders.into_iter().map(|appender| appender.join().expect("no panic")).collect()
    });
    wal.flush_and_close().expect("closed");
    let refused =
        wal.open_log(id(0), LogSettings::default(), Arc::new(DurableEndWaiter::default()));
    assert!(matches!(refused, Err(WalError::Closed)), "{refused:?}");
    drop(wal);

    let (wal, recovered) = open(dir.path());
    assert_eq!(recovered.torn_tail, None);
    let ends: Vec<i64> = recovered.partitions.iter().map(|p| p.log_end_offset.0).collect();
    assert_eq!(ends, vec![BATCHES as i64; APPENDERS as usize]);
    for (partition, written) in (0..).zip(&written) {
        let observer = Arc::new(DurableEndWaiter::default());
        let log = wal.open_log(id(partition), LogSettings::default(), observer).expect("opened");
        assert!(contents(&log) == *written, "partition {partition} reads back otherwise");
    }
    wal.flush_and_close().expect("closed");
}

#[test]
fn a_data_directory_stays_locked_until_its_wal_is_closed() {
    let dir = tempfile::tempdir().expect("a directory");
    let (wal, _) = open(dir.path());
    let fs: Arc<dyn FileSystem> = Arc::new(StdFileSystem);
    let second = Wal::open(config(dir.path()), Arc::clone(&fs), metrics()).map(|_| ());
    assert!(matches!(second, Err(DiskError::Locked { .. })), "{second:?}");
    wal.flush_and_close().expect("closed");
    let (wal, _) = Wal::open(config(dir.path()), fs, metrics()).expect("free again");
    wal.flush_and_close().expect("closed");
}

#[test]
fn reads_pass_jobs_that_block_their_threads() {
    let dir = tempfile::tempdir().unwrap();
    let fs: Arc<dyn FileSystem> = Arc::new(StdFileSystem);
    let mut node = Node::open(&fs, WalConfig { dir: dir.path().into(), ..small_config() }).unwrap();
    let (log, _) = node.log(0);
    node.append(&log, 1, 1000, 1);
    node.write().unwrap();
    node.spill().unwrap();
    let reader = node.steppers.reader;
    let threads = std::thread::spawn(move || reader.serve());
    let plan = || ColdRead::new(&log.inner, &log.inner.state(), Offset(0)..Offset(1), 4096, true);
    let mut releases = Vec::new();
    for _ in 0..5 {
        let (release, blocked) = std::sync::mpsc::sync_channel::<()>(1);
        releases.push(release);
        log.read_cold(plan(), Box::new(move |_| _ = blocked.recv())).unwrap();
        for _ in 0..100 {
            let (done, result) = std::sync::mpsc::sync_channel(1);
            let report = move |read: Result<_, _>| done.send(read.is_ok()).unwrap();
            log.read_cold(plan(), Box::new(report)).unwrap();
            assert_eq!(result.recv_timeout(std::time::Duration::from_secs(60)), Ok(true));
        }
    }
    drop(releases);
    node.wal.shared().close();
    threads.join().unwrap();
}
