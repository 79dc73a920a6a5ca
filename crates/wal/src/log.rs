//! One partition's log, as the broker sees it.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{Arc, MutexGuard, atomic::Ordering},
};

use bytes::Bytes;
use tidelog_journal::{chain::BLOCK_BYTES, error::DiskError};
use tidelog_types::{BatchHeader, Entry, FileBytes, LeaderEpoch, Offset, TopicIdPartition};

use crate::{
    compaction::ReplicaProgress,
    early,
    error::{ReadError, StorageError},
    partition::LogState,
    read::reader::ColdJob,
    shard::{LogInner, Queue, Queued, Shard, partition_dir},
    snapshot,
    write::{
        frame::{EARLY_RECORD_BYTES, FrameKind, frame_bytes},
        reservations::Reservation,
    },
};

/// What a read found.
#[derive(Debug)]
pub enum ReadOutcome {
    /// Whole batches, from memory.
    Entries(Vec<Entry>),
    /// The batches lie on disk: hand this to [`Log::read_cold`].
    Cold(ColdRead),
}

/// A read that needs the disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColdRead {
    pub(crate) from: Offset,
    pub(crate) upper: Offset,
    pub(crate) max_bytes: usize,
    pub(crate) at_least_one: bool,
}

/// Batches' headers, as [`Log::headers_from`] found them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeadersFound {
    /// In order of their offsets.
    pub headers: Vec<BatchHeader>,
    /// Where a batch begins below, compaction may have left a hole in front of it.
    pub holes_below: Offset,
    /// Batches that are damaged were passed over; all of them lie below.
    pub damaged_below: Option<Offset>,
}

/// What recovery kept of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveredPartition {
    /// The partition.
    pub id: TopicIdPartition,
    /// First offset still readable.
    pub log_start_offset: Offset,
    /// The offset that the next record gets; everything below is durable.
    pub log_end_offset: Offset,
    /// What was known to be on all in-sync replicas.
    pub high_watermark: Offset,
    /// The newest state that is not above the end.
    pub snapshot: Option<Snapshot>,
    /// Offsets whose bytes are not what was written.
    pub damaged: Vec<Range<Offset>>,
    /// Records may be missing without a trace: no reads, no appends.
    pub suspect: bool,
}

/// Answers a search in the log with the batches that may hold the record, in order. The caller
/// walks their records.
pub type SearchDone = Box<dyn ColdReply<Vec<Entry>>>;
/// Answers a cold read with whole batches.
pub type ReadDone = Box<dyn ColdReply<Vec<Bytes>>>;

/// Answers the same for whoever can send parts of files.
pub type SendDone = Box<dyn ColdReply<ToSend>>;

/// Whole batches on their way to a client.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct ToSend {
    /// Those that were read.
    pub pieces: Vec<Bytes>,
    /// Those behind them that the kernel may send from its page cache. Where the file is shortened
    /// meanwhile, because it is deleted, fewer come out of it.
    pub file: Option<FileBytes>,
}

/// Whoever waits for what the disk has.
pub trait ColdReply<T>: Send {
    /// Whether nobody waits any more, so that the disk need not be asked.
    fn is_abandoned(&self) -> bool {
        false
    }

    /// Called once, on the reader thread; not at all where nobody waited any more.
    fn done(self: Box<Self>, outcome: Result<T, ReadError>);
}

impl<T, F: FnOnce(Result<T, ReadError>) + Send> ColdReply<T> for F {
    fn done(self: Box<Self>, outcome: Result<T, ReadError>) {
        self(outcome);
    }
}

/// What of a log cannot be served because it is damaged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogDamage {
    /// Records may be missing without a trace: no reads, no appends.
    pub is_suspect: bool,
    /// Offsets of which reads are refused, in order.
    pub ranges: Vec<Range<Offset>>,
}

