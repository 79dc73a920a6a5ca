//! The WAL writer thread, the only code that writes and syncs the WAL. It writes the queued frames
//! as one group, syncs once, and only then reports them as durable.

mod early_writes;

use std::{
    collections::VecDeque,
    io::IoSlice,
    mem,
    ops::Range,
    sync::{
        Arc,
        atomic::{Ordering, fence},
    },
    time::Instant,
};

use tidelog_journal::{
    chain::{ChainWriter, FilePool, header_to_copy},
    error::{DiskError, Fatal},
};
use tidelog_types::{BATCH_HEADER_LEN, Entry, Offset, TopicIdPartition};

use crate::{
    common::{
        config::{Durability, WalConfig},
        metrics::WalMetrics,
        paths::wal_dir,
    },
    decisions::{
        disk_cost::GroupBytes,
        gathering::Gathering,
        group_commit::{GroupLimits, NextGroup, PayloadBytes, gather},
    },
    files::{early_segments::EarlyFilePool, file_cache::FileCache},
    formats::frame::{EarlyRecord, FRAME_HEADER_BYTES, FrameHeader, idle_frame},
    shared::{
        disk_load::DiskLoad,
        disk_space::{DiskSpace, DiskUser},
        log::LogInner,
        mailbox::{Mailbox, Sender},
        memory_reservations::MemoryBudget,
        requests::{SpillRequests, WriterRequests},
        shutdown::Shutdown,
        spill_status::SpillStatus,
        write_queue::{QueuedFrame, WriteQueue},
    },
    sync::{self, lock},
    threads::{BACKOFF, Step, writer::early_writes::EarlyWrites},
};

/// Records smaller than this are copied next to their frame header, which is cheaper than a
/// separate `IoSlice`. The direct write copies everything again.
const COPY_BYTES_MAX: usize = 512;

/// The shared parts that the writer may touch.
#[derive(Debug)]
pub(crate) struct WriterParts {
    pub(crate) config: Arc<WalConfig>,
    pub(crate) metrics: Arc<WalMetrics>,
    pub(crate) pool: Arc<FilePool>,
    pub(crate) early_files: Option<Arc<EarlyFilePool>>,
    pub(crate) budget: Arc<MemoryBudget>,
    pub(crate) queue: Arc<WriteQueue>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) disk_load: Arc<DiskLoad>,
    pub(crate) spill_status: Arc<SpillStatus>,
    pub(crate) shutdown: Arc<Shutdown>,
    pub(crate) mailbox: Mailbox<WriterRequests>,
    pub(crate) spill: Sender<SpillRequests>,
    pub(crate) preallocator: Sender<()>,
}

/// The state of the WAL writer thread.
#[derive(Debug)]
pub(crate) struct Writer {
    shared: WriterParts,
    /// The requests that are not served yet.
    requests: WriterRequests,
    chain: ChainWriter,
    /// The frames taken from the queue but not yet written.
    pending: VecDeque<QueuedFrame>,
    /// The time at which the oldest pending frame was queued.
    waiting_since: Option<Instant>,
    buffer: GroupBuffer,
    /// The highest sequence written.
    written: u64,
    /// Whether records were written since the WAL files last expired. So an idle node keeps its
    /// files.
    has_new_records: bool,
    /// Whether frames were written since the last idle frame.
    idle_due: bool,
    /// When the queue was first found empty after the last group.
    quiet_since: Option<Instant>,
    /// The logs whose durable end offset advanced in the group being published.
    advanced: Vec<(Arc<LogInner>, Offset)>,
    /// The highest sequence whose log has been notified that the disk is full.
    disk_full_notified_through: u64,
    /// The sequence of an idle frame whose write failed on a full disk. It must be written before
    /// any later frame.
    failed_idle: Option<u64>,
    /// Whether the last write failed on a full disk.
    has_write_failed: bool,
    /// The limits of the last group. They stay until a failed write is repeated (crash rule 25).
    limits: GroupLimits,
    early: EarlyWrites,
    gathering: Gathering,
    /// Whether the times of group commits adjust the use of the disk. A stepped WAL must not depend
    /// on the clock.
    pub(crate) measures_disk: bool,
}

