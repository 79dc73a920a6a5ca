//! The broker's part in a scenario: it appends, truncates, reads and repairs, and records in a
//! [`History`] what it was promised.
//!
//! The locks here are not the scheduler's, so no call into the WAL is made while one is held.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    task::{Poll, Wake, Waker},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_journal::{checksum::crc32c, error::DiskError};
use tidelog_types::{BATCH_HEADER_LEN, Entry, Offset};

use super::{
    history::{History, split_batches},
    scheduler::{now, random_below, sleep_steps},
};
use crate::{
    BatchRewriter, DecompressedBatch, DecompressedRecord, Log, LogObserver, LogSettings, ReadError,
    ReadOutcome, RepairError, RepairStep, Reservation, ReserveTicket, SendableBatches, Snapshot,
    StorageError, Wal, WalError,
    tests::support::{EPOCH, id, with_records},
};

/// The time on the scheduler's clock after which a wait fails.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// The number of distinct record keys.
const KEYS: u64 = 3;

/// Waits until `poll` returns a value. Polling wakes none of the WAL's threads.
pub(super) fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = now() + WAIT_MAX;
    let mut steps = 4;
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(now() < deadline, "no progress: waited in vain for {what}");
        sleep_steps(steps);
        steps += steps / 2;
    }
}

/// Lets a random number of steps pass, mostly few.
pub(super) fn random_delay() {
    sleep_steps(random_below(2 << random_below(12)));
}

/// The result of a callback.
struct Reply<T>(Arc<Mutex<Option<T>>>);

impl<T: Send + 'static> Reply<T> {
    fn new() -> Reply<T> {
        Reply(Arc::default())
    }

    fn sender(&self) -> Box<impl FnOnce(T) + Send + use<T>> {
        let slot = Arc::clone(&self.0);
        Box::new(move |value| *lock(&slot) = Some(value))
    }

    fn take(&self) -> Option<T> {
        lock(&self.0).take()
    }
}

impl Wake for Reply<()> {
    fn wake(self: Arc<Self>) {
        self.sender()(());
    }
}

/// An observer whose high watermark follows the durable end offset.
#[derive(Debug, Default)]
struct Replica {
    high_watermark: Mutex<Offset>,
}

impl LogObserver for Replica {
    fn on_durable(&self, durable_end: Offset) {
        *lock(&self.high_watermark) = durable_end;
    }

    fn high_watermark(&self) -> Offset {
        *lock(&self.high_watermark)
    }

    fn snapshot(&self) -> Option<Snapshot> {
        None
    }
}

/// A client of one log. Only one thread at a time may append to it or truncate it.
#[derive(Clone)]
pub(super) struct Client {
    wal: Wal,
    pub(super) log: Log,
    replica: Arc<Replica>,
    history: Arc<Mutex<History>>,
}

impl Client {
    /// Opens the log of a partition, as soon as the removal of its previous log is complete.
    pub(super) fn open(
        wal: &Wal,
        partition: i32,
        settings: LogSettings,
        history: Arc<Mutex<History>>,
    ) -> Client {
        let replica = Arc::new(Replica::default());
        let log = wait_for("a removal", || {
            match wal.open_log(id(partition), settings, Arc::clone(&replica) as _) {
                Err(WalError::Removing { .. }) => None,
                opened => Some(opened.expect("the WAL is open")),
            }
        });
        assert_eq!(log.log_end_offset(), Offset::ZERO, "a new log has records");
        let client = Client { wal: wal.clone(), log, replica, history };
        client.history().is_compacted |= settings.compaction.is_some();
        if settings.retention_ms >= 0 {
            client.history().deletable_below = Offset(i64::MAX);
        }
        client
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        lock(&self.history)
    }

    /// Appends this number of batches, and waits until they are durable.
    pub(super) fn produce(&self, batches: u64) {
        for _ in 0..batches {
            self.append().expect("the log accepts appends");
        }
        self.wait_until_durable();
    }

    /// Appends one batch of a random size.
    pub(super) fn append(&self) -> Result<(), StorageError> {
        let mut payload = vec![self.history().next_tag(); 200 << random_below(4)];
        payload[0] = random_below(KEYS) as u8;
        let batch = with_records(self.log.log_end_offset(), 1, payload);
        let mut reservation = self.reserve(batch.memory_bytes())?;
        self.history().on_append(batch.clone());
        self.log.append(EPOCH, [batch], &mut reservation)
    }

    fn reserve(&self, bytes: u64) -> Result<Reservation, StorageError> {
        let wakeup = Arc::new(Reply::new());
        let waker = Waker::from(Arc::clone(&wakeup));
        let mut ticket = ReserveTicket::default();
        loop {
            match self.wal.poll_reserve(&mut ticket, bytes, &waker) {
                Poll::Ready(reserved) => return reserved,
                Poll::Pending => wait_for("memory", || wakeup.take()),
            }
        }
    }

    /// Waits until all appended batches are durable, and the observer has been notified.
    pub(super) fn wait_until_durable(&self) {
        let end = self.log.log_end_offset();
        wait_for("a sync", || {
            let is_durable = self.log.durable_end_offset() >= end;
            (is_durable && self.replica.high_watermark() >= end).then_some(())
        });
        self.history().acknowledged.end = end;
    }

    pub(super) fn truncate(&self, to: Offset) -> Result<(), StorageError> {
        self.remove_batches(to, || self.log.truncate(EPOCH, to).map(|end| assert_eq!(end, to)))
    }