/// Told of what happens to a partition's log. Called on the log's own threads with none of its
/// locks held; must not wait.
pub trait LogObserver: Send + Sync {
    /// Everything below is on disk. Called after the sync that made it so.
    fn on_durable(&self, durable_end: Offset);
    /// The disk is full, and what was appended and is not on it has nowhere to go: nobody knows
    /// when it will be written, though it still may be.
    fn on_no_room(&self) {}
    /// The partition's high watermark, for the checkpoint. A partition that is truncated lowers
    /// it *before* it calls [`Log::truncate`] or
    /// [`Log::reset`].
    fn high_watermark(&self) -> Offset;
    /// The partition's producers and leader epochs as of the tag; `None` if there are none.
    fn snapshot(&self) -> Option<Snapshot>;
    /// Whether this replica leads. Only the leader applies retention by time; its followers delete
    /// below its log start offset, unless their disks are full.
    fn is_leader(&self) -> bool {
        true
    }
    /// The first offset that may not be compacted yet, for a reader may still be told that it does
    /// not count: the last stable offset.
    fn stable_offset(&self) -> Offset {
        self.high_watermark()
    }
    /// How far the partition's other replicas have copied the log. Tombstones wait for them.
    fn replica_progress(&self) -> ReplicaProgress {
        ReplicaProgress::ALONE
    }
    /// The last offsets of the batches that are remembered of producers. Compaction keeps these
    /// batches, be it without their records: a restart finds the producers there.
    fn producers_last_offsets(&self) -> BTreeSet<Offset> {
        BTreeSet::new()
    }
    /// The log start offset is this on disk, and everything below it is going.
    fn on_log_start(&self, log_start: Offset) {
        let _ = log_start;
    }
}

/// State that can be rebuilt from the log, kept so that it need not be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// The log end offset that the state includes.
    pub tag: Offset,
    /// The state, in the owner's own format.
    pub bytes: Bytes,
}

/// One partition's log. Clones share it.
#[derive(Debug, Clone)]
pub struct Log {
    pub(crate) inner: Arc<LogInner>,
    pub(crate) shard: Arc<Shard>,
}

impl Log {
    pub(crate) fn new(inner: Arc<LogInner>, shard: Arc<Shard>) -> Log {
        Log { inner, shard }
    }

    /// The partition.
    #[must_use]
    pub fn id(&self) -> TopicIdPartition {
        self.inner.id
    }

    /// The partition as people know it: `orders-3`. For lines that say what is wrong with it.
    #[must_use]
    pub fn name(&self) -> String {
        self.shard.config.names.partition(self.inner.id)
    }

    /// First offset still readable.
    #[must_use]
    pub fn log_start_offset(&self) -> Offset {
        self.inner.state().log_start
    }

    /// The offset that the next record gets, durable or not.
    #[must_use]
    pub fn log_end_offset(&self) -> Offset {
        self.inner.state().log_end
    }

    /// Everything below is on disk.
    #[must_use]
    pub fn durable_end_offset(&self) -> Offset {
        Offset(self.inner.durable_end.load(Ordering::Acquire))
    }

    /// No tombstone at or above this offset was removed. It rises before the tombstone goes, so
    /// read it after the batches that it is to cover.
    #[must_use]
    pub fn tombstones_removed_below(&self) -> Offset {
        self.inner.state().tombstones_removed_below
    }

    /// What is known to be damaged; `None` where all that it holds is served.
    #[must_use]
    pub fn damage(&self) -> Option<LogDamage> {
        let state = self.inner.state();
        let ranges: Vec<_> = state.damage_above_start().cloned().collect();
        (state.is_suspect || !ranges.is_empty())
            .then(|| LogDamage { is_suspect: state.is_suspect, ranges })
    }

    /// Enqueues placed batches: the first one's base offset is the log end offset. Takes its
    /// share of the reservation. [`LogObserver::on_durable`] tells when they are on disk.
    ///
    /// # Errors
    /// [`StorageError::Suspect`], [`StorageError::Closed`], [`StorageError::TooLarge`]; nothing
    /// was enqueued then.
    pub fn append(
        &self,
        leader_epoch: LeaderEpoch,
        entries: impl AsRef<[Entry]> + IntoIterator<Item = Entry>,
        reservation: &mut Reservation,
    ) -> Result<(), StorageError> {
        self.enqueue(entries, reservation, |facts, log_end| {
            assert!(facts.base_offset == log_end, "a batch starts at the log's end");
            leader_epoch
        })
    }

    /// The same for batches that a leader has placed: each keeps its offsets and its leader epoch.
    /// Offsets may be missing in front of any of them, where the leader's log was compacted.
    ///
    /// # Errors
    /// As [`Log::append`]; [`StorageError::OutOfOrder`] where a batch begins below the end of what
    /// comes before it.
    pub fn append_copies(
        &self,
        entries: Vec<Entry>,
        reservation: &mut Reservation,
    ) -> Result<(), StorageError> {
        let mut end = self.log_end_offset();
        for facts in entries.iter().map(Entry::facts) {
            if facts.base_offset < end || facts.last_offset_delta < 0 {
                return Err(StorageError::OutOfOrder { base: facts.base_offset, end });
            }
            end = facts.next_offset();
        }
        self.enqueue(entries, reservation, |facts, log_end| {
            assert!(facts.base_offset >= log_end, "one thread appends what a leader sent");
            facts.leader_epoch
        })
    }