/// The write buffer of one group: its frame headers and small records, and the places where large
/// records are spliced in.
#[derive(Debug, Default)]
struct GroupBuffer {
    bytes: Vec<u8>,
    pieces: Vec<GroupSlice>,
    /// A copy of the frame headers, which is written again with the next group.
    headers: Vec<u8>,
}

#[derive(Debug)]
enum GroupSlice {
    Buffered(Range<usize>),
    /// The records of the n-th frame of the group.
    Records(usize),
}

impl Writer {
    pub(crate) fn new(shared: WriterParts, chain: ChainWriter, files: &FileCache) -> Writer {
        Writer {
            written: shared.queue.durable_sequence(),
            // A new directory has only the idle frame of its start.
            has_new_records: shared.queue.durable_sequence() > 1,
            limits: group_limits(&shared),
            shared,
            requests: WriterRequests::default(),
            chain,
            pending: VecDeque::new(),
            waiting_since: None,
            buffer: GroupBuffer::default(),
            idle_due: false,
            quiet_since: None,
            advanced: Vec::new(),
            disk_full_notified_through: 0,
            failed_idle: None,
            has_write_failed: false,
            early: EarlyWrites::new(files),
            gathering: Gathering::default(),
            measures_disk: false,
        }
    }

    /// Writes one group, or an idle frame if the queue has been empty for a while.
    pub(crate) fn step(&mut self) -> Result<Step, Fatal> {
        self.wait_for_expected_frames();
        self.shared.mailbox.receive(&mut self.requests);
        if mem::take(&mut self.requests.erase) && mem::take(&mut self.has_new_records) {
            self.shared.pool.expire_used_files();
            self.shared.preallocator.wake();
            self.shared.spill.wake();
        }
        let is_closing = self.take_queue();
        if self.failed_idle.is_some() {
            return self.write_idle();
        }
        if !self.has_write_failed {
            if mem::take(&mut self.requests.roll) && self.shared.pool.can_roll_to_suitable_file() {
                return self.roll_to_suitable_file();
            }
            self.limits = group_limits(&self.shared);
        }
        let payloads = self.pending.iter().map(QueuedFrame::payload);
        match gather(payloads, self.chain.remaining_bytes(), self.limits) {
            NextGroup::Group { frames, bytes } => {
                self.quiet_since = None;
                lock(&self.shared.disk_load.write_times).start(sync::now());
                let all_bytes = self.pending_bytes(frames);
                let step = self.write_group(frames, bytes);
                lock(&self.shared.disk_load.write_times).complete(all_bytes, sync::now());
                step
            }
            NextGroup::NeedsFile { bytes } => self.next_file(bytes),
            NextGroup::Nothing => self.on_empty_queue(is_closing),
        }
    }

    /// Takes the queued frames as a group whose sync is in flight. False if none are queued.
    #[cfg(any(test, feature = "test-fs"))]
    pub(crate) fn begin_sync(&mut self) -> bool {
        self.take_queue();
        let has_frames = !self.pending.is_empty();
        if has_frames {
            lock(&self.shared.disk_load.write_times).start(sync::now());
        }
        has_frames
    }

    /// Writes and syncs the frames that [`Writer::begin_sync`] took, and no later ones.
    #[cfg(any(test, feature = "test-fs"))]
    pub(crate) fn finish_sync(&mut self) -> Result<(), Fatal> {
        // The steps count as the one write that `begin_sync` started.
        let mut times = *lock(&self.shared.disk_load.write_times);
        let bytes = self.pending_bytes(self.pending.len());
        while !self.pending.is_empty() && self.step()? == Step::Worked {}
        times.complete(bytes, sync::now());
        *lock(&self.shared.disk_load.write_times) = times;
        Ok(())
    }

