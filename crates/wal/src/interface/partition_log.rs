//! `Log`, the broker's handle for appending to, reading and truncating one partition's log.

use std::{
    ops::Range,
    sync::{Arc, MutexGuard, atomic::Ordering},
};

use tidelog_journal::{chain::BLOCK_BYTES, error::DiskError};
use tidelog_types::{
    BatchHeader, Entry, LeaderEpoch, Offset, TopicIdPartition, transaction_messages::AbortFile,
};

use crate::{
    common::{
        config::WalConfig,
        error::{ReadError, StorageError},
        paths::{checkpoint_dir, partition_dir},
    },
    decisions::{
        compaction::segment_selection::uncompacted_bytes, log_state::LogState,
        retention::excess_bytes,
    },
    formats::{
        combined_snapshots,
        frame::{EARLY_RECORD_BYTES, FrameKind, frame_bytes},
        producer_snapshot,
    },
    interface::{early_assignment, recovery::report::RecoveredPartition, wal_shared::WalShared},
    shared::{
        cold_read::{ColdRead, LogSearch, ReadDone, SearchDone, SearchTarget, SendDone},
        log::LogInner,
        memory_reservations::Reservation,
        read_jobs::ColdJob,
        requests::SpillRequests,
        write_queue::{QueuedFrame, QueuedFrames},
    },
};

/// The result of [`Log::read`].
#[derive(Debug)]
pub enum ReadOutcome {
    /// Whole batches from the tail cache.
    Entries(Vec<Entry>),
    /// The batches are only on disk; pass this to [`Log::read_cold`].
    Cold(ColdRead),
}

/// The parts of a log that cannot be served because of damage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogDamage {
    /// Whether records may be missing at unknown offsets. A suspect log rejects reads and appends.
    pub is_suspect: bool,
    /// The offset ranges for which reads fail, in order.
    pub ranges: Vec<Range<Offset>>,
}

/// The parts of a log's segments whose space could be freed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reclaimable {
    /// The size of the whole segments that a limit would delete.
    pub above_limit_bytes: u64,
    /// The size of the segments that compaction has not read.
    pub uncompacted_bytes: u64,
    /// The size of the segments with records above the high watermark, which no trim frees.
    pub uncommitted_bytes: u64,
}

/// One partition's log. Clones share it.
#[derive(Debug, Clone)]
pub struct Log {
    pub(crate) inner: Arc<LogInner>,
    pub(crate) shared: Arc<WalShared>,
}

impl Log {
    pub(crate) fn new(inner: Arc<LogInner>, shared: Arc<WalShared>) -> Log {
        Log { inner, shared }
    }

    /// Returns the partition's id.
    #[must_use]
    pub fn id(&self) -> TopicIdPartition {
        self.inner.id
    }

    /// Returns the partition's name, such as `orders-3`, for use in log messages.
    #[must_use]
    pub fn name(&self) -> String {
        self.shared.config.names.partition(self.inner.id)
    }

    /// Loads the log's lock into the processor's cache, for a caller that is about to use the log.
    #[inline]
    pub fn prefetch(&self) {
        self.inner.prefetch();
    }

    /// Returns the first offset that can still be read.
    #[must_use]
    pub fn log_start_offset(&self) -> Offset {
        self.inner.state().log_start
    }

    /// Returns the offset of the next record to be appended, counting appends that are not yet
    /// durable.
    #[must_use]
    pub fn log_end_offset(&self) -> Offset {
        self.inner.state().log_end
    }

    /// Returns the offset below which all records are synced to disk.
    #[must_use]
    pub fn durable_end_offset(&self) -> Offset {
        Offset(self.inner.durable_end.load(Ordering::Acquire))
    }

    /// Returns the offset at and above which no tombstone or commit marker has been removed. It
    /// advances before the removal, so read it after reading the batches that it should cover.
    #[must_use]
    pub fn tombstones_removed_below(&self) -> Offset {
        self.inner.state().tombstones_removed_below
    }

    /// Returns the offset below which compaction may have removed batches.
    #[must_use]
    pub fn holes_below(&self) -> Offset {
        self.inner.state().holes_below
    }

    /// Requests a producer snapshot, which the spill thread takes later.
    pub fn request_snapshot(&self) {
        self.inner.state().is_snapshot_wanted = true;
        self.shared.spill.request_spill_of(&self.inner);
    }

    /// Repeats the request for a snapshot that the observer could not supply, if there is one.
    pub fn retry_snapshot(&self) {
        let is_wanted = self.inner.state().wants_snapshot();
        if is_wanted {
            self.shared.spill.request_spill_of(&self.inner);
        }
    }