    fn enqueue(
        &self,
        entries: impl AsRef<[Entry]> + IntoIterator<Item = Entry>,
        reservation: &mut Reservation,
        leader_epoch: impl Fn(&BatchHeader, Offset) -> LeaderEpoch,
    ) -> Result<(), StorageError> {
        let bytes_max = self.shard.config.file_bytes - BLOCK_BYTES;
        let too_large = |entry: &&Entry| frame_bytes(entry.len()) as u64 > bytes_max;
        if let Some(entry) = entries.as_ref().iter().find(too_large) {
            return Err(StorageError::TooLarge { bytes: entry.len() as u64 });
        }
        let mut state = self.inner.state();
        if state.is_suspect {
            return Err(StorageError::Suspect);
        }
        let entries = self.shard.staging.stage(&mut state, entries);
        let mut queue = self.open_queue()?;
        for (entry, staged) in entries {
            let facts = entry.facts();
            let leader_epoch = leader_epoch(&facts, state.log_end);
            let early = early::place(&self.shard, &self.inner, &mut state, &facts);
            let (kind, payload_bytes) = match early {
                Some(_) => (FrameKind::Early, EARLY_RECORD_BYTES),
                None => (FrameKind::Append, entry.len()),
            };
            let mut header = queue.header(kind, self.inner.id, leader_epoch);
            header.base_offset = facts.base_offset;
            header.last_offset = facts.last_offset();
            header.payload_bytes = payload_bytes as u32;
            header.previous_sequence = state.note_frame(header.sequence);
            state.append(entry.clone(), header.sequence);
            if let Some(place) = &early {
                place.file.note(place.position + entry.len() as u64, header.sequence);
                state.tail.set_early(header.sequence, place.clone());
            }
            reservation.take(entry.memory_bytes());
            let log = Arc::clone(&self.inner);
            queue.push(Queued { log, header, entry: Some(entry), early, staged });
        }
        drop(queue);
        drop(state);
        self.shard.bells.writer.ring();
        Ok(())
    }

    /// What the log is, for whoever gave it up and opens it again. The producers' state is the
    /// newest that is not above the end; batches behind it have to be read.
    ///
    /// # Errors
    /// As the file system fails.
    pub fn describe(&self) -> Result<RecoveredPartition, DiskError> {
        let (mut found, snapshots) = {
            let state = self.inner.state();
            let found = RecoveredPartition {
                id: self.inner.id,
                log_start_offset: state.log_start,
                log_end_offset: state.log_end,
                high_watermark: state.high_watermark.min(state.durable_end),
                snapshot: None,
                damaged: state.damaged.clone(),
                suspect: state.is_suspect,
            };
            (found, state.snapshots.clone())
        };
        let dir = partition_dir(&self.shard.config, self.inner.id);
        for name in snapshots.into_iter().rev() {
            // One that a truncation has taken meanwhile is not read.
            found.snapshot = snapshot::read(&*self.shard.fs, &dir, name)?;
            if found.snapshot.is_some() {
                break;
            }
        }
        Ok(found)
    }

    /// Takes back everything from the batch that holds `to`; returns that batch's base offset.
    /// Reads the disk when that batch is not in memory.
    ///
    /// # Errors
    /// [`StorageError::Suspect`], [`StorageError::Closed`], [`StorageError::Damaged`] when `to`
    /// lies in a damaged range, [`StorageError::Busy`] when the disk cannot be asked now.
    pub fn truncate(&self, leader_epoch: LeaderEpoch, to: Offset) -> Result<Offset, StorageError> {
        let boundary = self.batch_boundary(to)?;
        let state = self.inner.state();
        if boundary >= state.log_end {
            return Ok(state.log_end);
        }
        if boundary < state.log_start {
            // The batch reaches below the log start: nothing of the log is left.
            let start = state.log_start;
            drop(state);
            self.reset(leader_epoch, start)?;
            return Ok(start);
        }
        self.enqueue_cut(state, FrameKind::Truncate, leader_epoch, boundary, |state, sequence| {
            state.truncate(boundary, sequence)
        })?;
        Ok(boundary)
    }

    /// Takes everything back and goes on at `start`. Ends damage and suspicion.
    ///
    /// # Errors
    /// [`StorageError::Closed`].
    pub fn reset(&self, leader_epoch: LeaderEpoch, start: Offset) -> Result<(), StorageError> {
        let state = self.inner.state();
        self.enqueue_cut(state, FrameKind::Reset, leader_epoch, start, |state, sequence| {
            state.reset(start, sequence)
        })
    }