    fn pending_bytes(&self, frames: usize) -> u64 {
        let payloads = self.pending.range(..frames).map(QueuedFrame::payload);
        payloads.map(|(wal_bytes, early_bytes)| wal_bytes as u64 + early_bytes).sum()
    }

    /// Lets the clients of the last group join the next one, instead of waiting for its sync.
    fn wait_for_expected_frames(&mut self) {
        while self.pending.is_empty() {
            let frames = self.shared.queue.lock().frames.len();
            let Some(wait) = self.gathering.remaining_wait(frames, sync::now()) else { return };
            self.shared
                .queue
                .awaited_frames
                .store(self.gathering.expected_frames(), Ordering::SeqCst);
            self.shared.mailbox.waker().wait(wait);
            self.shared.queue.awaited_frames.store(0, Ordering::SeqCst);
        }
    }

    fn take_queue(&mut self) -> bool {
        let mut queue = self.shared.queue.lock();
        if self.pending.is_empty() {
            mem::swap(&mut self.pending, &mut queue.frames);
            self.waiting_since = queue.waiting_since.take();
        }
        queue.is_closing
    }

    fn next_file(&mut self, bytes: u64) -> Result<Step, Fatal> {
        let (first, started) = (self.written + 1, sync::now());
        let rolled = match self.chain.roll(first, bytes) {
            Err(error) => return self.on_write_error(error, bytes),
            Ok(rolled) => rolled,
        };
        if !rolled {
            if self.shared.queue.lock().is_closing && self.shared.disk_space.is_full() {
                return self.abandon_queue();
            }
            if self.is_spill_blocked() {
                self.shared.pool.allow_extra_file();
            }
            if self.shared.disk_space.is_full() {
                self.notify_disk_full();
            }
            self.shared.preallocator.wake();
            self.shared.spill.send(SpillRequests { needs_wal_file: true, ..Default::default() });
            return Ok(Step::Idle);
        }
        self.record_other_write(started);
        // Rolling synced the previous file. Logs that later wait for another file must be notified
        // again.
        self.on_synced(self.written);
        self.disk_full_notified_through = 0;
        self.shared.metrics.wal_segments.set(self.shared.pool.live_files().len() as i64);
        self.shared.preallocator.wake();
        self.shared.spill.wake();
        Ok(Step::Worked)
    }

    /// Handles a failed WAL write. Even overwriting a preallocated file needs space on a
    /// copy-on-write file system. The frames stay pending, because some of them may already be on
    /// disk.
    fn on_write_error(&mut self, error: DiskError, bytes: u64) -> Result<Step, Fatal> {
        if let DiskError::Fatal(fatal) = error {
            return Err(fatal);
        }
        if self.shared.queue.lock().is_closing {
            return self.abandon_queue();
        }
        self.has_write_failed = true;
        self.shared.disk_space.set_full(DiskUser::Writer, Some(bytes));
        self.notify_disk_full();
        Ok(Step::Idle)
    }

    fn on_written(&mut self) {
        if mem::take(&mut self.has_write_failed) {
            self.shared.disk_space.set_full(DiskUser::Writer, None);
        }
    }

    /// Notifies the logs with queued batches that the disk is full, once per batch. All earlier
    /// writes are synced and reported by now.
    fn notify_disk_full(&mut self) {
        let queue = self.shared.queue.lock();
        let waiting = self.pending.iter().chain(&queue.frames);
        let unnotified =
            waiting.filter(|queued| queued.header.sequence > self.disk_full_notified_through);
        let mut logs: Vec<Arc<LogInner>> =
            unnotified.map(|queued| Arc::clone(&queued.log)).collect();
        self.disk_full_notified_through = queue.next_sequence - 1;
        drop(queue);
        logs.sort_by_key(sort_key);
        logs.dedup_by(|log, other| Arc::ptr_eq(log, other));
        logs.iter().filter_map(|log| log.observer()).for_each(|observer| observer.on_disk_full());
    }

