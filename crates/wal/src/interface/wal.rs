//! `Wal`, the entry point for one data directory: opens it, opens and removes partitions' logs, and
//! closes it.

use std::{
    collections::btree_map::Entry,
    io,
    ops::Range,
    sync::{Arc, Mutex, atomic::Ordering},
    task::{Poll, Waker},
    time::Duration,
};

use tidelog_journal::{
    env::{FileSystem, concurrently},
    error::DiskError,
};
use tidelog_types::{
    Offset, TopicIdPartition,
    replication_messages::{DamagedReplica, RecentSyncs},
};

use crate::{
    common::{
        compaction::{BatchRewriter, CleanerConfig, CompactionTime},
        config::{Durability, LogSettings, WalConfig},
        error::{ReadError, StorageError, WalError},
        metrics::WalMetrics,
        observer::LogObserver,
        paths::checkpoint_dir,
    },
    decisions::{log_state::LogState, retention::RetentionCheck},
    formats::{
        checkpoint::{PartitionEntry, redundant_copies},
        combined_snapshots,
    },
    interface::{
        partition_log::Log,
        recovery::{
            Recovery, recover,
            report::{Recovered, RecoveredPartition},
        },
        wal_directory,
        wal_shared::WalShared,
    },
    shared::{
        cleanup_reports::{BlockedRetention, CompactionBacklog},
        log::LogInner,
        memory_reservations::{Reservation, ReserveTicket},
        requests::{CleanerRequests, SpillRequests, WriterRequests},
    },
    sync::{self, JoinHandle, lock},
    threads::{
        Step,
        cleaner::Cleaner,
        preallocator::Preallocator,
        readers::ColdReader,
        remover::Remover,
        scrubber::{self, Scrubber},
        spawn, spawn_in_background, spawn_once,
        spill::Spill,
        summary_loader::SummaryLoader,
        writer::Writer,
    },
};

/// The number of live WAL files after startup above which a checkpoint is requested. Two are
/// expected: the previous run's last file and this run's first.
const FILES_AFTER_START_MAX: usize = 2;
/// The most partitions whose batches are replayed at once. Each needs a megabyte to read into.
const REPLAYS_MAX: usize = 8;
/// The most offsets in a replay that runs beside others. A replay holds all its batch headers in
/// memory, and a long one uses the disk well on its own.
const SHORT_REPLAY_OFFSETS_MAX: i64 = 32 << 10;
/// A spill pass that rolls this many segments takes long, however few bytes it has.
const MANY_ROLLS: usize = 256;

/// The write-ahead log and partition logs of one data directory. Clones share the same state.
#[derive(Debug, Clone)]
pub struct Wal {
    shared: Arc<WalShared>,

    running: Arc<WalResources>,
    latest_settings: Arc<Mutex<Arc<LogSettings>>>,
    last_run_ms: Option<i64>,
}

/// The resources that are released when the WAL closes: its threads and the directory lock.
struct WalResources {
    threads: Mutex<Vec<JoinHandle>>,
    directory: Mutex<Option<Box<dyn Send + Sync>>>,
}

impl std::fmt::Debug for WalResources {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Running")
    }
}

/// The state of each background thread, for the threads themselves or for a test or the simulator
/// to step.
#[derive(Debug)]
pub(crate) struct Steppers {
    pub(crate) writer: Writer,
    pub(crate) spill: Spill,
    pub(crate) preallocator: Preallocator,
    pub(crate) reader: ColdReader,
    pub(crate) remover: Remover,
    pub(crate) summaries: SummaryLoader,
}