    /// Raises the log start offset, at most to the durable end; `done` is called when that is
    /// durable (KIP-107). Segments wholly below it are unlinked afterwards.
    pub fn advance_log_start(&self, to: Offset, done: Box<dyn FnOnce() + Send>) {
        let log_start = {
            let mut state = self.inner.state();
            state.log_start = to.min(state.durable_end).max(state.log_start);
            state.log_start
        };
        self.shard.wait_for_log_start(&self.inner, log_start, done);
        self.shard.want_spill_of(&self.inner);
        self.shard.is_client_waiting.store(true, Ordering::Release); // heeded once that is seen
    }

    /// Whole batches from the one that holds `from`, ending at or below `upper`, of at most
    /// `max_bytes` in all, but one however large if `at_least_one`.
    ///
    /// # Errors
    /// As [`ReadError`] says.
    pub fn read(
        &self,
        from: Offset,
        upper: Offset,
        max_bytes: usize,
        at_least_one: bool,
    ) -> Result<ReadOutcome, ReadError> {
        if self.inner.is_removed() {
            return Err(ReadError::Closed);
        }
        let state = self.inner.state();
        let upper = match readable(&state, from, upper) {
            // The disk is asked again: the fault may have been in the way to it.
            Err(ReadError::Damaged { range }) if range.end <= state.spilled_end && from < upper => {
                let upper = upper.min(state.spilled_end);
                return Ok(ReadOutcome::Cold(ColdRead { from, upper, max_bytes, at_least_one }));
            }
            readable => readable?,
        };
        if from >= upper {
            return Ok(ReadOutcome::Entries(Vec::new()));
        }
        let metrics = &self.shard.metrics;
        let Some(entries) = state.tail.from(from, state.spilled_end) else {
            metrics.tail_misses.inc();
            let upper = upper.min(state.spilled_end);
            return Ok(ReadOutcome::Cold(ColdRead { from, upper, max_bytes, at_least_one }));
        };
        metrics.tail_hits.inc();
        let mut read = Vec::new();
        let mut bytes = 0;
        for entry in entries.take_while(|entry| entry.last < upper) {
            bytes += entry.entry.len();
            if bytes > max_bytes && !(read.is_empty() && at_least_one) {
                break;
            }
            read.push(entry.entry.clone());
        }
        Ok(ReadOutcome::Entries(read))
    }

    /// Has the reader thread do what [`Log::read`] could not do from memory.
    ///
    /// # Errors
    /// [`ReadError::Busy`] when too many wait; `done` is then not called.
    pub fn read_cold(&self, read: ColdRead, done: ReadDone) -> Result<(), ReadError> {
        let job = ColdJob::Read { log: Arc::clone(&self.inner), read, done };
        self.shard.queue_cold(job).map_err(|_| ReadError::Busy)
    }

    /// The same where the batches are only sent on: most of them may stay in their file. Only for
    /// what is below the high watermark, which no truncation takes back.
    ///
    /// # Errors
    /// As [`Log::read_cold`].
    pub fn send_cold(&self, read: ColdRead, done: SendDone) -> Result<(), ReadError> {
        let job = ColdJob::Send { log: Arc::clone(&self.inner), read, done };
        self.shard.queue_cold(job).map_err(|_| ReadError::Busy)
    }

    /// Finds the batches that end behind `from`, below `upper`, and may hold the first record of
    /// this time or later. Some headers do not tell how late their records are: where none of those
    /// found has the record, the search is to go on behind the last. None where there is no such
    /// record.
    pub fn find_by_timestamp(
        &self,
        timestamp_ms: i64,
        from: Offset,
        upper: Offset,
        done: SearchDone,
    ) {
        let log = Arc::clone(&self.inner);
        self.search(ColdJob::FindByTimestamp { log, timestamp_ms, from, upper, done });
    }

    /// Finds the batches that end behind `from`, below `upper`, and may hold the latest record, the
    /// first of equals.
    pub fn find_max_timestamp(&self, from: Offset, upper: Offset, done: SearchDone) {
        let log = Arc::clone(&self.inner);
        self.search(ColdJob::FindMaxTimestamp { log, from, upper, done });
    }