    /// Stops the writer when the WAL closes on a full disk. The queued frames are dropped; they
    /// were never acknowledged.
    fn abandon_queue(&mut self) -> Result<Step, Fatal> {
        self.chain.sync()?;
        self.on_synced(self.written);
        // Check the shared queue too, because appends may have arrived since it was last drained.
        if !self.pending.is_empty() || !self.shared.queue.lock().frames.is_empty() {
            let path = wal_dir(&self.shared.config);
            *lock(&self.shared.shutdown.error) = Some(DiskError::DiskFull { path });
        }
        Ok(Step::Done)
    }

    /// Returns whether a queued frame blocks the spill. A partition with a pending truncation is
    /// not spilled, nor is a removed one with a queued frame. Both pin their oldest WAL file until
    /// that frame is written.
    fn is_spill_blocked(&self) -> bool {
        let queue = self.shared.queue.lock();
        let blocks_spill = |queued: &QueuedFrame| queued.is_truncation() || queued.log.is_removed();
        self.pending.iter().chain(&queue.frames).any(blocks_spill)
    }

    /// Handles an empty queue by writing one idle frame, which marks the last group as durable.
    /// Without it, recovery could not tell damage in that group from a torn tail. The frame is
    /// delayed briefly, because another request often follows.
    fn on_empty_queue(&mut self, is_closing: bool) -> Result<Step, Fatal> {
        if mem::take(&mut self.requests.sync) {
            self.sync(sync::now())?;
            self.on_synced(self.written);
        }
        // A request that arrived during the last sync has left a wakeup, which ends the backoff.
        let is_quiet =
            self.quiet_since.is_some_and(|at| !self.measures_disk || sync::elapsed(at) >= BACKOFF);
        if self.idle_due && (is_quiet || is_closing) {
            return self.write_idle();
        }
        self.quiet_since.get_or_insert_with(sync::now);
        Ok(match (is_closing, self.idle_due) {
            (true, _) => Step::Done,
            (false, true) => Step::Backoff,
            (false, false) => Step::Idle,
        })
    }

    /// Leaves an unsuitable file. The next group or an idle frame then syncs the new
    /// file's header, and a checkpoint frees the old file.
    fn roll_to_suitable_file(&mut self) -> Result<Step, Fatal> {
        self.idle_due = true;
        let step = self.next_file(tidelog_journal::chain::BLOCK_BYTES)?;
        self.shared.spill.request_spill_of_all();
        Ok(step)
    }

    fn write_idle(&mut self) -> Result<Step, Fatal> {
        if self.chain.remaining_bytes() < tidelog_journal::chain::BLOCK_BYTES {
            return self.next_file(tidelog_journal::chain::BLOCK_BYTES);
        }
        let sequence = match self.failed_idle.take() {
            Some(sequence) => sequence,
            None => {
                let mut queue = self.shared.queue.lock();
                if !queue.frames.is_empty() {
                    return Ok(Step::Worked);
                }
                queue.next_sequence += 1;
                queue.next_sequence - 1
            }
        };
        let frame = idle_frame(self.chain.epoch(), sequence, self.shared.queue.durable_sequence())
            .encode(None);
        let bytes = frame.len() as u64;
        let (copy, started) = (header_to_copy(&frame), sync::now());
        if let Err(error) = self.chain.append(vec![IoSlice::new(&frame)], bytes, copy) {
            self.failed_idle = Some(sequence);
            return self.on_write_error(error, bytes);
        }
        self.on_written();
        self.chain.sync()?;
        self.record_cost((bytes, 0), started);
        self.record_other_write(started);
        self.written = sequence;
        self.on_synced(sequence);
        self.idle_due = false;
        Ok(Step::Worked)
    }

