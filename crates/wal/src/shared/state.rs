//! The state that the WAL's threads share for one data directory.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, atomic::Ordering},
    time::{Duration, Instant},
};

use tidelog_journal::{
    chain::FilePool, direct_io_memory::Staged, env::FileSystem, error::DiskError,
};
use tidelog_types::{Entry, LeaderEpoch, Offset, TopicIdPartition};

use crate::{
    common::{
        compaction::CompactionTime,
        config::{Durability, LogSettings, WalConfig},
        error::StorageError,
        metrics::WalMetrics,
        observer::LogObserver,
        paths::{checkpoint_dir, wal_dir},
    },
    decisions::{
        disk_cost::{BACKGROUND_BYTES_MAX, DiskCost, GroupBytes},
        log_state::LogState,
        retention::RetentionCheck,
        slow_disk_detector::WriteTimes,
    },
    files::{
        early_segments::{EarlyFilePool, EarlyLocation},
        file_cache::FileCache,
        segment::{CompactedSegment, SegmentReader},
    },
    formats::{
        checkpoint::pairing::Pairing,
        frame::{FrameHeader, FrameKind},
    },
    shared::{
        direct_io_buffers::TailStaging, memory_reservations::MemoryBudget,
        read_jobs::ReaderThreads, repair_job::RepairJob, requests::DeletedPartition,
    },
    sync::{self, AtomicBool, AtomicI64, AtomicU64, AtomicUsize, lock, thread_waker::ThreadWaker},
};

/// The maximum number of distinct damaged ranges that are logged for one partition.
const REPORTED_MAX: usize = 1000;

/// The state of one data directory that all WAL threads share. Lock order: a log's state, then the
/// queue; never two logs at once.
#[derive(Debug)]
pub(crate) struct WalShared {
    pub(crate) config: WalConfig,
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) files: Arc<FileCache>,
    pub(crate) metrics: WalMetrics,
    pub(crate) budget: Arc<MemoryBudget>,
    pub(crate) pool: Arc<FilePool>,
    /// The pool of early files, or `None` if every batch goes through the WAL.
    pub(crate) early_files: Option<EarlyFilePool>,
    pub(crate) staging: TailStaging,
    queue: Mutex<WriteQueue>,
    logs: Mutex<BTreeMap<TopicIdPartition, Arc<LogInner>>>,
    pub(crate) readers: ReaderThreads,
    /// The sequence up to which all frames are synced.
    durable_sequence: AtomicU64,
    /// The durations of the recent group commits.
    pub(crate) write_times: Mutex<WriteTimes>,
    /// The number of queued frames that the writer waits for, or 0 if it needs only one.
    pub(crate) awaited_frames: AtomicUsize,
    disk_cost: Mutex<DiskCost>,
    /// Whether the writer should sync, so that a spill can proceed under page-cache durability.
    pub(crate) sync_wanted: AtomicBool,
    /// Whether the writer should leave its WAL file for a smaller one.
    pub(crate) roll_wanted: AtomicBool,
    /// Whether the writer has found no WAL file ready.
    pub(crate) spill_wanted: AtomicBool,
    /// The tail cache size, in bytes, at which the writer wakes the spill thread.
    pub(crate) spill_due_bytes: AtomicU64,
    /// The bytes spilled since a read last missed the tail cache. It starts very large.
    pub(crate) spilled_since_miss: AtomicU64,
    /// Whether some logs have requested a spill through their `is_spill_wanted` flag.
    log_spills_wanted: AtomicBool,
    /// The number of writes to segments that the spill thread has completed.
    pub(crate) spill_writes: AtomicU64,
    /// Whether a client's `DeleteRecords` request is waiting for one of the requested spills.
    pub(crate) is_client_waiting: AtomicBool,
    /// Whether the folder of truncated records may have files. If not, it is never listed.
    pub(crate) may_have_truncated: AtomicBool,
    /// Whether a checkpoint is wanted, and all logs are to be spilled.
    pub(crate) checkpoint_wanted: AtomicBool,
    /// Whether a snapshot includes records that are not durable yet. A checkpoint after the next
    /// sync records it.
    pub(crate) snapshot_ahead: AtomicBool,
    /// Whether a removed log still has unsynced frames. A later checkpoint records the removal.
    pub(crate) removal_ahead: AtomicBool,
    pub(crate) unknown_suspect: AtomicBool,
    pub(crate) allows_checkpoint_version_4: AtomicBool,
    /// What each checkpoint records about `wal.dir`.
    pub(crate) pairing: Option<Pairing>,
    /// The logs that were found damaged or suspect. They may since have been repaired or removed.
    pub(crate) damaged: Mutex<BTreeSet<TopicIdPartition>>,
    /// A requested retention check.
    retention_wanted: Mutex<Option<RetentionCheck>>,
    /// The time of a requested search for logs to compact.
    compaction_wanted: Mutex<Option<CompactionTime>>,
    /// The mailbox through which the cleaner hands compacted segments to the spill thread.
    swaps: Mutex<SwapMailbox>,
    /// The jobs of repairs for the spill thread, at most one for each log.
    pub(crate) repair_jobs: Mutex<Vec<RepairJob>>,
    /// The removed partitions whose directories the remover is to delete.
    pub(crate) deletions: Mutex<VecDeque<DeletedPartition>>,
    disk_full: Mutex<SpaceNeeded>,
    log_start_waits: Mutex<Vec<LogStartWait>>,
    /// The removed partitions, each with the last sequence that belongs to the removed log.
    pub(crate) tombstones: Mutex<BTreeMap<TopicIdPartition, u64>>,
    /// The error that kept data from being written or spilled during shutdown.
    pub(crate) close_error: Mutex<Option<DiskError>>,
    pub(crate) is_writer_done: AtomicBool,
    pub(crate) wakers: Wakers,
}