    pub(super) fn reset(&self, start: Offset) -> Result<(), StorageError> {
        self.remove_batches(Offset::ZERO, || self.log.reset(EPOCH, start))
    }

    pub(super) fn remove(&self) {
        self.remove_batches(Offset::ZERO, || self.wal.remove_log(self.log.id()))
            .expect("it exists");
    }

    fn remove_batches<E>(
        &self,
        from: Offset,
        remove: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        self.history().begin_truncation(from);
        self.replica.on_durable(self.replica.high_watermark().min(from));
        remove()?;
        let mut history = self.history();
        history.completed_version = history.version;
        Ok(())
    }

    /// Waits until the WAL has forgotten the removed log.
    pub(super) fn wait_until_removed(&self) {
        let is_known = || self.wal.shared().logs.lock().contains_key(&self.log.id());
        wait_for("a removal", || (!is_known()).then_some(()));
        self.history().is_removed = true;
    }

    /// Deletes the records below `to`, which are durable, and waits for the checkpoint.
    pub(super) fn trim(&self, to: Offset) {
        let version = {
            let mut history = self.history();
            history.deletable_below = history.deletable_below.max(to);
            history.version
        };
        let reply = Reply::new();
        let send = reply.sender();
        self.log.advance_log_start(to, Box::new(|| send(())));
        wait_for("a trim", || reply.take());
        let mut history = self.history();
        // A removal completes the trim too, and promises nothing.
        if version == 0 && history.version == 0 {
            history.deleted_below = history.deleted_below.max(to);
        }
    }

    /// Reads from a random offset, and checks the result.
    pub(super) fn read(&self) {
        let (start, end) = (self.log.log_start_offset(), self.log.log_end_offset());
        let from = start.plus(random_below((end.0 - start.0).max(0) as u64) as i64);
        let oldest_version = self.history().completed_version;
        let outcome = self.log.read(from, end, 4096, true);
        let mut newest_version = self.history().version;
        let batches = match outcome {
            Ok(ReadOutcome::Entries(batches)) => Ok(batches),
            Ok(ReadOutcome::Cold(read)) => {
                random_delay();
                let reply = Reply::new();
                // Only `send_cold` promises the batches that the log had when the read was planned.
                let is_sent = random_below(2) == 0;
                let queued = if is_sent {
                    let send = reply.sender();
                    let done = |sent: Result<SendableBatches, _>| send(sent.map(|it| it.chunks));
                    self.log.send_cold(read.without_sendfile(), Box::new(done))
                } else {
                    self.log.read_cold(read, reply.sender())
                };
                let chunks = queued.and_then(|()| wait_for("a read", || reply.take()));
                if !is_sent {
                    newest_version = self.history().version;
                }
                chunks.map(|chunks| chunks.into_iter().flat_map(split_batches).collect())
            }
            Err(error) => Err(error),
        };
        match batches {
            Ok(batches) => {
                self.history().check_read(from, &batches, oldest_version..newest_version + 1);
            }
            Err(ReadError::OffsetOutOfRange { .. } | ReadError::Busy | ReadError::Closed) => {}
            Err(error) => panic!("a read of offset {from} failed: {error}"),
        }
    }

    /// Rewrites the first segment as a repair does, unless the log is busy.
    pub(super) fn repair(&self) {
        match self.try_repair() {
            Ok(()) | Err(RepairError::Busy | RepairError::Read(ReadError::Closed)) => {}
            Err(RepairError::Disk(DiskError::DiskFull { .. })) => {}
            Err(error) => panic!("a repair failed: {error}"),
        }
    }

    fn try_repair(&self) -> Result<(), RepairError> {
        let begun = Reply::new();
        self.log.begin_repair(Offset::ZERO, self.log.truncation_count(), begun.sender());
        let mut repair = wait_for("the start of a repair", || begun.take())?;
        loop {
            match repair.copy() {
                Ok(RepairStep::Copied) => {}
                Ok(RepairStep::Complete) => break,
                Ok(RepairStep::Missing(range)) => panic!("an intact segment lacks {range:?}"),
                Err(error) => return repair.abandon().and(Err(error)),
            }
        }
        let swapped = Reply::new();
        repair.finish(swapped.sender());
        wait_for("the end of a repair", || swapped.take())
    }
}

/// The [`BatchRewriter`] for batches of one record.
pub(super) struct OneRecordBatches;

impl BatchRewriter for OneRecordBatches {
    fn decompress(&self, batch: &Entry, decompressed: &mut DecompressedBatch) -> bool {
        decompressed.bytes = batch.records.clone();
        decompressed.records = vec![DecompressedRecord {
            offset_delta: 0,
            bytes: (0, batch.records.len() as u32),
            key: Some((0, 1)),
            has_value: true,
            timestamp_ms: 0,
        }];
        true
    }

    fn rewrite(&self, _: &Entry, _: &DecompressedBatch, _: &[bool], _: Option<i64>) -> Entry {
        unreachable!("a batch of one record with a value is kept or emptied as a whole")
    }

    fn empty(&self, batch: &Entry) -> Entry {
        let mut header = batch.batch_header();
        header.records_count = 0;
        header.length = (BATCH_HEADER_LEN - 12) as i32;
        header.crc = crc32c(&[&header.encode()[21..]]);
        Entry { header: header.encode(), records: Default::default() }
    }
}