    fn write_group(&mut self, frames: usize, bytes: u64) -> Result<Step, Fatal> {
        self.encode_group(frames);
        let last = self.pending[frames - 1].header.sequence;
        let started = sync::now();
        let slices = self.buffer.slices(&self.pending);
        let staged: usize = slices.iter().map(|slice| slice.len()).sum();
        assert!(staged as u64 == bytes, "a WAL write has {staged} bytes, but {bytes} were planned");
        self.has_new_records = true;
        let in_flight_max = self.shared.disk_load.cost().writes_in_flight_max();
        let written = self.early.write(self.pending.iter().take(frames), in_flight_max);
        let written = written.and_then(|()| self.chain.append(slices, bytes, &self.buffer.headers));
        if let Err(error) = written {
            let early = self.pending.iter().take(frames).map(|queued| queued.payload().1);
            return self.on_write_error(error, bytes + early.sum::<u64>());
        }
        let early_bytes = self.early.commit_writes();
        self.on_written();
        let metrics = &self.shared.metrics;
        metrics.wal_write_duration.observe(sync::elapsed(started).as_secs_f64());
        metrics.wal_append_bytes.inc_by(tidelog_journal::chain::block_align(bytes));
        metrics.wal_early_bytes.inc_by(early_bytes);
        metrics.wal_groups.inc();
        metrics.wal_group_bytes.observe(bytes as f64);
        if let Some(since) = self.waiting_since {
            metrics.wal_queue_wait.observe((started - since).as_secs_f64());
        }
        metrics.wal_group_frames.observe(frames as f64);
        self.written = last;
        let sync_wanted = mem::take(&mut self.requests.sync);
        // Always sync a truncation. If it counted as durable without a sync, a checkpoint could
        // record it while the WAL loses it.
        let has_truncation = self.pending.iter().take(frames).any(QueuedFrame::is_truncation);
        if sync_wanted || has_truncation || self.shared.config.durability == Durability::Synced {
            self.sync(started)?;
            self.record_cost((bytes, early_bytes), started);
            if self.measures_disk {
                let wait_max =
                    self.shared.disk_load.cost().gathering_time_max(sync::elapsed(started));
                self.gathering.on_synced(frames, self.shared.queue.lock().frames.len(), wait_max);
            }
            self.publish_durable(frames, last);
        } else {
            self.publish(frames);
        }
        self.idle_due = true;
        Ok(Step::Worked)
    }

    /// Under a light load, most of a disk's stalls hit idle frames.
    fn record_other_write(&self, started: Instant) {
        if self.measures_disk {
            lock(&self.shared.disk_load.write_times).add_to_summary(sync::elapsed(started));
        }
    }

    fn record_cost(&self, bytes: GroupBytes, started: Instant) {
        // Under page-cache durability, a sync also covers earlier groups.
        if self.measures_disk && self.shared.config.durability == Durability::Synced {
            let now = sync::now();
            self.shared.disk_load.record_group(bytes, now - started, now);
        }
    }

    /// Encodes the first `frames` pending frames into the group buffer.
    fn encode_group(&mut self, frames: usize) {
        self.buffer.clear();
        let (epoch, durable_through) = (self.chain.epoch(), self.shared.queue.durable_sequence());
        for (index, queued) in self.pending.iter().take(frames).enumerate() {
            let header = FrameHeader {
                epoch,
                durable_through,
                is_group_end: index + 1 == frames,
                ..queued.header
            };
            let expected = self.written + 1 + index as u64;
            assert!(
                header.sequence == expected,
                "a WAL entry has sequence {}, expected {expected}",
                header.sequence
            );
            self.buffer.add(index, &header, queued);
        }
        self.buffer.finish();
    }

