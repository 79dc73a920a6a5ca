//! The scenarios: what the clients do while the WAL's threads run.

use std::{sync::Arc, time::Duration};

use tidelog_journal::error::DiskError;
use tidelog_types::Offset;

use super::{
    clients::{Client, OneRecordBatches, random_delay, wait_for},
    machine::{Machine, spawn},
    scheduler::{allow_idle_timeouts, random_below},
};
use crate::{
    CleanerConfig, CompactionConfig, CompactionTime, LogSettings, Scrubber, StorageError,
    shared::disk_space::DiskUser, sync::JoinHandle,
};

/// The time of retention and compaction, long after every record's timestamp.
const NOW_MS: i64 = 1 << 50;

const ALWAYS: CompactionConfig = CompactionConfig {
    min_dirty_ratio: 0.0,
    min_lag_ms: 0,
    max_lag_ms: i64::MAX,
    delete_retention_ms: 0,
};

/// Appends and syncs race with truncations, resets, reads and a close.
pub(super) fn truncation(machine: &Machine) {
    let follower = machine.open_log(0, LogSettings::default());
    let neighbour = machine.open_log(1, LogSettings::default());
    follower.produce(6);
    let mut threads = vec![spawn_reader(&follower), spawn_reader(&follower), spawn_scrub(machine)];
    threads.push(spawn(move || {
        // Before each truncation, some batches may be queued, in flight or being spilled.
        let result = (0..3).try_for_each(|_| truncate_and_append(&follower));
        assert!(matches!(result, Ok(()) | Err(StorageError::Closed)), "{result:?}");
    }));
    threads.push(spawn(move || {
        for _ in 0..4 {
            match neighbour.append() {
                Ok(()) => neighbour.wait_until_durable(),
                Err(error) => return assert_eq!(error, StorageError::Closed),
            }
        }
    }));
    if random_below(3) == 0 {
        random_delay();
        machine.wal.flush_and_close().expect("the disk has room");
    }
    threads.into_iter().for_each(JoinHandle::join);
}

fn truncate_and_append(client: &Client) -> Result<(), StorageError> {
    let (start, end) = (client.log.log_start_offset(), client.log.log_end_offset());
    let to = start.plus(random_below((end.0 - start.0) as u64) as i64);
    if random_below(4) == 0 {
        client.reset(to.plus(random_below(4) as i64))?;
    } else {
        client.truncate(to)?;
    }
    for _ in 0..=random_below(5) {
        client.append()?;
    }
    if random_below(2) == 0 {
        client.wait_until_durable();
    }
    random_delay();
    Ok(())
}

/// A log's removal and its creation under the same id race with the spill, the cleaner, a repair
/// and reads.
pub(super) fn removal(machine: &Machine) {
    let settings = LogSettings { compaction: Some(ALWAYS), ..LogSettings::default() };
    let old = machine.open_log(0, settings);
    old.produce(8);
    old.trim(Offset::ZERO); // spills the log

    let repairer = old.clone();
    let wal = machine.wal.clone();
    let threads = [
        spawn(move || wal.run_erasure()),
        spawn_compaction(machine),
        spawn(move || repairer.repair()),
        spawn_reader(&old),
        spawn_scrub(machine),
    ];
    for _ in 0..random_below(3) {
        random_delay();
        old.append().expect("the log is open");
    }
    random_delay();
    old.remove();
    if random_below(2) == 0 {
        machine.open_log(0, settings).produce(4);
        threads.into_iter().for_each(JoinHandle::join);
    } else {
        old.wait_until_removed();
        threads.into_iter().for_each(JoinHandle::join);
        let files = machine.files_of(0);
        assert!(files.is_empty(), "a removed log has left {files:?}");
    }
    machine.wait_until_tidy();
}