impl Wal {
    /// Locks the directory, recovers, writes recovery's checkpoint and starts the threads.
    ///
    /// # Errors
    /// See [`DiskError`]. No thread is running after an error.
    pub fn open(
        config: WalConfig,
        fs: Arc<dyn FileSystem>,
        metrics: WalMetrics,
    ) -> Result<(Wal, Recovered), DiskError> {
        if config.durability == Durability::PageCache {
            tracing::warn!(
                "wal.durability=page-cache: a power failure can lose acknowledged records"
            );
        }
        let dir = config.dir.clone();
        let (wal, recovered, steppers) = Wal::open_stepped(config, fs, metrics)?;
        steppers.preallocator.check_free_space();
        if let Err(error) = wal.start(steppers) {
            let _ = wal.flush_and_close(); // the first error is the cause of any other
            return Err(DiskError::of("cannot start threads for the data directory", &dir, error));
        }
        Ok((wal, recovered))
    }

    /// Opens the WAL without starting threads. The caller steps the returned workers.
    pub(crate) fn open_stepped(
        config: WalConfig,
        fs: Arc<dyn FileSystem>,
        metrics: WalMetrics,
    ) -> Result<(Wal, Recovered, Steppers), DiskError> {
        let config = config.block_aligned();
        let directory = wal_directory::lock_both(&*fs, &config)?;
        // Recovery writes a new checkpoint.
        let checkpoint = checkpoint_dir(&config.dir).join(redundant_copies::NAMES[0]);
        let last_run_ms = fs.modified_ms(&checkpoint).ok();
        let Recovery { shared, chain, segments, recovered, checkpoint_number, pairing } =
            recover(config, fs, metrics)?;
        let combined_files =
            combined_snapshots::list(&*shared.fs, &checkpoint_dir(&shared.config.dir))?;
        shared.recover_truncated();
        let shared = Arc::new(shared);
        let steppers = Steppers {
            writer: Writer::new(shared.writer_parts(), chain, &shared.files),
            remover: Remover::new(shared.remover_parts()),
            spill: Spill::new(
                shared.spill_parts(),
                segments,
                checkpoint_number,
                pairing,
                combined_files,
            ),
            preallocator: Preallocator::new(shared.preallocator_parts()),
            summaries: SummaryLoader::new(shared.summary_loader_parts()),
            reader: ColdReader::new(shared.reader_parts()),
        };
        let directory = Mutex::new(Some(directory));
        let running = Arc::new(WalResources { threads: Mutex::default(), directory });
        let wal = Wal { shared, running, latest_settings: Arc::default(), last_run_ms };
        Ok((wal, recovered, steppers))
    }

    /// Returns when the previous process wrote its last checkpoint, in milliseconds since 1970.
    #[must_use]
    pub fn last_run_ms(&self) -> Option<i64> {
        self.last_run_ms
    }

    /// Opens a partition's log, creating it if it is new.
    ///
    /// # Errors
    /// [`WalError::Removing`] while an earlier removal of this id is not durable;
    /// [`WalError::Closed`].
    pub fn open_log(
        &self,
        id: TopicIdPartition,
        settings: LogSettings,
        observer: Arc<dyn LogObserver>,
    ) -> Result<Log, WalError> {
        if self.shared.queue.lock().is_closing {
            return Err(WalError::Closed);
        }
        let mut logs = self.shared.logs.lock();
        let inner = match logs.entry(id) {
            Entry::Occupied(found) if !found.get().is_open() => {
                return Err(WalError::Removing { id });
            }
            Entry::Occupied(found) => Arc::clone(found.get()),
            Entry::Vacant(vacant) => {
                let inner = Arc::new(LogInner::new(id, self.new_state(id)));
                Arc::clone(vacant.insert(inner))
            }
        };
        drop(logs);
        if inner.state().is_suspect {
            lock(&self.shared.damage.logs).insert(id); // recovery may not have seen this partition
        }
        self.apply_settings(&inner, settings);
        inner.set_observer(Some(observer));
        Ok(Log::new(inner, Arc::clone(&self.shared)))
    }