    /// Syncs the writes since `started`. On a network volume, a direct write takes all of the time.
    fn sync(&mut self, started: Instant) -> Result<(), Fatal> {
        self.early.sync()?;
        self.chain.sync()?;
        self.shared.metrics.wal_fsync_duration.observe(sync::elapsed(started).as_secs_f64());
        Ok(())
    }

    /// Publishes a synced group: first the logs' durable end offsets, then the durable sequence,
    /// then the notifications.
    fn publish_durable(&mut self, frames: usize, last: u64) {
        let (bytes, advanced) = self.advance_durable_ends(frames);
        self.on_synced(last);
        self.notify_observers(bytes, advanced);
    }

    /// Publishes a group without a sync, for `wal.durability=page-cache`.
    fn publish(&mut self, frames: usize) {
        let (bytes, advanced) = self.advance_durable_ends(frames);
        self.notify_observers(bytes, advanced);
    }

    fn on_synced(&self, sequence: u64) {
        assert!(
            sequence <= self.written,
            "WAL sequence {sequence} was reported as synced, but the last one written is {}",
            self.written
        );
        self.shared.queue.set_durable_sequence(sequence.max(self.shared.queue.durable_sequence()));
        // Pairs with the spill thread's fence: that thread sets `removal_ahead` and then rereads
        // the durable sequence, so at least one side sees the other.
        fence(Ordering::SeqCst);
        if self.shared.queue.removal_ahead.swap(false, Ordering::SeqCst) {
            self.shared.spill.request_checkpoint();
        }
    }

    /// Updates the durable end offset of every log in the group. Returns the group's memory size,
    /// and the logs whose offset advanced.
    fn advance_durable_ends(&mut self, frames: usize) -> (u64, Vec<(Arc<LogInner>, Offset)>) {
        let mut advanced = mem::take(&mut self.advanced);
        let mut bytes = 0;
        prefetch_reference_counts(self.pending.range(..frames).flat_map(|queued| &queued.entry));
        for queued in self.pending.drain(..frames) {
            bytes += queued.entry.as_ref().map_or(0, Entry::memory_bytes);
            let mut state = queued.log.state();
            let header = &queued.header;
            let has_advanced = match &queued.entry {
                Some(entry) => {
                    state.on_append_durable(header.sequence, header.last_offset, entry.len())
                }
                None => state.on_truncation_durable(header.sequence),
            };
            let durable_end = state.durable_end;
            // A pending truncation has kept the log out of all passes.
            let needs_spill = queued.entry.is_none() && state.wants_snapshot();
            queued.log.publish(durable_end);
            drop(state);
            if needs_spill {
                self.shared.spill.request_spill_of(&queued.log);
            }
            match advanced.last_mut() {
                _ if !has_advanced => {}
                Some((log, end)) if Arc::ptr_eq(log, &queued.log) => *end = durable_end,
                _ => advanced.push((queued.log, durable_end)),
            }
        }
        (bytes, advanced)
    }

    fn notify_observers(&mut self, bytes: u64, mut advanced: Vec<(Arc<LogInner>, Offset)>) {
        self.shared.budget.release(bytes, 0);
        // A group interleaves many partitions. Notify each log once, with its newest durable end
        // offset.
        advanced.sort_by_key(|(log, end)| (sort_key(log), *end));
        for index in 0..advanced.len() {
            let (log, end) = &advanced[index];
            let is_newest = advanced.get(index + 1).is_none_or(|(next, _)| !Arc::ptr_eq(next, log));
            if is_newest && let Some(observer) = log.observer() {
                observer.on_durable(*end);
            }
        }
        advanced.clear();
        self.advanced = advanced;
        if self.shared.queue.snapshot_ahead.swap(false, Ordering::AcqRel) {
            self.shared.spill.request_checkpoint();
        }
        let (queue, tail) = self.shared.budget.used();
        self.shared.metrics.wal_queue_depth_bytes.set(queue as i64);
        self.shared.metrics.wal_tail_bytes.set(tail as i64);
        let is_tail_long = tail >= self.shared.spill_status.due_bytes.load(Ordering::SeqCst);
        if is_tail_long || self.shared.budget.pressure().waits_for_tail {
            self.shared.spill.wake();
        }
    }
}