/// Trims that wait for their checkpoints race with retention, the spill, the cleaner, reads and a
/// removal.
pub(super) fn trim(machine: &Machine) {
    let retention_ms = if random_below(2) == 0 { 1 } else { -1 };
    let compaction = (random_below(2) == 0).then_some(ALWAYS);
    let client =
        machine.open_log(0, LogSettings { retention_ms, compaction, ..LogSettings::default() });
    client.produce(6);
    let mut threads = vec![spawn_reader(&client), spawn_scrub(machine), spawn_compaction(machine)];
    for _ in 0..2 {
        let (admin, wal) = (client.clone(), machine.wal.clone());
        threads.push(spawn(move || admin.trim(Offset(random_below(7) as i64))));
        threads.push(spawn(move || wal.run_retention(NOW_MS)));
    }
    client.produce(1 + random_below(4));
    let removes = random_below(3) == 0;
    if removes {
        random_delay();
        client.remove();
        client.wait_until_removed();
    }
    threads.into_iter().for_each(JoinHandle::join);
    let files = machine.files_of(0);
    assert!(!removes || files.is_empty(), "a removed log has left {files:?}");
    machine.wait_until_tidy();
}

/// The disk fills up and gets room again, while the writer, the preallocator, the remover and the
/// cleaner work, or while the WAL closes.
pub(super) fn full_disk(machine: &Machine) {
    let compaction = (random_below(2) == 0).then_some(ALWAYS);
    let producer = machine.open_log(0, LogSettings { compaction, ..LogSettings::default() });
    let removed = machine.open_log(1, LogSettings::default());
    removed.produce(4);
    // No thread is notified when the disk has room again.
    allow_idle_timeouts();
    let disk = machine.disk.clone();
    let file_bytes = |path| disk.contents(path).expect("it was listed").len() as u64;
    let used_bytes: u64 = disk.files().iter().map(file_bytes).sum();
    disk.set_capacity(used_bytes + random_below(8192));
    let remover = removed.clone();
    let threads =
        [spawn(move || remover.remove()), spawn_reader(&producer), spawn_compaction(machine)];
    for _ in 0..12 {
        match producer.append() {
            Ok(()) => random_delay(),
            Err(StorageError::DiskFull { .. }) => break,
            Err(error) => panic!("an append failed: {error}"),
        }
    }
    random_delay();
    if random_below(3) == 0 {
        let room = spawn(move || disk.set_capacity(u64::MAX));
        random_delay();
        let closed = machine.wal.flush_and_close();
        assert!(matches!(closed, Ok(()) | Err(DiskError::DiskFull { .. })), "{closed:?}");
        return threads.into_iter().chain([room]).for_each(JoinHandle::join);
    }
    disk.set_capacity(u64::MAX);
    // A thread that found the disk full just before may still report that.
    wait_for("an accepted append", || producer.append().ok());
    producer.wait_until_durable();
    threads.into_iter().for_each(JoinHandle::join);
    removed.wait_until_removed();
    let files = machine.files_of(1);
    assert!(files.is_empty(), "a removed log has left {files:?}");
    wait_for("the end of the full disk", || machine.wal.append_error().is_none().then_some(()));
    machine.wait_until_tidy();
}

/// A close races with a thread that reports a full disk, and then its end.
pub(super) fn close_during_full_disk_report(machine: &Machine) {
    let disk_space = Arc::clone(&machine.wal.shared().disk_space);
    let reporter = spawn(move || {
        for needed in [Some(1), None].repeat(50) {
            disk_space.set_full(DiskUser::Writer, needed);
        }
    });
    random_delay();
    machine.wal.flush_and_close().expect("the disk has room");
    reporter.join();
    assert_eq!(machine.wal.append_error(), Some(StorageError::Closed));
}

fn spawn_reader(client: &Client) -> JoinHandle {
    let reader = client.clone();
    spawn(move || {
        for _ in 0..4 {
            reader.read();
            random_delay();
        }
    })
}

fn spawn_compaction(machine: &Machine) -> JoinHandle {
    let wal = machine.wal.clone();
    wal.start_cleaner(Arc::new(OneRecordBatches), CleanerConfig::default()).expect("it starts");
    spawn(move || wal.run_compaction(CompactionTime::at(NOW_MS)))
}

/// The scrub must not take a segment that is being changed for a damaged one.
fn spawn_scrub(machine: &Machine) -> JoinHandle {
    let mut scrubber = Scrubber::open(&machine.wal, Duration::ZERO);
    spawn(move || {
        for second in 1..8 {
            scrubber.step(Duration::from_secs(1), Duration::from_secs(second));
        }
    })
}