    /// Headers of all batches from the one that holds `from`, where the newest snapshot ends. Reads
    /// the disk: start-up only. The more it had to read, the sooner the next snapshot is made.
    ///
    /// # Errors
    /// As [`ReadError`] says, damage excepted.
    pub fn headers_from(&self, from: Offset) -> Result<HeadersFound, ReadError> {
        let (tail_start, tail, holes_below): (Offset, Vec<BatchHeader>, Offset) = {
            let state = self.inner.state();
            let from_tail = state.tail.iter().filter(|entry| entry.last >= from);
            let headers = from_tail.map(|entry| entry.entry.facts()).collect();
            (state.tail.start().unwrap_or(state.log_end), headers, state.holes_below)
        };
        let (mut headers, mut damaged_below) = (Vec::new(), None);
        if from < tail_start
            && let Some(reader) = self.inner.reader()
        {
            for header in reader.headers_from(from) {
                let header = match header {
                    Err(ReadError::Damaged { range }) => {
                        damaged_below = Some(range.end);
                        continue;
                    }
                    header => header?,
                };
                if header.base_offset >= tail_start {
                    break;
                }
                headers.push(header);
            }
        }
        let bytes: u64 = headers.iter().map(|header| header.batch_bytes() as u64).sum();
        self.inner.state().bytes_since_snapshot += bytes;
        headers.extend(tail);
        Ok(HeadersFound { headers, holes_below, damaged_below })
    }

    /// Bytes of all batches still readable. In the first moments after a start less: the segments
    /// are looked at afterwards.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.inner.segment_bytes.load(Ordering::Acquire) + self.inner.state().tail.unspilled_bytes()
    }

    /// Queues the frame of a truncation or reset and makes the change, which returns the bytes that
    /// left memory, under the same locks.
    fn enqueue_cut(
        &self,
        mut state: MutexGuard<'_, LogState>,
        kind: FrameKind,
        leader_epoch: LeaderEpoch,
        to: Offset,
        change: impl FnOnce(&mut LogState, u64) -> u64,
    ) -> Result<(), StorageError> {
        let mut queue = self.open_queue()?;
        let mut header = queue.header(kind, self.inner.id, leader_epoch);
        (header.base_offset, header.last_offset) = (to, to);
        header.previous_sequence = state.note_frame(header.sequence);
        let bytes = change(&mut state, header.sequence);
        let log = Arc::clone(&self.inner);
        queue.push(Queued { log, header, entry: None, early: None, staged: None });
        drop(queue);
        self.inner.publish(state.durable_end);
        drop(state);
        self.shard.budget.release(0, bytes);
        self.shard.bells.writer.ring();
        Ok(())
    }

    fn open_queue(&self) -> Result<MutexGuard<'_, Queue>, StorageError> {
        let queue = self.shard.queue();
        match queue.is_closing || self.inner.is_removed() {
            true => Err(StorageError::Closed),
            false => Ok(queue),
        }
    }

    /// Base offset of the batch that holds `to`; in a hole, the offset behind the batch before it.
    fn batch_boundary(&self, to: Offset) -> Result<Offset, StorageError> {
        {
            let state = self.inner.state();
            if state.is_suspect {
                return Err(StorageError::Suspect);
            }
            if to >= state.log_end {
                return Ok(state.log_end);
            }
            if state.damage_at(to).is_some() {
                return Err(StorageError::Damaged);
            }
            if let Some(boundary) = state.boundary_in_memory(to) {
                return Ok(boundary);
            }
            if to < state.log_start {
                return Ok(to);
            }
        }
        let reader = self.inner.reader().ok_or(StorageError::Damaged)?;
        reader.batch_boundary(to).map_err(|error| match error {
            ReadError::TooManyOpenFiles | ReadError::Busy => StorageError::Busy,
            ReadError::Closed => StorageError::Closed,
            ReadError::Suspect => StorageError::Suspect,
            ReadError::Damaged { .. }
            | ReadError::OffsetOutOfRange { .. }
            | ReadError::Io { .. } => StorageError::Damaged,
        })
    }

    fn search(&self, job: ColdJob) {
        if let Err(job) = self.shard.queue_cold(job) {
            job.refuse(ReadError::Busy);
        }
    }
}

/// Checks that `from` can be read, and how far from there.
fn readable(state: &LogState, from: Offset, upper: Offset) -> Result<Offset, ReadError> {
    if state.is_suspect {
        return Err(ReadError::Suspect);
    }
    if from < state.log_start || from > state.log_end {
        return Err(ReadError::OffsetOutOfRange {
            offset: from,
            log_start_offset: state.log_start,
            log_end_offset: state.log_end,
        });
    }
    if let Some(range) = state.damage_at(from) {
        return Err(ReadError::Damaged { range });
    }
    Ok(upper.min(state.log_end).min(state.damage_above(from).unwrap_or(state.log_end)))
}