impl QueuedFrame {
    fn is_truncation(&self) -> bool {
        !self.header.kind.is_append()
    }

    fn payload(&self) -> PayloadBytes {
        let early = self.entry.as_ref().filter(|_| self.early.is_some());
        (self.header.payload_bytes as usize, early.map_or(0, |entry| entry.len() as u64))
    }

    /// Returns the payload of an early frame, or `None` if the batch is stored inline.
    fn early_record(&self) -> Option<EarlyRecord> {
        let (location, entry) = self.early.as_ref().zip(self.entry.as_ref())?;
        let base = location
            .file
            .base()
            .expect("a segment file that holds a batch must have a base offset");
        let (file, position, header) = (location.file.number, location.position, entry.header);
        Some(EarlyRecord { file, position, base, header })
    }
}

impl GroupBuffer {
    fn clear(&mut self) {
        self.bytes.clear();
        self.pieces.clear();
        self.headers.clear();
    }

    fn add(&mut self, index: usize, header: &FrameHeader, queued: &QueuedFrame) {
        if let Some(record) = queued.early_record() {
            let (header, payload) = header.encode_early(&record);
            self.bytes.extend_from_slice(&header);
            self.headers.extend_from_slice(header_to_copy(&header));
            self.bytes.extend_from_slice(&payload);
            return self.pad(payload.len());
        }
        let header = header.encode(queued.entry.as_ref());
        self.bytes.extend_from_slice(&header);
        self.headers.extend_from_slice(header_to_copy(&header));
        let Some(entry) = &queued.entry else { return self.pad(0) };
        self.bytes.extend_from_slice(&entry.header);
        if entry.records.len() < COPY_BYTES_MAX {
            self.bytes.extend_from_slice(&entry.records);
        } else {
            self.finish();
            self.pieces.push(GroupSlice::Records(index));
        }
        self.pad(BATCH_HEADER_LEN + entry.records.len());
    }

    fn pad(&mut self, payload_bytes: usize) {
        let padding =
            crate::formats::frame::frame_bytes(payload_bytes) - FRAME_HEADER_BYTES - payload_bytes;
        self.bytes.resize(self.bytes.len() + padding, 0);
    }

    /// Ends the current slice of buffered bytes.
    fn finish(&mut self) {
        let staged = |piece: &GroupSlice| match piece {
            GroupSlice::Buffered(range) => Some(range.end),
            GroupSlice::Records(_) => None,
        };
        let start = self.pieces.iter().rev().find_map(staged).unwrap_or_default();
        if start < self.bytes.len() {
            self.pieces.push(GroupSlice::Buffered(start..self.bytes.len()));
        }
    }

    fn slices<'a>(&'a self, frames: &'a VecDeque<QueuedFrame>) -> Vec<IoSlice<'a>> {
        let mut slices = Vec::with_capacity(self.pieces.len() + 1);
        for piece in &self.pieces {
            slices.push(match piece {
                GroupSlice::Buffered(range) => IoSlice::new(&self.bytes[range.clone()]),
                GroupSlice::Records(index) => match &frames[*index].entry {
                    Some(entry) => IoSlice::new(&entry.records),
                    None => unreachable!("tried to write the records of a WAL entry with no batch"),
                },
            });
        }
        slices
    }
}

/// Loads the batches' reference counts into the CPU cache. These misses overlap, unlike those of
/// the atomic updates that drop the batches.
fn prefetch_reference_counts<'a>(entries: impl Iterator<Item = &'a Entry>) {
    std::hint::black_box(entries.filter(|entry| entry.records.is_unique()).count());
}