/// The counter values from which the WAL continues after recovery.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecoveredCounters {
    /// The sequence up to which all frames are synced.
    pub(crate) durable_sequence: u64,
    /// The first early file number that is not in use.
    pub(crate) next_early_file: u64,
}

/// A callback that waits for a log start offset to become durable.
pub(crate) struct LogStartWait {
    pub(crate) log: Arc<LogInner>,
    pub(crate) to: Offset,
    pub(crate) done: Box<dyn FnOnce() + Send>,
}

impl std::fmt::Debug for LogStartWait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogStartWait").field("log", &self.log).field("to", &self.to).finish()
    }
}

/// The wakeup signals of the WAL's threads.
#[derive(Debug, Default)]
pub(crate) struct Wakers {
    pub(crate) writer: ThreadWaker,
    pub(crate) spill: ThreadWaker,
    pub(crate) preallocator: ThreadWaker,
    pub(crate) remover: ThreadWaker,
    pub(crate) cleaner: ThreadWaker,
}

/// The frames queued for the WAL writer, in write order.
#[derive(Debug)]
pub(crate) struct WriteQueue {
    pub(crate) frames: VecDeque<QueuedFrame>,
    /// The time at which the oldest queued frame was added.
    pub(crate) waiting_since: Option<Instant>,
    pub(crate) next_sequence: u64,
    pub(crate) is_closing: bool,
}

/// A frame in the write queue. Its file epoch and durable sequence are filled in when it is
/// written.
#[derive(Debug)]
pub(crate) struct QueuedFrame {
    pub(crate) log: Arc<LogInner>,
    pub(crate) header: FrameHeader,
    pub(crate) entry: Option<Entry>,
    /// The batch's location in an early file, if it is not stored inline in the WAL.
    pub(crate) early: Option<EarlyLocation>,
    /// The batch's copy in the staging area, from which direct I/O can write it.
    pub(crate) staged: Option<Staged>,
}

/// The thread that found the disk full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskUser {
    Preallocator,
    Spill,
    /// The WAL writer. It overwrites preallocated files, so it runs out of space only on a
    /// copy-on-write file system.
    Writer,
}