    /// Calls `open` for recovered partitions, several at once, because [`Log::headers_from`] waits
    /// for the disk. Returns the results in any order.
    pub fn open_concurrently<T: Send, R: Send>(
        &self,
        partitions: Vec<(RecoveredPartition, T)>,
        open: impl Fn(RecoveredPartition, T) -> R + Sync,
    ) -> Vec<R> {
        let (short, long): (Vec<_>, Vec<_>) = partitions.into_iter().partition(|(found, _)| {
            let snapshot_end = found.snapshot.as_ref().map(|snapshot| snapshot.end_offset);
            let from = snapshot_end.unwrap_or(found.log_start_offset);
            found.log_end_offset.0 - from.0 <= SHORT_REPLAY_OFFSETS_MAX
        });
        let jobs = self.shared.config.open_files_max.read_jobs().min(REPLAYS_MAX);
        let open = |(found, item)| open(found, item);
        let mut opened = concurrently(&*self.shared.fs, jobs, short, open);
        opened.extend(long.into_iter().map(open));
        opened
    }

    /// Declares that every partition in the metadata at startup has been opened, so that partitions
    /// opened later are really new and not suspect.
    pub fn all_known_opened(&self) {
        self.shared.files.buffers().clear(); // those of the replays
        if self.shared.logs.has_lost_frames.swap(false, Ordering::AcqRel) {
            self.shared.spill.request_spill_of_all();
        }
        // Every startup creates a WAL file. Without a checkpoint, one unspilled batch would pin the
        // nearly empty files of all later startups.
        if self.shared.pool.live_files().len() > FILES_AFTER_START_MAX {
            self.shared.spill.request_spill_of_all();
        }
    }

    /// Starts a retention check of all logs as of `now_ms`, in milliseconds since 1970. Returns
    /// immediately.
    pub fn run_retention(&self, now_ms: i64) {
        let retention = Some(RetentionCheck { now_ms, is_for_holds: false });
        self.shared.spill.send(SpillRequests { retention, ..Default::default() });
    }

    /// Like [`Wal::run_retention`], for the logs whose retention waits for groups.
    pub fn run_retention_of_holds(&self, now_ms: i64) {
        let retention = Some(RetentionCheck { now_ms, is_for_holds: true });
        self.shared.spill.send(SpillRequests { retention, ..Default::default() });
    }

    /// Returns the logs whose retention a future date has stopped, as of their last check.
    #[must_use]
    pub fn blocked_retention(&self) -> Vec<(TopicIdPartition, BlockedRetention)> {
        lock(&self.shared.reports.blocked_retention).clone().into_iter().collect()
    }

    /// Starts to remove all deleted records that the WAL's files and reused segment files hold now.
    /// Returns immediately.
    pub fn run_erasure(&self) {
        self.shared.writer.send(WriterRequests { erase: true, ..Default::default() });
        self.shared.spill.send(SpillRequests { erase: true, ..Default::default() });
    }

    /// Requests a checkpoint if a partition's high watermark is above the stored one. Returns
    /// without waiting for it.
    pub fn store_high_watermarks(&self) {
        if self.shared.disk_space.is_full() {
            return;
        }
        let mut is_due = false;
        let mut truncated = Vec::new();
        for log in self.shared.logs.all() {
            let Some(observer) = log.observer() else { continue };
            let high_watermark = observer.high_watermark();
            let state = log.state();
            let storable = match self.shared.config.durability {
                Durability::Synced => state.durable_end,
                Durability::PageCache => state.spilled_end,
            };
            is_due |= high_watermark.min(storable) > state.entry.high_watermark;
            // Replaying a truncation lowers the stored high watermark, so spill past its frame.
            if state.last_truncation_sequence > state.entry.spilled_through {
                truncated.push(log.id);
                is_due = true;
            }
        }
        if is_due {
            self.shared.spill.send(SpillRequests::of_logs(truncated));
        }
    }