fn group_limits(shared: &WriterParts) -> GroupLimits {
    let early_files = shared.early_files.as_ref().map_or(0, |pool| pool.in_use());
    GroupLimits {
        wal_bytes_max: shared.config.commit_bytes_max,
        all_bytes_max: shared.disk_load.cost().group_bytes_max(&shared.config, early_files),
    }
}

/// Returns a sort key that groups the entries of one log. Addresses are the fastest to compare, but
/// a simulation's order must not depend on the allocator.
fn sort_key(log: &Arc<LogInner>) -> (Option<TopicIdPartition>, *const LogInner) {
    (cfg!(feature = "test-fs").then_some(log.id), Arc::as_ptr(log))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::{Node, small_config};
    use tidelog_journal::env::{FileSystem, mem::MemFileSystem};

    /// Returns a node on a full disk whose last WAL file has no space left for an idle frame.
    fn full_node(mem: &MemFileSystem) -> Node {
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let mut node = Node::open(&fs, small_config()).unwrap();
        mem.set_capacity(0);
        let (log, _) = node.log(0);
        while node.steppers.writer.chain.remaining_bytes() > 0 {
            node.append(&log, 1, 3000, 1); // a block
            node.write().unwrap();
        }
        assert_eq!(log.durable_end_offset(), log.log_end_offset());
        node
    }

    #[test]
    fn an_early_wakeup_does_not_put_an_idle_frame_before_the_next_request() {
        let mut node = Node::open(&(Arc::new(MemFileSystem::new()) as _), small_config()).unwrap();
        node.append(&node.log(0).0, 1, 100, 1);
        let (writer, started) = (&mut node.steppers.writer, Instant::now());
        writer.measures_disk = true;
        assert_eq!(writer.step().unwrap(), Step::Worked);
        let group = writer.written;
        while writer.step().unwrap() == Step::Backoff {}
        assert!(writer.written == group + 1 && started.elapsed() >= BACKOFF);
    }

    #[test]
    fn the_time_of_a_sync_includes_its_write() {
        let mut node = Node::open(&(Arc::new(MemFileSystem::new()) as _), small_config()).unwrap();
        node.append(&node.log(0).0, 1, 3000, 1);
        node.write().unwrap();
        let metrics = &node.wal.shared().metrics;
        let times = [&metrics.wal_write_duration, &metrics.wal_fsync_duration];
        assert!(times.is_sorted_by_key(|it| it.get_sample_sum()));
    }

    #[test]
    fn an_append_during_shutdown_on_a_full_disk_is_reported_as_unwritten() {
        let mem = MemFileSystem::new();
        let mut node = full_node(&mem);
        let (log, observer) = node.log(0);
        let acknowledged = log.durable_end_offset();
        // The writer finds the queue empty. Before it checks again, a batch arrives and the WAL
        // closes.
        assert!(!node.steppers.writer.take_queue());
        node.append(&log, 1, 100, 2);
        node.steppers.preallocator.step().unwrap();
        let shared = Arc::clone(node.wal.shared());
        assert!(shared.disk_space.is_full());
        shared.close();
        assert_eq!(node.steppers.writer.on_empty_queue(false).unwrap(), Step::Done);
        // Space that becomes available now is used only to spill the acknowledged records.
        mem.set_capacity(u64::MAX);
        shared.set_writer_done();
        let spill = &mut node.steppers.spill;
        assert!((0..100).any(|_| spill.step().unwrap() == Step::Done), "it waits for ever");
        let closed = node.wal.finish_close();
        assert!(matches!(closed, Err(DiskError::DiskFull { .. })), "{closed:?}");
        assert_eq!(*lock(&observer.durable_end), Offset::ZERO, "it was promised to nobody");
        assert_eq!(log.durable_end_offset(), acknowledged);
        drop((node, log, shared));
        mem.kill();
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let node = Node::open(&fs, small_config()).unwrap();
        assert_eq!(node.log(0).0.log_end_offset(), acknowledged);
    }
}