/// The bytes that each thread needs, if it found the disk full.
#[derive(Debug, Default)]
struct SpaceNeeded {
    preallocator: Option<u64>,
    spill: Option<u64>,
    writer: Option<u64>,
}

impl SpaceNeeded {
    /// Returns the total bytes needed, or `None` if no thread found the disk full.
    fn needed(&self) -> Option<u64> {
        let users = [self.preallocator, self.spill, self.writer].into_iter().flatten();
        users.reduce(|all, needed| all + needed)
    }
}

/// One partition's log, shared by its handles and the threads.
pub(crate) struct LogInner {
    pub(crate) id: TopicIdPartition,
    state: Mutex<LogState>,
    observer: Mutex<Option<Arc<dyn LogObserver>>>,
    /// `None` until the log is opened.
    pub(crate) settings: Mutex<Option<Arc<LogSettings>>>,
    reader: Mutex<Option<Arc<SegmentReader>>>,
    /// The damaged ranges that were already logged.
    reported: Mutex<Vec<Range<Offset>>>,
    pub(crate) durable_end: AtomicI64,
    /// The size of the segments. While the log lacks summaries, it is an estimate or 0.
    pub(crate) segment_bytes: AtomicU64,
    /// Whether the sizes and ages of the segments from before the start are still to be loaded.
    pub(crate) lacks_summaries: AtomicBool,
    /// Whether the next spill pass must include this log, even if it does not spill all logs.
    pub(crate) is_spill_wanted: AtomicBool,
    pub(crate) is_removed: AtomicBool,
    /// Whether the metadata does not know this partition, so that its directory is to be renamed as
    /// stray.
    pub(crate) is_stray: AtomicBool,
    /// Whether the log is removed, its memory is freed, and its files are being deleted.
    is_deleting: AtomicBool,
    /// Whether the log's files have been deleted.
    pub(crate) is_deleted: AtomicBool,
    /// Whether the cleaner or a repair is writing files into the log's directory.
    pub(crate) is_cleaning: AtomicBool,
}

impl std::fmt::Debug for LogInner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogInner").field("id", &self.id).finish_non_exhaustive()
    }
}

impl WalShared {
    pub(crate) fn new(
        config: WalConfig,
        files: Arc<FileCache>,
        metrics: WalMetrics,
        pool: Arc<FilePool>,
        logs: Vec<Arc<LogInner>>,
        tombstones: BTreeMap<TopicIdPartition, u64>,
        ends: RecoveredCounters,
    ) -> WalShared {
        let RecoveredCounters { durable_sequence, next_early_file } = ends;
        metrics.set_limits(&config);
        let budget = MemoryBudget::new(config.queue_bytes_max, config.tail_bytes_max);
        budget.charge_tail(logs.iter().map(|log| log.state().tail.bytes()).sum());
        let next_sequence = durable_sequence + 1;
        let damaged = logs.iter().filter(|log| log.state().is_damaged()).map(|log| log.id);
        let damaged = Mutex::new(damaged.collect());
        // Early files require syncs: without them, a frame could survive a power loss while the
        // batch it points to does not.
        let has_early =
            config.durability == Durability::Synced && config.early_bytes_min < u64::MAX;
        WalShared {
            early_files: has_early.then(|| EarlyFilePool::new(&config, next_early_file)),
            staging: TailStaging::new(&config),
            config,
            fs: Arc::clone(files.fs()),
            files,
            metrics,
            budget,
            pool,
            queue: Mutex::new(WriteQueue::new(next_sequence)),
            logs: Mutex::new(logs.into_iter().map(|log| (log.id, log)).collect()),
            readers: ReaderThreads::default(),
            durable_sequence: AtomicU64::new(durable_sequence),
            write_times: Mutex::default(),
            awaited_frames: AtomicUsize::new(0),
            disk_cost: Mutex::default(),
            sync_wanted: AtomicBool::new(false),
            roll_wanted: AtomicBool::new(false),
            spill_wanted: AtomicBool::new(false),
            spill_due_bytes: AtomicU64::new(0),
            spilled_since_miss: AtomicU64::new(u64::MAX / 2),
            spill_writes: AtomicU64::new(0),
            log_spills_wanted: AtomicBool::new(false),
            is_client_waiting: AtomicBool::new(false),
            may_have_truncated: AtomicBool::new(false),
            snapshot_ahead: AtomicBool::new(false),
            removal_ahead: AtomicBool::new(false),
            checkpoint_wanted: AtomicBool::new(false),
            unknown_suspect: AtomicBool::new(false),
            damaged,
            retention_wanted: Mutex::default(),
            compaction_wanted: Mutex::default(),
            allows_checkpoint_version_4: AtomicBool::new(false),
            pairing: None,
            swaps: Mutex::default(),
            repair_jobs: Mutex::default(),
            deletions: Mutex::default(),
            disk_full: Mutex::default(),
            log_start_waits: Mutex::default(),
            tombstones: Mutex::new(tombstones),
            close_error: Mutex::default(),
            is_writer_done: AtomicBool::new(false),
            wakers: Wakers::default(),
        }
    }