    /// Starts the log cleaner thread, which compacts the logs that `run_compaction` finds due.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub fn start_cleaner(
        &self,
        rewriter: Arc<dyn BatchRewriter>,
        config: CleanerConfig,
    ) -> io::Result<()> {
        let mut cleaner = self.cleaner(rewriter, config);
        let step = move || cleaner.step();
        let thread = spawn_in_background("wal-cleaner", &self.shared.cleaner, step)?;
        lock(&self.running.threads).push(thread);
        Ok(())
    }

    /// Starts a scan for logs that are due for compaction. Returns immediately.
    pub fn run_compaction(&self, time: CompactionTime) {
        self.shared.cleaner.send(CleanerRequests { compaction: Some(time), ..Default::default() });
    }

    /// Returns the log whose compaction is most behind, if any is due.
    #[must_use]
    pub fn compaction_backlog(&self) -> Option<CompactionBacklog> {
        lock(&self.shared.reports.compaction_backlog).clone()
    }

    /// Changes a partition's settings, effective from its next batch and its next retention check.
    pub fn update_settings(&self, id: TopicIdPartition, settings: LogSettings) {
        if let Some(log) = self.shared.logs.lock().get(&id) {
            self.apply_settings(log, settings);
        }
    }

    /// A topic's partitions get their settings one after the other, and share one copy of them.
    fn apply_settings(&self, log: &LogInner, settings: LogSettings) {
        let mut latest = lock(&self.latest_settings);
        if **latest != settings {
            *latest = Arc::new(settings);
        }
        *lock(&log.settings) = Some(Arc::clone(&latest));
    }

    /// Removes a partition's log and deletes its files in the background. The id cannot be reused
    /// until the removal is durable.
    ///
    /// # Errors
    /// [`WalError::Closed`] when there is no such log.
    pub fn remove_log(&self, id: TopicIdPartition) -> Result<(), WalError> {
        let log = self.shared.logs.lock().get(&id).cloned().ok_or(WalError::Closed)?;
        {
            // Hold both locks, so that no append is between its removal check and queuing its
            // frame.
            let _state = log.state();
            let _queue = self.shared.queue.lock();
            log.life.remove();
        }
        log.set_observer(None);
        self.shared.spill.request_checkpoint();
        Ok(())
    }

    /// Retires, in the background, an unopened log whose partition is not in the metadata. Its
    /// files are kept, in a directory renamed as stray.
    ///
    /// # Errors
    /// [`WalError::Closed`] when there is no such log.
    pub fn mark_log_stray(&self, id: TopicIdPartition) -> Result<(), WalError> {
        let log = self.shared.logs.lock().get(&id).cloned().ok_or(WalError::Closed)?;
        assert!(
            log.observer().is_none(),
            "cannot mark partition {} as stray while it is in use",
            log.id
        );
        log.life.mark_stray();
        self.shared.spill.request_spill_of_all();
        Ok(())
    }

    /// Reserves memory for an append, in FIFO order. If pending, `waker` is woken when the caller
    /// should poll again with the same ticket. A request larger than the limit is granted when
    /// nothing else is reserved.
    pub fn poll_reserve(
        &self,
        ticket: &mut ReserveTicket,
        bytes: u64,
        waker: &Waker,
    ) -> Poll<Result<Reservation, StorageError>> {
        let polled = self.shared.budget.poll_reserve(ticket, bytes, waker);
        if polled.is_pending() {
            self.shared.spill.wake();
        }
        polled
    }

    /// Reserves memory for an append without waiting, if it fits after all queued waiters.
    ///
    /// # Errors
    /// [`StorageError::DiskFull`], [`StorageError::Closed`].
    pub fn try_reserve(&self, bytes: u64) -> Result<Option<Reservation>, StorageError> {
        self.shared.budget.try_reserve(bytes)
    }

    /// Runs `append`, and wakes the WAL writer only afterwards. An idle writer then syncs all its
    /// batches in one group, instead of starting a group with the first.
    pub fn append_together<T>(
        &self,
        mut reservation: Reservation,
        append: impl FnOnce(&mut Reservation) -> T,
    ) -> T {
        reservation.defers_wakeup = true;
        let appended = append(&mut reservation);
        self.shared.on_appended();
        appended
    }

    /// Returns the total and the free bytes of the data directory's file system. Each is `None` if
    /// the system does not report it.
    #[must_use]
    pub fn disk_bytes(&self) -> (Option<u64>, Option<u64>) {
        let (fs, dir) = (&self.shared.fs, &self.shared.config.dir);
        (fs.total_bytes(dir).ok(), fs.free_bytes(dir).ok())
    }

    /// Returns whether less than `percent` of the data disk is free, as `df` counts. Blocks.
    #[must_use]
    pub fn has_less_free_than(&self, percent: u64) -> bool {
        self.shared.disk_space.has_less_free_than(percent)
    }

    /// Updates [`Wal::lacks_room_for_grace`]. Blocks on the disk.
    pub fn measure_room_for_grace(&self) {
        self.shared.disk_space.measure_room_for_grace();
    }

    /// Returns whether less than [`WalConfig::grace_free_percent_min`] was free at the last
    /// measurement.
    #[must_use]
    pub fn lacks_room_for_grace(&self) -> bool {
        self.shared.disk_space.lacks_room_for_grace()
    }

    /// Returns the error with which appends are currently rejected, if any: the disk is full, or
    /// the WAL is closed.
    #[must_use]
    pub fn append_error(&self) -> Option<StorageError> {
        self.shared.budget.rejection()
    }

    /// Verifies the first batches of a range in a partition's segments, as the scrub does, and
    /// returns the offset at which to continue. [`Wal::damaged_logs`] then has any damage. Blocks.
    ///
    /// # Errors
    /// If the log is closed, or a segment can't be read now.
    pub fn verify_segments(
        &self,
        id: TopicIdPartition,
        offsets: Range<Offset>,
    ) -> Result<Offset, ReadError> {
        let log = self.shared.logs.lock().get(&id).cloned().ok_or(ReadError::Closed)?;
        let (next, _) = scrubber::verify(&log, offsets, &self.shared.damage)?;
        Ok(next)
    }

    /// Returns the partitions that are suspect or have damaged records.
    #[must_use]
    pub fn damaged_logs(&self) -> Vec<DamagedReplica> {
        let ids = lock(&self.shared.damage.logs).clone();
        let check = |id: TopicIdPartition| {
            let log = self.shared.logs.lock().get(&id).cloned().filter(|log| !log.is_removed())?;
            let state = log.state();
            state.is_damaged().then(|| DamagedReplica::new(id, state.is_suspect))
        };
        ids.into_iter().filter_map(check).collect()
    }

    /// Returns how long the current group commit has been in flight, if there is one.
    #[must_use]
    pub fn write_in_flight_for(&self) -> Option<Duration> {
        lock(&self.shared.disk_load.write_times).in_flight_for(sync::now())
    }

    /// Returns whether appends wait for more than the next sync: behind a long queue, for memory,
    /// or for a new WAL file. A full disk doesn't count.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        let (queue_bytes, _) = self.shared.budget.used();
        let is_waiting = queue_bytes > self.shared.config.commit_bytes_max
            || self.shared.budget.has_waiters()
            || (queue_bytes > 0 && self.write_in_flight_for().is_none());
        is_waiting && !self.shared.disk_space.is_full()
    }

    /// Returns whether the tail cache is filling while the spill creates many small segments, as
    /// for a copy of a quiet topic's history. Appends that nobody waits for should pause.
    #[must_use]
    pub fn is_spill_congested(&self) -> bool {
        self.shared.files.rolls.load(Ordering::Relaxed) >= MANY_ROLLS
            && self.shared.budget.pressure().tail_bytes > self.shared.config.tail_bytes_max / 4
    }

    /// Returns a number that grows whenever the disk completes work that appends may wait for: a
    /// WAL sync, a part of a spill, or a part of a new WAL file.
    #[must_use]
    pub fn disk_progress(&self) -> u64 {
        self.shared.queue.durable_sequence()
            + self.shared.spill_status.writes.load(Ordering::Relaxed)
            + self.shared.pool.zeroing_writes()
    }

    /// Returns whether the latest WAL writes each took well over a quarter of `timeout`, and longer
    /// than `timeout` together.
    #[must_use]
    pub fn is_disk_slow(&self, timeout: Duration) -> bool {
        lock(&self.shared.disk_load.write_times).is_slow(sync::now(), timeout)
    }

    /// Summarises the group commits since the last summary, if there is a new one.
    #[must_use]
    pub fn take_recent_syncs(&self) -> Option<RecentSyncs> {
        let budget = &self.shared.budget;
        let (queue_bytes, _) = budget.used();
        // The queue includes the group in flight and the next one.
        let has_backlog =
            queue_bytes > 2 * self.shared.config.commit_bytes_max || budget.has_waiters();
        lock(&self.shared.disk_load.write_times).take_summary(has_backlog)
    }

    /// Writes the queued frames, spills everything to segments, writes a checkpoint and stops the
    /// threads.
    ///
    /// # Errors
    /// [`DiskError::DiskFull`] if the spill does not fit on the disk. The data then stays in the
    /// WAL, except for frames that did not fit there either, which were never acknowledged.
    pub fn flush_and_close(&self) -> Result<(), DiskError> {
        self.shared.close();
        self.shared.files.is_closing.store(true, Ordering::Relaxed);
        let mut threads = std::mem::take(&mut *lock(&self.running.threads)).into_iter();
        self.shared.writer.wake();
        // Join the writer first, because the other threads still have to process its last frames.
        if let Some(writer) = threads.next() {
            writer.join();
        }
        self.shared.set_writer_done();
        threads.for_each(JoinHandle::join);
        self.finish_close()
    }

    /// Releases the directory lock after the threads have exited, and returns any error from the
    /// final write or spill.
    pub(crate) fn finish_close(&self) -> Result<(), DiskError> {
        lock(&self.running.directory).take();
        match lock(&self.shared.shutdown.error).take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    pub(crate) fn shared(&self) -> &Arc<WalShared> {
        &self.shared
    }

    /// Creates the log cleaner, for its thread or for a test to step.
    pub(crate) fn cleaner(
        &self,
        rewriter: Arc<dyn BatchRewriter>,
        config: CleanerConfig,
    ) -> Cleaner {
        Cleaner::new(self.shared.cleaner_parts(), rewriter, config)
    }

    fn start(&self, steppers: Steppers) -> io::Result<()> {
        let Steppers {
            mut writer,
            mut spill,
            mut preallocator,
            reader,
            mut remover,
            mut summaries,
        } = steppers;
        writer.measures_disk = true;
        let shared = &self.shared;
        let mut threads = lock(&self.running.threads);
        threads.push(spawn("wal-writer", &shared.writer, move || writer.step())?);
        threads.push(spawn("wal-spill", &shared.spill, move || spill.step())?);
        threads.push(spawn("wal-filler", &shared.preallocator, move || {
            preallocator.resize_and_step(sync::now())
        })?);
        threads.push(spawn_once("wal-reader", move || reader.serve())?);
        threads.push(spawn_once("wal-summaries", move || while summaries.step() != Step::Done {})?);
        threads.push(spawn("wal-remover", &shared.remover, move || remover.step())?);
        Ok(())
    }

    /// Creates the state of a partition that recovery did not find: it is either new, or was lost
    /// entirely.
    fn new_state(&self, id: TopicIdPartition) -> LogState {
        let spilled_through =
            lock(&self.shared.logs.removal_entries).remove(&id).unwrap_or_default();
        let mut state = LogState::from_entry(PartitionEntry::fresh(spilled_through));
        state.is_suspect = self.shared.logs.has_lost_frames.load(Ordering::Acquire);
        state
    }
}

impl Scrubber {
    /// Continues the pass of the previous process, or begins one. `now` is the time since 1970.
    #[must_use]
    pub fn open(wal: &Wal, now: Duration) -> Scrubber {
        Scrubber::new(wal.shared.scrubber_parts(), now)
    }
}