    /// Returns whether recovery would find a producer snapshot from after the log's last reset.
    #[must_use]
    pub fn has_durable_snapshot(&self) -> bool {
        let state = self.inner.state();
        state.snapshots.last().is_some_and(|name| state.entry.snapshots.contains(name))
    }

    /// Returns how often the log was truncated or reset since it was opened.
    #[must_use]
    pub fn truncation_count(&self) -> u64 {
        self.inner.state().truncation_count
    }

    /// Returns the log's known damage, or `None` if all of the log can be served.
    #[must_use]
    pub fn damage(&self) -> Option<LogDamage> {
        let state = self.inner.state();
        let ranges: Vec<_> = state.damage_above_start().cloned().collect();
        (state.is_suspect || !ranges.is_empty())
            .then(|| LogDamage { is_suspect: state.is_suspect, ranges })
    }

    /// Queues batches for the WAL writer. Their offsets must already be assigned, starting at the
    /// log end offset. Their size is deducted from `reservation`. `LogObserver::on_durable`
    /// reports when they are synced.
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
        self.enqueue(entries, reservation, |batch_header, log_end| {
            assert!(
                batch_header.base_offset == log_end,
                "an appended batch starts at offset {}, not at log end offset {log_end}",
                batch_header.base_offset
            );
            leader_epoch
        })
    }

    /// Queues batches fetched from the leader, keeping their offsets and leader epochs. There may
    /// be an offset gap before any batch if the leader's log was compacted.
    ///
    /// # Errors
    /// As [`Log::append`]; [`StorageError::OutOfOrder`] if a batch starts below the end of the
    /// previous one or of the log.
    pub fn append_as_follower(
        &self,
        entries: Vec<Entry>,
        reservation: &mut Reservation,
    ) -> Result<(), StorageError> {
        let mut end = self.log_end_offset();
        for batch_header in entries.iter().map(Entry::batch_header) {
            if batch_header.base_offset < end || batch_header.last_offset_delta < 0 {
                return Err(StorageError::OutOfOrder { base: batch_header.base_offset, end });
            }
            end = batch_header.next_offset();
        }
        self.enqueue(entries, reservation, |batch_header, log_end| {
            assert!(
                batch_header.base_offset >= log_end,
                "a replicated batch starts at offset {}, below log end offset {log_end}",
                batch_header.base_offset
            );
            batch_header.leader_epoch
        })
    }

    fn enqueue(
        &self,
        entries: impl AsRef<[Entry]> + IntoIterator<Item = Entry>,
        reservation: &mut Reservation,
        leader_epoch: impl Fn(&BatchHeader, Offset) -> LeaderEpoch,
    ) -> Result<(), StorageError> {
        let bytes_max = WalConfig::FILE_BYTES_MAX - BLOCK_BYTES;
        let too_large = |entry: &&Entry| frame_bytes(entry.len()) as u64 > bytes_max;
        if let Some(entry) = entries.as_ref().iter().find(too_large) {
            return Err(StorageError::TooLarge { bytes: entry.len() as u64 });
        }
        let mut state = self.inner.state();
        if state.is_suspect {
            return Err(StorageError::Suspect);
        }
        let entries = self.shared.staging.stage(&mut state, entries);
        let mut queue = self.open_queue()?;
        for (entry, staged) in entries {
            let batch_header = entry.batch_header();
            let leader_epoch = leader_epoch(&batch_header, state.log_end);
            let early = early_assignment::assign_location(
                &self.shared,
                &self.inner,
                &mut state,
                &batch_header,
            );
            let (kind, payload_bytes) = match early {
                Some(_) => (FrameKind::Early, EARLY_RECORD_BYTES),
                None => (FrameKind::Append, entry.len()),
            };
            let mut header = queue.next_header(kind, self.inner.id, leader_epoch);
            header.base_offset = batch_header.base_offset;
            header.last_offset = batch_header.last_offset();
            header.payload_bytes = payload_bytes as u32;
            header.previous_sequence = state.record_frame(header.sequence);
            state.append(entry.clone(), header.sequence);
            if let Some(location) = &early {
                location.file.record_frame(location.position + entry.len() as u64, header.sequence);
                state.tail.set_early(header.sequence, location.clone());
            }
            reservation.consume(entry.memory_bytes());
            let log = Arc::clone(&self.inner);
            queue.push(QueuedFrame { log, header, entry: Some(entry), early, staged });
        }
        drop(queue);
        drop(state);
        if !reservation.defers_wakeup {
            self.shared.on_appended();
        }
        Ok(())
    }

    /// Returns the log's current state, for a caller that released the log and is reopening it. The
    /// snapshot is the newest one at or below the log end offset; the caller must replay the
    /// batches after it.
    ///
    /// # Errors
    /// If a file system operation fails.
    pub fn describe(&self) -> Result<RecoveredPartition, DiskError> {
        let (mut partition, snapshots, combined) = {
            let state = self.inner.state();
            let partition = RecoveredPartition {
                id: self.inner.id,
                log_start_offset: state.log_start,
                log_end_offset: state.log_end,
                high_watermark: state.high_watermark.min(state.durable_end),
                snapshot: None,
                damaged: state.damaged.clone(),
                suspect: state.is_suspect,
            };
            (partition, state.snapshots.clone(), state.combined_snapshot_of_start())
        };
        if let Some((name, file)) = combined.and_then(|name| Some((name, name.combined_file()?))) {
            let dir = checkpoint_dir(&self.shared.config.dir);
            let entry =
                combined_snapshots::read(&*self.shared.fs, &dir, file)?.remove(&partition.id);
            partition.snapshot =
                entry.map(|it| it.snapshot).filter(|it| it.end_offset == name.end_offset);
        }
        let dir = partition_dir(&self.shared.config, self.inner.id);
        for name in snapshots.into_iter().rev() {
            if partition.snapshot.is_some() {
                break;
            }
            // If a concurrent truncation has deleted this snapshot, fall back to an older one.
            partition.snapshot = producer_snapshot::read(&*self.shared.fs, &dir, name)?;
        }
        Ok(partition)
    }

    /// Truncates the log to the start of the batch that contains `to`, and returns the new log end
    /// offset. Reads the disk if that batch is not in memory.
    ///
    /// # Errors
    /// [`StorageError::Suspect`], [`StorageError::Closed`], [`StorageError::Damaged`] if `to` is in
    /// a damaged range, [`StorageError::Busy`] if the disk cannot be read right now.
    pub fn truncate(&self, leader_epoch: LeaderEpoch, to: Offset) -> Result<Offset, StorageError> {
        self.truncate_at_boundary(leader_epoch, self.batch_boundary(to)?)
    }

    /// Truncates the log where the caller knows that a batch starts. It reads nothing, so it also
    /// works within a damaged range. Returns the new log end offset.
    ///
    /// # Errors
    /// [`StorageError::Closed`].
    pub fn truncate_at_boundary(
        &self,
        leader_epoch: LeaderEpoch,
        boundary: Offset,
    ) -> Result<Offset, StorageError> {
        let state = self.inner.state();
        if boundary >= state.log_end {
            return Ok(state.log_end);
        }
        if boundary < state.log_start {
            // The batch starts below the log start offset, so the whole log is truncated.
            let start = state.log_start;
            drop(state);
            self.reset(leader_epoch, start)?;
            return Ok(start);
        }
        self.enqueue_truncation(
            state,
            FrameKind::Truncate,
            leader_epoch,
            boundary,
            |state, sequence| state.truncate(boundary, sequence),
        )?;
        Ok(boundary)
    }

    /// Truncates the whole log and restarts it at `start`. Clears all damaged ranges and the
    /// suspect flag.
    ///
    /// # Errors
    /// [`StorageError::Closed`].
    pub fn reset(&self, leader_epoch: LeaderEpoch, start: Offset) -> Result<(), StorageError> {
        let state = self.inner.state();
        self.enqueue_truncation(state, FrameKind::Reset, leader_epoch, start, |state, sequence| {
            state.reset(start, sequence)
        })
    }

    /// Returns whether the disk with this log's segments is full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.shared.is_data_disk_full()
    }

    /// Raises the log start offset, at most to the durable end; `done` is called when that is
    /// durable (KIP-107). Segments wholly below it are unlinked afterwards.
    pub fn advance_log_start(&self, to: Offset, done: Box<dyn FnOnce() + Send>) {
        let log_start = {
            let mut state = self.inner.state();
            state.log_start = to.min(state.durable_end).max(state.log_start);
            state.log_start
        };
        self.shared.logs.wait_for_log_start(&self.inner, log_start, done);
        let log_starts = [self.inner.id].into();
        self.shared.spill.send(SpillRequests { log_starts, ..Default::default() });
    }

    /// Reads whole batches, starting with the one that contains `from` and ending at or below
    /// `upper`. Returns at most `max_bytes`, except that `at_least_one` allows an oversized first
    /// batch.
    ///
    /// # Errors
    /// See [`ReadError`].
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
        if state.is_suspect {
            return Err(ReadError::Suspect);
        }
        self.read_locked(&state, from..upper, max_bytes, at_least_one)
    }

    /// Like [`Log::read`], but also reads what is left of a suspect log.
    pub(crate) fn read_locked(
        &self,
        state: &LogState,
        Range { start: from, end: upper }: Range<Offset>,
        max_bytes: usize,
        at_least_one: bool,
    ) -> Result<ReadOutcome, ReadError> {
        let cold = |upper: Offset| {
            let offsets = from..upper;
            ReadOutcome::Cold(ColdRead::new(&self.inner, state, offsets, max_bytes, at_least_one))
        };
        let upper = match readable_end(state, from, upper) {
            // Retry known damage on disk, because the I/O fault may have been transient.
            Err(ReadError::Damaged { range }) if range.end <= state.spilled_end && from < upper => {
                return Ok(cold(upper));
            }
            readable => readable?,
        };
        if from >= upper {
            return Ok(ReadOutcome::Entries(Vec::new()));
        }
        let metrics = &self.shared.metrics;
        let Some(entries) = state.tail.iter_from(from, state.spilled_end) else {
            metrics.tail_misses.inc();
            let status = &self.shared.spill_status;
            if state.recent_spills.contains(status.refills(&self.shared.config), from) {
                status.spilled_since_miss.store(0, Ordering::Relaxed);
            }
            return Ok(cold(upper));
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

    /// Like [`Log::read`], for a reader that also needs the aborted transactions in `abort_files`.
    /// If a file overlaps the batches, the result is a read for [`Log::send_cold`].
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read_with_aborts(
        &self,
        offsets: Range<Offset>,
        max_bytes: usize,
        at_least_one: bool,
        abort_files: &[AbortFile],
    ) -> Result<ReadOutcome, ReadError> {
        let from = offsets.start;
        if abort_files.is_empty() {
            return self.read(from, offsets.end, max_bytes, at_least_one);
        }
        let truncation_count = self.inner.state().truncation_count;
        let outcome = self.read(from, offsets.end, max_bytes, at_least_one)?;
        let upper = match &outcome {
            ReadOutcome::Cold(read) => read.upper,
            ReadOutcome::Entries(entries) => match entries.last() {
                Some(last) => last.batch_header().next_offset(),
                None => return Ok(outcome),
            },
        };
        let needed = abort_files.iter().filter(|file| file.overlaps(&(from..upper)));
        let abort_files: Vec<AbortFile> = needed.copied().collect();
        // The segments have all batches up to a file's last marker, even if those are still cached.
        let Some(last) = abort_files.last() else { return Ok(outcome) };
        let upper = upper.min(last.last_marker.plus(1));
        let state = self.inner.state();
        let mut read = ColdRead::new(&self.inner, &state, from..upper, max_bytes, at_least_one);
        (read.abort_files, read.truncation_count) = (abort_files, truncation_count);
        Ok(ReadOutcome::Cold(read))
    }

    /// Queues a read that [`Log::read`] could not serve from memory for the reader thread.
    ///
    /// # Errors
    /// [`ReadError::Busy`] if the reader's queue is full; `done` is then not called.
    pub fn read_cold(&self, read: ColdRead, done: ReadDone) -> Result<(), ReadError> {
        assert!(
            read.abort_files.is_empty(),
            "a disk read that returns only records was also asked to read {} aborted-transaction \
             files",
            read.abort_files.len()
        );
        let job = ColdJob::Read { log: Arc::clone(&self.inner), read, done };
        self.shared.read_jobs.push(job).map_err(|_| ReadError::Busy)
    }

    /// Like [`Log::read_cold`], but also returns aborted transactions. Unless the read is
    /// [`ColdRead::without_sendfile`], it may return most batches as a file range. Use it only
    /// below the high watermark, where no truncation can change the file.
    ///
    /// # Errors
    /// As [`Log::read_cold`].
    pub fn send_cold(&self, read: ColdRead, done: SendDone) -> Result<(), ReadError> {
        let job = ColdJob::Send { log: Arc::clone(&self.inner), read, done };
        self.shared.read_jobs.push(job).map_err(|_| ReadError::Busy)
    }

    /// Returns whether enough reads are queued to keep the disk busy. A caller that has a read in
    /// flight should then start no other, so that the queue has room for other callers.
    #[must_use]
    pub fn is_reader_saturated(&self) -> bool {
        self.shared.read_jobs.is_saturated()
    }

    /// Prepares a search for the batches in `offsets` that may hold the target record. Its result
    /// is empty if there is no such record. Some batch headers lack a max timestamp, so if none of
    /// the returned batches has the record, the caller must search again after the last one.
    #[must_use]
    pub fn search(&self, target: SearchTarget, offsets: Range<Offset>) -> LogSearch {
        LogSearch { log: Arc::clone(&self.inner), target, offsets }
    }

    /// Runs searches in any logs of this WAL, in order and as one job of a reader thread. The job
    /// ends early after a few milliseconds, or once its batches have `bytes_max`.
    pub fn run_searches(&self, searches: Vec<LogSearch>, bytes_max: usize, done: SearchDone) {
        if let Err(job) = self.shared.read_jobs.push(ColdJob::Search { searches, bytes_max, done })
        {
            job.reject(ReadError::Busy);
        }
    }

    /// Returns whether the log's settings enable compaction.
    #[must_use]
    pub fn is_compacted(&self) -> bool {
        self.inner.settings().compaction.is_some()
    }

    /// Returns the size of all readable batches. It is too low just after startup, until the
    /// segments have been measured in the background.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.inner.size_bytes()
    }

    /// Returns the bytes that a `retention.bytes` of `limit` would free, and those that compaction
    /// can read next. `None` until the segments have been measured after a start.
    #[must_use]
    pub fn reclaimable(&self, limit: u64) -> Option<Reclaimable> {
        if !self.inner.has_summaries() {
            return None;
        }
        let Some(reader) = self.inner.reader() else { return Some(Reclaimable::default()) };
        let segments = reader.segment_infos(&self.shared.files, (None, None)).ok()?;
        let clean_below = self.inner.state().clean_below;
        let stable = self.inner.observer().map_or(Offset::ZERO, |it| it.stable_offset());
        let decided = segments.partition_point(|segment| segment.end <= stable);
        let committed = self.inner.observer().map_or(Offset::ZERO, |it| it.high_watermark());
        let uncommitted = segments.iter().filter(|segment| segment.end > committed);
        let sizes = segments.iter().map(|segment| segment.bytes);
        Some(Reclaimable {
            above_limit_bytes: excess_bytes(sizes, self.size_bytes(), limit),
            uncompacted_bytes: uncompacted_bytes(&segments[..decided], clean_below),
            uncommitted_bytes: uncommitted.map(|segment| segment.bytes).sum(),
        })
    }

    /// Returns a lower bound on the size of the batches from `offset` on: a segment that starts
    /// below it doesn't count. May block on the disk.
    #[must_use]
    pub fn min_bytes_from(&self, offset: Offset) -> u64 {
        let (spilled_end, unspilled) = {
            let state = self.inner.state();
            let entries = state.tail.unspilled().filter(|entry| entry.base >= offset);
            (state.spilled_end, entries.map(|entry| entry.entry.len() as u64).sum())
        };
        let Some(reader) = self.inner.reader() else { return unspilled };
        let spilled = reader.bytes_from(offset);
        // A spill may have written the same batches meanwhile.
        if reader.end_offset() > spilled_end { spilled } else { spilled + unspilled }
    }

    /// Queues a truncate or reset frame and applies `change` under the same locks. `change` returns
    /// the bytes that it freed from the tail cache.
    fn enqueue_truncation(
        &self,
        mut state: MutexGuard<'_, LogState>,
        kind: FrameKind,
        leader_epoch: LeaderEpoch,
        to: Offset,
        change: impl FnOnce(&mut LogState, u64) -> u64,
    ) -> Result<(), StorageError> {
        let mut queue = self.open_queue()?;
        let mut header = queue.next_header(kind, self.inner.id, leader_epoch);
        (header.base_offset, header.last_offset) = (to, to);
        header.previous_sequence = state.record_frame(header.sequence);
        let bytes = change(&mut state, header.sequence);
        let log = Arc::clone(&self.inner);
        queue.push(QueuedFrame { log, header, entry: None, early: None, staged: None });
        drop(queue);
        self.inner.publish(state.durable_end);
        drop(state);
        self.shared.budget.release(0, bytes);
        self.shared.writer.wake();
        Ok(())
    }

    fn open_queue(&self) -> Result<MutexGuard<'_, QueuedFrames>, StorageError> {
        let queue = self.shared.queue.lock();
        match queue.is_closing || self.inner.is_removed() {
            true => Err(StorageError::Closed),
            false => Ok(queue),
        }
    }

    /// Returns the base offset of the batch that contains `to`. If `to` is in a compaction hole,
    /// returns the end offset of the previous batch. Reads the disk if that batch is not in memory.
    ///
    /// # Errors
    /// As [`Log::truncate`].
    pub fn batch_boundary(&self, to: Offset) -> Result<Offset, StorageError> {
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
}

/// Checks that `from` is readable, and returns the offset up to which the read may go.
fn readable_end(state: &LogState, from: Offset, upper: Offset) -> Result<Offset, ReadError> {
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