    pub(crate) fn queue(&self) -> MutexGuard<'_, WriteQueue> {
        lock(&self.queue)
    }

    pub(crate) fn logs(&self) -> MutexGuard<'_, BTreeMap<TopicIdPartition, Arc<LogInner>>> {
        lock(&self.logs)
    }

    /// Returns a copy of the list of logs, so that the caller does not hold the map's lock.
    pub(crate) fn all_logs(&self) -> Vec<Arc<LogInner>> {
        self.logs().values().cloned().collect()
    }

    pub(crate) fn durable_sequence(&self) -> u64 {
        self.durable_sequence.load(Ordering::Acquire)
    }

    pub(crate) fn set_durable_sequence(&self, sequence: u64) {
        let before = self.durable_sequence.swap(sequence, Ordering::AcqRel);
        assert!(
            before <= sequence,
            "the last synced WAL sequence went back from {before} to {sequence}"
        );
    }

    /// Returns the directory of the WAL files.
    pub(crate) fn wal_dir(&self) -> PathBuf {
        wal_dir(&self.config)
    }

    pub(crate) fn disk_cost(&self) -> DiskCost {
        *lock(&self.disk_cost)
    }

    /// Wakes the writer after an append, unless it waits for more frames.
    pub(crate) fn on_appended(&self) {
        let awaited = self.awaited_frames.load(Ordering::SeqCst);
        if awaited == 0 || self.queue().frames.len() >= awaited {
            self.wakers.writer.wake();
        }
    }

    /// Records the cost of a group commit that ended at `now`, and applies the new estimate.
    pub(crate) fn record_group(&self, bytes: GroupBytes, taken: Duration, now: Instant) {
        let mut cost = lock(&self.disk_cost);
        cost.record(bytes, taken, now);
        self.pool.set_skips_zeros(cost.are_zeros_costly(now));
        if let Some(early_files) = &self.early_files {
            let bytes_min = cost.own_sync_bytes_min(&self.config);
            early_files.set_own_sync_bytes_min(bytes_min);
            self.metrics.early_threshold.set(bytes_min as i64);
        }
        self.metrics.disk_remote.set(cost.is_remote().into());
        self.metrics.disk_round_trip.set(cost.round_trip().unwrap_or_default().as_secs_f64());
    }

    /// Returns the bytes that one background job may have in flight on the disk.
    pub(crate) fn background_bytes_max(&self) -> u64 {
        // With `wal.dir`, only early files bring a group commit to the segments' volume.
        let has_early_files = self.early_files.as_ref().is_some_and(|pool| pool.in_use() > 0);
        match self.config.wal_dir.is_none() || has_early_files {
            true => self.disk_cost().background_bytes_max(sync::now()),
            false => BACKGROUND_BYTES_MAX,
        }
    }

    /// Returns the directory of the checkpoint.
    pub(crate) fn checkpoint_dir(&self) -> PathBuf {
        checkpoint_dir(&self.config.dir)
    }

    /// Calls `done` once a checkpoint has made the log start offset `to` durable.
    pub(crate) fn wait_for_log_start(
        &self,
        log: &Arc<LogInner>,
        to: Offset,
        done: Box<dyn FnOnce() + Send>,
    ) {
        lock(&self.log_start_waits).push(LogStartWait { log: Arc::clone(log), to, done });
    }

    /// Takes the waits that are complete, because the checkpoint covers their offset or their log
    /// was removed.
    pub(crate) fn finished_log_start_waits(&self) -> Vec<LogStartWait> {
        let mut waits = lock(&self.log_start_waits);
        waits
            .extract_if(.., |wait| {
                wait.log.is_removed() || wait.log.state().entry.log_start >= wait.to
            })
            .collect()
    }

    pub(crate) fn has_log_start_waits(&self) -> bool {
        !lock(&self.log_start_waits).is_empty()
    }

    pub(crate) fn request_checkpoint(&self) {
        self.checkpoint_wanted.store(true, Ordering::Release);
        self.wakers.spill.wake();
    }

    /// Requests a spill of one log, without spilling the others.
    pub(crate) fn request_spill_of(&self, log: &LogInner) {
        log.is_spill_wanted.store(true, Ordering::Release);
        self.request_log_spills();
    }

    /// Requests a spill of the logs whose `is_spill_wanted` flag is set.
    pub(crate) fn request_log_spills(&self) {
        self.log_spills_wanted.store(true, Ordering::Release);
        self.wakers.spill.wake();
    }

    pub(crate) fn take_log_spills(&self) -> bool {
        self.log_spills_wanted.swap(false, Ordering::AcqRel)
    }

    /// Requests a retention check. A pending one of all logs stays one of all logs.
    pub(crate) fn request_retention(&self, mut check: RetentionCheck) {
        let mut wanted = lock(&self.retention_wanted);
        check.is_for_holds &= wanted.is_none_or(|pending| pending.is_for_holds);
        *wanted = Some(check);
        drop(wanted);
        self.wakers.spill.wake();
    }

    pub(crate) fn take_retention(&self) -> Option<RetentionCheck> {
        lock(&self.retention_wanted).take()
    }

    /// Requests a scan of all logs for those due for compaction.
    pub(crate) fn request_compaction(&self, time: CompactionTime) {
        *lock(&self.compaction_wanted) = Some(time);
        self.wakers.cleaner.wake();
    }

    pub(crate) fn take_compaction(&self) -> Option<CompactionTime> {
        lock(&self.compaction_wanted).take()
    }

    /// Requests that the spill thread swap in a compacted segment.
    pub(crate) fn request_swap(&self, job: SwapJob) {
        let mut mailbox = lock(&self.swaps);
        assert!(mailbox.job.is_none(), "the log cleaner queued two segment swaps at once");
        assert!(mailbox.outcome.is_none(), "the log cleaner ignored the result of a segment swap");
        mailbox.job = Some(job);
        drop(mailbox);
        self.wakers.spill.wake();
    }

    pub(crate) fn take_swap(&self) -> Option<SwapJob> {
        lock(&self.swaps).job.take()
    }

    pub(crate) fn send_swap_outcome(&self, outcome: SwapOutcome) {
        lock(&self.swaps).outcome = Some(outcome);
        self.wakers.cleaner.wake();
    }

    pub(crate) fn take_swap_outcome(&self) -> Option<SwapOutcome> {
        lock(&self.swaps).outcome.take()
    }

    /// Returns whether any thread is currently blocked by a full disk.
    pub(crate) fn is_disk_full(&self) -> bool {
        lock(&self.disk_full).needed().is_some()
    }

    /// Returns whether deleting files in the data directory would unblock a thread.
    pub(crate) fn is_data_disk_full(&self) -> bool {
        match self.config.wal_dir {
            Some(_) => lock(&self.disk_full).spill.is_some(),
            None => self.is_disk_full(),
        }
    }

    /// Records the bytes that a thread needs because the disk is full, or `None` once it has space
    /// again. Appends are rejected while any thread needs space.
    pub(crate) fn set_disk_full(&self, user: DiskUser, needed: Option<u64>) {
        let mut full = lock(&self.disk_full);
        let slot = match user {
            DiskUser::Preallocator => &mut full.preallocator,
            DiskUser::Spill => &mut full.spill,
            DiskUser::Writer => &mut full.writer,
        };
        if std::mem::replace(slot, needed).is_some() == needed.is_some() {
            return;
        }
        let wal_dir = self.config.wal_dir.as_ref().filter(|_| full.preallocator.is_some());
        let path = wal_dir.unwrap_or(&self.config.dir);
        let free = self.fs.free_bytes(path).unwrap_or_default();
        let all_needed = full.needed();
        self.metrics.disk_full.set(i64::from(all_needed.is_some()));
        match (needed, all_needed) {
            (Some(_), Some(needed)) => tracing::error!(
                path = %path.display(), free, needed,
                "disk full: appends are refused until there is room"
            ),
            (None, None) => tracing::info!(free, "disk no longer full: appends are accepted"),
            (_, Some(_)) | (Some(_), None) => {}
        }
        if !self.queue().is_closing {
            self.budget.set_rejection(all_needed.map(|needed| StorageError::DiskFull {
                free,
                needed,
                path: path.clone(),
            }));
        }
        drop(full);
        // Wake the writer, which may hold batches that cannot be written now.
        self.wakers.writer.wake();
    }

    /// Records that the writer has finished, and wakes the threads that exit after it.
    pub(crate) fn set_writer_done(&self) {
        self.is_writer_done.store(true, Ordering::Release);
        self.pool.cancel_zeroing();
        self.wakers.spill.wake();
        self.wakers.preallocator.wake();
        self.wakers.remover.wake();
        self.wakers.cleaner.wake();
    }

    pub(crate) fn is_writer_done(&self) -> bool {
        self.is_writer_done.load(Ordering::Acquire)
    }

    /// Rejects all further appends.
    pub(crate) fn close(&self) {
        self.queue().is_closing = true;
        self.readers.close();
        self.budget.set_rejection(Some(StorageError::Closed));
    }
}

impl WriteQueue {
    fn new(next_sequence: u64) -> WriteQueue {
        let frames = VecDeque::new();
        WriteQueue { frames, waiting_since: None, next_sequence, is_closing: false }
    }

    /// Appends a frame to the queue.
    pub(crate) fn push(&mut self, frame: QueuedFrame) {
        // Read the clock once per group, not once per frame.
        self.waiting_since.get_or_insert_with(sync::now);
        self.frames.push_back(frame);
    }

    /// Allocates the next sequence and returns a frame header with it.
    pub(crate) fn next_header(
        &mut self,
        kind: FrameKind,
        id: TopicIdPartition,
        leader_epoch: LeaderEpoch,
    ) -> FrameHeader {
        assert!(!self.is_closing, "a write was queued after the WAL began to shut down");
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        FrameHeader {
            kind,
            is_group_end: false,
            epoch: 0,
            sequence,
            id,
            leader_epoch,
            base_offset: Offset::ZERO,
            last_offset: Offset::ZERO,
            durable_through: 0,
            previous_sequence: 0,
            payload_bytes: 0,
        }
    }
}

impl LogInner {
    pub(crate) fn new(id: TopicIdPartition, state: LogState) -> LogInner {
        LogInner {
            id,
            durable_end: AtomicI64::new(state.durable_end.0),
            state: Mutex::new(state),
            observer: Mutex::new(None),
            settings: Mutex::default(),
            reader: Mutex::new(None),
            reported: Mutex::default(),
            segment_bytes: AtomicU64::new(0),
            lacks_summaries: AtomicBool::new(false),
            is_spill_wanted: AtomicBool::new(false),
            is_removed: AtomicBool::new(false),
            is_stray: AtomicBool::new(false),
            is_deleting: AtomicBool::new(false),
            is_deleted: AtomicBool::new(false),
            is_cleaning: AtomicBool::new(false),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, LogState> {
        lock(&self.state)
    }

    pub(crate) fn observer(&self) -> Option<Arc<dyn LogObserver>> {
        lock(&self.observer).clone()
    }

    pub(crate) fn set_observer(&self, observer: Option<Arc<dyn LogObserver>>) {
        *lock(&self.observer) = observer;
    }

    pub(crate) fn reader(&self) -> Option<Arc<SegmentReader>> {
        lock(&self.reader).clone()
    }

    pub(crate) fn set_reader(&self, reader: Option<Arc<SegmentReader>>) {
        *lock(&self.reader) = reader;
    }

    pub(crate) fn has_summaries(&self) -> bool {
        !self.lacks_summaries.load(Ordering::Acquire)
    }

    /// Publishes the size of the segments, unless that would read old ones.
    pub(crate) fn update_segment_bytes(&self) {
        // The lock keeps an older sum from replacing a newer one.
        if let Some(reader) = lock(&self.reader).as_ref().filter(|_| self.has_summaries()) {
            self.segment_bytes.store(reader.bytes(), Ordering::Release);
        }
    }

    /// Records that a damaged range is being logged, and returns whether this is the first time.
    pub(crate) fn mark_reported(&self, range: Range<Offset>) -> bool {
        let mut reported = lock(&self.reported);
        let is_new = !reported.contains(&range) && reported.len() < REPORTED_MAX;
        if is_new {
            reported.push(range);
        }
        is_new
    }

    /// Lets new damage at these offsets be logged again.
    pub(crate) fn forget_reported(&self, repaired: &Range<Offset>) {
        lock(&self.reported).retain(|range| !repaired.contains(&range.start));
    }

    pub(crate) fn settings(&self) -> LogSettings {
        lock(&self.settings).as_deref().copied().unwrap_or_default()
    }

    pub(crate) fn publish(&self, durable_end: Offset) {
        self.durable_end.store(durable_end.0, Ordering::Release);
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Acquire)
    }

    /// Returns whether the log is removed or marked as stray.
    pub(crate) fn is_removed_or_stray(&self) -> bool {
        self.is_removed() || self.is_stray.load(Ordering::Acquire)
    }

    /// Marks the log's files as being deleted, and returns whether this call was the first to do
    /// so.
    pub(crate) fn begin_deleting(&self) -> bool {
        assert!(
            self.is_removed(),
            "cannot delete the files of partition {}, which was not removed",
            self.id
        );
        !self.is_deleting.swap(true, Ordering::AcqRel)
    }

    pub(crate) fn is_deleting(&self) -> bool {
        self.is_deleting.load(Ordering::Acquire)
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.is_deleted.load(Ordering::Acquire)
    }
}

/// A request to swap a compacted segment into its log.
#[derive(Debug)]
pub(crate) struct SwapJob {
    pub(crate) log: Arc<LogInner>,
    /// The partition's truncation count when the cleaner read the log.
    pub(crate) truncation_count: u64,
    pub(crate) compacted: CompactedSegment,
}

/// The outcome of a segment swap.
#[derive(Debug)]
pub(crate) enum SwapOutcome {
    Swapped,
    /// The log has changed since it was compacted, so the result was discarded.
    Stale,
    Failed(DiskError),
}

/// A single-slot mailbox for segment swaps. The cleaner waits for each job's outcome before it
/// sends the next.
#[derive(Debug, Default)]
pub(crate) struct SwapMailbox {
    pub(crate) job: Option<SwapJob>,
    pub(crate) outcome: Option<SwapOutcome>,
}
