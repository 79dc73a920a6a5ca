//! The spill thread: moves durable batches from the WAL to segments, writes the checkpoint, and
//! recycles WAL files.
//!
//! `spill_plan` decides what a pass does and in which order; this module executes it. A truncation
//! between two effects is detected through the partition's truncation count. Only this thread
//! writes segments and checkpoints, with short-lived threads that end within one effect.

mod enforce_retention;
mod erase_stale_records;
mod full_disk;
mod pass_schedule;
mod rename_stray_log_dirs;
mod store_aborts;
mod swap_compacted;
mod swap_repaired;
mod tail_cache_eviction;
mod unlink_and_trim_files;
mod write_combined_snapshot;
mod write_producer_snapshots;
mod write_segments;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use tidelog_journal::{
    chain::FilePool,
    env::FileSystem,
    error::{DiskError, Fatal},
};
use tidelog_types::{Offset, TopicIdPartition};

use self::{
    enforce_retention::RetentionScan,
    erase_stale_records::StaleEarlyFile,
    pass_schedule::PassSchedule,
    tail_cache_eviction::{Evictable, MemoryPeaks},
    write_combined_snapshot::CombinedFiles,
};
use crate::{
    common::{
        config::{Durability, WalConfig},
        metrics::WalMetrics,
        observer::Snapshot,
        paths::checkpoint_dir,
    },
    decisions::{
        log_state::SegmentTruncation,
        spill_pace::SpillPace,
        spill_plan::{
            CheckpointContext, FollowUpPass, LogDisposition, NewEntry, PartitionOutcome, PassStart,
            SpillEffect, SpilledBatches, TakenSnapshot, up_to_checkpoint,
            up_to_log_start_checkpoint,
        },
    },
    files::{
        early_segments::{EarlyFile, EarlyFilePool},
        file_cache::FileCache,
        segment::Segments,
    },
    formats::checkpoint::{Checkpoint, pairing::Pairing},
    shared::{
        cleanup_reports::CleanupReports,
        direct_io_buffers::TailStaging,
        disk_load::DiskLoad,
        disk_space::{DiskSpace, DiskUser},
        lifecycle::Lifecycle,
        log::LogInner,
        log_table::LogTable,
        mailbox::{Mailbox, Sender},
        memory_reservations::MemoryBudget,
        requests::{CleanerRequests, RemoverRequests, SpillRequests, WriterRequests},
        shutdown::Shutdown,
        spill_status::SpillStatus,
        write_queue::WriteQueue,
    },
    sync::{self, lock},
    threads::Step,
};

#[cfg(not(test))]
use crate::decisions::spill_plan::{
    checkpoint_partition, from_checkpoint_on, list_combined_snapshot,
};
// Tests use wrappers of these functions that can plant a bug by disabling one crash rule.
#[cfg(test)]
use crate::tests::planted_bugs::{
    checkpoint_partition, from_checkpoint_on, list_combined_snapshot,
};

/// The shared parts that the spill thread may touch.
#[derive(Debug)]
pub(crate) struct SpillParts {
    pub(crate) config: Arc<WalConfig>,
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) metrics: Arc<WalMetrics>,
    pub(crate) files: Arc<FileCache>,
    pub(crate) pool: Arc<FilePool>,
    pub(crate) early_files: Option<Arc<EarlyFilePool>>,
    pub(crate) staging: Arc<TailStaging>,
    pub(crate) budget: Arc<MemoryBudget>,
    pub(crate) queue: Arc<WriteQueue>,
    pub(crate) logs: Arc<LogTable>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) disk_load: Arc<DiskLoad>,
    pub(crate) spill_status: Arc<SpillStatus>,
    pub(crate) reports: Arc<CleanupReports>,
    pub(crate) shutdown: Arc<Shutdown>,
    pub(crate) mailbox: Mailbox<SpillRequests>,
    pub(crate) writer: Sender<WriterRequests>,
    pub(crate) preallocator: Sender<()>,
    pub(crate) remover: Sender<RemoverRequests>,
    pub(crate) cleaner: Sender<CleanerRequests>,
}

/// The state of the spill thread.
#[derive(Debug)]
pub(crate) struct Spill {
    shared: Arc<SpillParts>,
    /// The requests that are not served yet. Here the thread also adds those of its own that must
    /// not wake it, such as the retry after a full disk.
    requests: SpillRequests,
    segments: BTreeMap<TopicIdPartition, Segments>,
    /// The early files that no frame needs but that could not be unlinked yet.
    unneeded_early_files: Vec<Arc<EarlyFile>>,
    /// The early files that the last erasure waits for.
    stale_early_files: Vec<StaleEarlyFile>,
    /// The partitions that have oversized segment files to trim.
    untrimmed: BTreeSet<TopicIdPartition>,
    /// The partition that was trimmed last, for round-robin order.
    last_trimmed: Option<TopicIdPartition>,
    /// Whether the last step trimmed a file, so that the next step should follow soon.
    is_trimming: bool,
    pass: Option<SpillPass>,
    retention_scan: Option<RetentionScan>,
    /// The logs that the last retention scan has skipped, because they lacked summaries.
    deferred_retention: Option<RetentionScan>,
    /// Whether the last pass has left segments below a log start offset to the next one.
    has_undropped: bool,
    /// The spilled batches that are still cached for readers, in eviction order.
    evictable: VecDeque<Evictable>,
    evictable_bytes: u64,
    /// Whether most of the bytes in the last pass were in early files and needed no copy.
    is_mostly_early: bool,
    schedule: PassSchedule,
    peaks: MemoryPeaks,
    combined: CombinedFiles,
    /// The durable sequence of the last pass that was checkpointed.
    last_pass: u64,
    /// The last checkpoint's durable sequence, if that checkpoint left no frame unspilled.
    fully_spilled_through: Option<u64>,
    /// The number of the last checkpoint, even if writing it failed.
    checkpoint_number: u64,
    /// What each checkpoint records about `wal.dir`.
    pairing: Option<Pairing>,
    /// Whether the WAL is closing and everything is checkpointed.
    is_flushed: bool,
    /// Whether the last checkpoint failed to update some log's files of aborts.
    is_abort_store_failing: bool,
}

/// A spill pass in progress.
#[derive(Debug)]
struct SpillPass {
    /// The effects that remain to be executed.
    effects: VecDeque<SpillEffect>,
    /// The WAL's state when the pass began.
    pass_start: PassStart,
    /// The logs that the pass spills. Once the checkpoint is prepared, all the logs in it.
    logs: BTreeMap<TopicIdPartition, Arc<LogInner>>,
    parts: BTreeMap<TopicIdPartition, PartitionSpill>,
    /// The logs whose log start offsets the pass records without spilling them.
    trimmed: Vec<Arc<LogInner>>,
    /// In a reclaim pass, those offsets as they were at its start.
    forced_starts: BTreeMap<TopicIdPartition, Offset>,
    /// The entries of the combined snapshot that the pass has written, if any.
    combined: BTreeMap<TopicIdPartition, TakenSnapshot>,
    pace: SpillPace,
    started: Instant,
    /// Whether the pass's checkpoint covers all frames.
    covers_all_frames: bool,
    /// Whether this is a reclaim pass: the disk is full, so it spills nothing and only writes a
    /// checkpoint that lets files be deleted.
    is_reclaim: bool,
}

/// One partition's state during a spill pass, which moves durable batches from the WAL to segment
/// files.
#[derive(Debug)]
struct PartitionSpill {
    spilled: SpilledBatches,
    evictable: Vec<Evictable>,
    /// The size of the batches that were in early files and needed no copy.
    early_bytes: u64,
    /// The producer snapshot to write, until it has been written.
    snapshot: Option<Snapshot>,
}

impl Spill {
    pub(crate) fn new(
        shared: SpillParts,
        segments: BTreeMap<TopicIdPartition, Segments>,
        checkpoint_number: u64,
        pairing: Option<Pairing>,
        combined_files: Vec<u64>,
    ) -> Spill {
        let if_untrimmed = |(id, segments): (&TopicIdPartition, &Segments)| {
            segments.has_untrimmed().then_some(*id)
        };
        let spill = Spill {
            schedule: PassSchedule::new(shared.budget.pressure().tail_bytes),
            peaks: MemoryPeaks::default(),
            combined: CombinedFiles::new(combined_files),
            untrimmed: segments.iter().filter_map(if_untrimmed).collect(),
            last_trimmed: None,
            is_trimming: false,
            deferred_retention: None,
            has_undropped: false,
            last_pass: 0,
            fully_spilled_through: None,
            checkpoint_number,
            pairing,
            shared: Arc::new(shared),
            requests: SpillRequests::default(),
            segments,
            unneeded_early_files: Vec::new(),
            stale_early_files: Vec::new(),
            pass: None,
            retention_scan: None,
            evictable: VecDeque::new(),
            evictable_bytes: 0,
            is_mostly_early: false,
            is_flushed: false,
            is_abort_store_failing: false,
        };
        spill.count_segments();
        spill
    }

    /// Executes the next effect of the current pass, or starts a new pass if one is due.
    pub(crate) fn step(&mut self) -> Result<Step, Fatal> {
        self.shared.mailbox.receive(&mut self.requests);
        if self.pass.is_none() {
            self.shared.files.rolls.store(0, Ordering::Relaxed);
        }
        let mut pass = match self.pass.take() {
            Some(pass) => pass,
            None if self.swap_in_compacted()? || self.run_repair_job()? => return Ok(Step::Worked),
            None => {
                self.begin_erasure()?;
                let is_scanning = !self.shared.shutdown.is_writer_done() && self.step_retention();
                // The logs' observers may have sent requests during the retention check.
                self.shared.mailbox.receive(&mut self.requests);
                match self.next_pass(is_scanning) {
                    Ok(pass) => pass,
                    Err(Step::Done) => return Ok(Step::Done),
                    Err(step) => {
                        self.evict_between_passes();
                        return if is_scanning {
                            Ok(Step::Worked)
                        } else {
                            self.trim_while_idle(step)
                        };
                    }
                }
            }
        };
        let effect =
            pass.effects.pop_front().expect("a running flush to segments must have a step left");
        match self.execute(effect, &mut pass) {
            Ok(()) => {
                self.pass = Some(pass).filter(|pass| !pass.effects.is_empty());
                Ok(Step::Worked)
            }
            Err(DiskError::Fatal(fatal)) => Err(fatal),
            Err(error) => self.on_disk_error(error, &pass),
        }
    }

    /// Handles a retriable disk error. On a full disk, frees what it can and retries later. If the
    /// pass began during shutdown, reports the error instead.
    fn on_disk_error(&mut self, error: DiskError, failed: &SpillPass) -> Result<Step, Fatal> {
        self.evict(0);
        if matches!(error, DiskError::DiskFull { .. }) {
            self.undo_partial_spill()?;
            self.seal_all_wanted()?;
            self.trim_all()?;
            let (_, tail_bytes) = self.shared.budget.used();
            let unspilled = tail_bytes.saturating_sub(self.evictable_bytes);
            self.shared.disk_space.set_full(DiskUser::Spill, Some(unspilled));
            if !failed.is_reclaim && self.can_reclaim_space() {
                self.pass = Some(self.reclaim_pass());
                return Ok(Step::Worked);
            }
        } else {
            tracing::warn!(%error, "cannot flush the WAL to segments now; trying again");
        }
        self.requests.spill_all = true;
        if failed.pass_start.is_closing {
            *lock(&self.shared.shutdown.error) = Some(error);
            self.is_flushed = true;
        } else if self.shared.shutdown.is_writer_done() {
            return Ok(Step::Worked); // the disk may have room by now
        }
        Ok(Step::Idle)
    }

    /// Begins the pass that is due, or returns as the error the step result to return if none is.
    fn next_pass(&mut self, is_scanning: bool) -> Result<SpillPass, Step> {
        match self.due_log_starts() {
            Some(logs) => Ok(self.log_start_pass(logs)),
            None => self.due_logs(is_scanning).map(|logs| self.begin_pass(logs)),
        }
    }

    fn log_start_pass(&self, trimmed: Vec<Arc<LogInner>>) -> SpillPass {
        SpillPass { trimmed, ..self.new_pass(Vec::new(), up_to_log_start_checkpoint()) }
    }

    fn reclaim_pass(&self) -> SpillPass {
        let new_start = |log: Arc<LogInner>| {
            let start = log.state().uncheckpointable_start()?;
            Some(((log.id, start), log))
        };
        let (forced_starts, trimmed) =
            self.shared.logs.all().into_iter().filter_map(new_start).unzip();
        SpillPass { is_reclaim: true, forced_starts, ..self.log_start_pass(trimmed) }
    }

    fn begin_pass(&mut self, logs: Vec<Arc<LogInner>>) -> SpillPass {
        if self.shared.config.durability == Durability::PageCache {
            // Only synced batches can be spilled, so request a sync for the next pass to benefit
            // from.
            self.shared.writer.send(WriterRequests { sync: true, ..Default::default() });
        }
        self.peaks.record(self.shared.budget.pressure().tail_bytes);
        self.schedule.on_pass();
        self.new_pass(logs, up_to_checkpoint())
    }

    fn new_pass(&self, logs: Vec<Arc<LogInner>>, effects: Vec<SpillEffect>) -> SpillPass {
        let logs: BTreeMap<_, _> = logs.into_iter().map(|log| (log.id, log)).collect();
        let pass_start = PassStart {
            durable_sequence: self.shared.queue.durable_sequence(),
            snapshot_interval: self.snapshot_interval(),
            is_closing: self.shared.shutdown.is_writer_done(),
        };
        let (started, cost) = (sync::now(), self.shared.disk_load.cost());
        self.shared.files.set_remote(cost.is_remote());
        SpillPass {
            effects: effects.into(),
            pass_start,
            pace: SpillPace::new(
                logs.values().map(|log| log.state().tail.unspilled_bytes()),
                self.visits_per_second(),
                cost.is_remote(),
                self.wal_writes(),
                started,
            ),
            logs,
            parts: BTreeMap::new(),
            trimmed: Vec::new(),
            forced_starts: BTreeMap::new(),
            combined: BTreeMap::new(),
            started,
            covers_all_frames: false,
            is_reclaim: false,
        }
    }

    fn execute(&mut self, effect: SpillEffect, pass: &mut SpillPass) -> Result<(), DiskError> {
        match effect {
            SpillEffect::WriteSegments => {
                self.check_room(pass)?;
                self.write_segments(pass)
            }
            SpillEffect::WriteSnapshots => {
                self.write_snapshots(pass)?;
                Ok(self.write_combined_snapshot(pass)?)
            }
            SpillEffect::WriteSnapshotsOfStarts => Ok(self.write_snapshots_of_starts(pass)?),
            SpillEffect::SyncSegments => self.sync_segments(pass.parts.keys().copied()),
            SpillEffect::PrepareCheckpoint => {
                self.prepare_checkpoint(pass);
                Ok(())
            }
            SpillEffect::WriteCheckpoint(checkpoint) => self.write_checkpoint(&checkpoint, pass),
            SpillEffect::InstallEntries(entries) => self.install_entries(entries, pass),
            SpillEffect::TruncateSegments(truncations) => self.truncate_segments(truncations, pass),
            SpillEffect::DropSegments(log_starts) => self.drop_segments(log_starts, pass),
            SpillEffect::RemovePartitions(ids, removal_sequence) => {
                self.remove_partitions(&ids, removal_sequence, pass)?;
                self.shared.remover.wake();
                Ok(())
            }
            SpillEffect::RecycleFiles { oldest_needed } => self.recycle(oldest_needed, pass),
            SpillEffect::StoreAborts => self.store_aborts(pass),
            SpillEffect::RenameStrayLogs => self.rename_stray_logs(pass),
        }
    }

    fn prepare_checkpoint(&mut self, pass: &mut SpillPass) {
        // Read this before the durable sequence: if the writer was done by then, that sequence is
        // final.
        let is_closed = self.shared.shutdown.is_writer_done();
        let context = CheckpointContext {
            pass_sequence: pass.pass_start.durable_sequence,
            durable_sequence: self.shared.queue.durable_sequence(),
            durability: self.shared.config.durability,
            forced_start: None,
        };
        // Read both before listing the logs, so that a partition opened concurrently is either in
        // the list or covered by these two.
        let has_lost_frames = self.shared.logs.has_lost_frames.load(Ordering::Acquire);
        let removal_entries = lock(&self.shared.logs.removal_entries).clone();
        pass.logs = self.shared.logs.lock().clone();
        let mut parts = std::mem::take(&mut pass.parts);
        let outcomes: Vec<PartitionOutcome> = pass
            .logs
            .values()
            .map(|log| {
                if let Some(taken) = pass.combined.remove(&log.id) {
                    list_combined_snapshot(&mut log.state(), taken);
                }
                let forced_start = pass.forced_starts.get(&log.id).copied();
                let context = CheckpointContext { forced_start, ..context };
                self.checkpoint_log(log, parts.remove(&log.id), context)
            })
            .collect();
        if pass.trimmed.iter().any(|log| log.state().uncheckpointable_start().is_some()) {
            self.shared.mailbox.request_checkpoint(); // no snapshot covers that offset yet
        }
        // An idle WAL then gets another pass, which writes the trimmed logs' own snapshots.
        pass.covers_all_frames = pass.trimmed.is_empty()
            && outcomes
                .iter()
                .all(|outcomes| outcomes.is_removed || outcomes.oldest_needed.is_none());
        self.checkpoint_number += 1;
        let head = Checkpoint {
            number: self.checkpoint_number,
            durable_sequence: context.durable_sequence,
            has_lost_frames,
            is_closed,
            pairing: self.pairing.clone(),
            ..Checkpoint::default()
        };
        pass.effects.extend(from_checkpoint_on(head, removal_entries, &outcomes));
    }

    fn checkpoint_log(
        &mut self,
        log: &Arc<LogInner>,
        part: Option<PartitionSpill>,
        context: CheckpointContext,
    ) -> PartitionOutcome {
        let observed = observe_high_watermark(log);
        let mut state = log.state();
        if let Some((truncation_count, high_watermark)) = observed
            && state.truncation_count == truncation_count
        {
            state.high_watermark = high_watermark.min(state.durable_end);
        }
        let spilled = part.as_ref().map(|part| part.spilled);
        let disposition = match log.life.stage() {
            Lifecycle::Open => LogDisposition::Kept,
            Lifecycle::Stray => LogDisposition::Stray,
            Lifecycle::Removed | Lifecycle::Deleting | Lifecycle::Deleted => {
                LogDisposition::Removed
            }
        };
        let spilled_from = state.spilled_end;
        let outcome = checkpoint_partition(log.id, &mut state, spilled, disposition, context);
        if let Some(spilled) = spilled.filter(|_| outcome.is_spilled) {
            let status = &self.shared.spill_status;
            status.spilled_bytes.fetch_add(spilled.batch_bytes, Ordering::Relaxed);
            state.recent_spills.record(status.refills(&self.shared.config), spilled_from);
        }
        // Set the flags under the log's lock: the writer checks them after it has recorded what
        // became durable.
        match outcome.follow_up {
            FollowUpPass::No => {}
            FollowUpPass::Now => self.shared.mailbox.request_spill_of(log),
            FollowUpPass::OnceDurable => {
                self.requests.logs.insert(log.id);
                self.shared.queue.snapshot_ahead.store(true, Ordering::Release);
            }
        }
        if disposition == LogDisposition::Removed && !outcome.is_removed {
            self.shared.queue.removal_ahead.store(true, Ordering::SeqCst);
        }
        drop(state);
        if let Some(part) = part.filter(|_| outcome.is_spilled) {
            self.record_spilled(log, part);
        }
        outcome
    }

    fn record_spilled(&mut self, log: &Arc<LogInner>, part: PartitionSpill) {
        self.shared.metrics.spill_bytes.inc_by(part.spilled.batch_bytes);
        let status = &self.shared.spill_status;
        status.spilled_since_miss.fetch_add(part.spilled.batch_bytes, Ordering::Relaxed);
        log.update_segment_bytes();
        self.evictable_bytes += part.evictable.iter().map(|step| step.bytes).sum::<u64>();
        self.evictable.extend(part.evictable);
    }

    fn write_checkpoint(
        &mut self,
        checkpoint: &Checkpoint,
        pass: &SpillPass,
    ) -> Result<(), DiskError> {
        let sequence = checkpoint.durable_sequence;
        assert!(
            sequence >= self.last_pass,
            "a checkpoint at WAL sequence {sequence} is older than the previous one at {}",
            self.last_pass
        );
        let fs = &self.shared.fs;
        loop {
            match checkpoint.write(fs, &checkpoint_dir(&self.shared.config.dir)) {
                // Nothing can be deleted before this checkpoint is written.
                Err(DiskError::DiskFull { .. }) if pass.is_reclaim && fs.release_reserve() => {}
                written => break written?,
            }
        }
        self.shared.metrics.checkpoints.inc();
        self.fully_spilled_through = pass.covers_all_frames.then_some(sequence);
        if !pass.is_reclaim {
            self.last_pass = sequence;
        }
        Ok(self.remove_unlisted_combined_files(checkpoint)?)
    }

    fn install_entries(
        &mut self,
        entries: Vec<NewEntry>,
        pass: &SpillPass,
    ) -> Result<(), DiskError> {
        for NewEntry { id, entry, oldest_needed } in entries {
            let mut state = pass.logs[&id].state();
            let is_idle = state.last_sequence <= state.entry.spilled_through;
            if is_idle || pass.pass_start.is_closing {
                state.begin_early_cooldown();
            }
            state.install_entry(entry, oldest_needed);
            self.unneeded_early_files.extend(state.take_unneeded_early_files());
        }
        for wait in self.shared.logs.finished_log_start_waits() {
            (wait.done)();
            if let Some(observer) = wait.log.observer() {
                observer.on_log_start(wait.to);
            }
        }
        self.release_early_files()?;
        self.continue_erasure();
        Ok(())
    }

    fn truncate_segments(
        &mut self,
        truncations: Vec<(TopicIdPartition, SegmentTruncation)>,
        pass: &SpillPass,
    ) -> Result<(), DiskError> {
        for (id, truncation) in truncations {
            let log = &pass.logs[&id];
            if let Some(segments) = self.segments.get_mut(&id) {
                if truncation.is_reset {
                    segments.reset(truncation.to)?;
                    self.shared.remover.wake();
                } else if truncation.to < segments.end_offset() {
                    segments.truncate(truncation.to.max(segments.start_offset()))?;
                }
                log.update_segment_bytes();
            }
            let mut state = log.state();
            // A truncation queued in the meantime has changed the pending one, which then waits for
            // the next checkpoint.
            if state.segment_truncation == Some(truncation) {
                state.segment_truncation = None;
            }
            // The truncation has kept the log out of this pass.
            let is_snapshot_wanted = state.wants_snapshot();
            drop(state);
            if is_snapshot_wanted {
                self.shared.mailbox.request_spill_of(log);
            }
        }
        Ok(())
    }

    fn recycle(&mut self, oldest_needed: u64, pass: &SpillPass) -> Result<(), DiskError> {
        lock(&self.shared.logs.removal_entries).retain(|_, sequence| *sequence >= oldest_needed);
        let recycled = self.shared.pool.recycle_below(oldest_needed)?;
        // A writer without a file requests the next checkpoint, which a full disk makes useless.
        if recycled > 0 || !self.shared.disk_space.is_full() {
            self.shared.writer.wake();
        }
        self.shared.preallocator.wake();
        self.trim_some()?; // in case the spill thread is never idle
        if pass.is_reclaim {
            // The next pass finds out whether enough space was freed.
            self.requests.spill_all = true;
        } else {
            self.shared.disk_space.set_full(DiskUser::Spill, None);
        }
        self.count_segments();
        let metrics = &self.shared.metrics;
        metrics.wal_segments.set(self.shared.pool.live_files().len() as i64);
        metrics.spill_duration.observe(sync::elapsed(pass.started).as_secs_f64());
        if self.shared.logs.has_log_start_waits()
            && self.shared.config.durability == Durability::PageCache
        {
            // The records are synced by now or with the next group, so another checkpoint can
            // record the new log start offset.
            self.requests.spill_all = true;
        }
        // A pass that began before the stop has written no combined snapshot, so another follows.
        if pass.pass_start.is_closing {
            let is_clean = |log: &Arc<LogInner>| {
                log.life.stage() >= Lifecycle::Deleting || log.state().oldest_needed.is_none()
            };
            // Frames that the writer could not write on a full disk can never be spilled.
            let has_given_up = lock(&self.shared.shutdown.error).is_some();
            self.is_flushed = has_given_up || self.shared.logs.all().iter().all(is_clean);
        }
        Ok(())
    }

    fn count_segments(&self) {
        let counts = self.segments.values().map(|segments| segments.reader().segment_count());
        self.shared.metrics.segments.set(counts.sum::<usize>() as i64);
    }
}

/// Returns a log's truncation count and high watermark. The count is read first, so that a high
/// watermark from before a truncation is never used after it.
fn observe_high_watermark(log: &LogInner) -> Option<(u64, Offset)> {
    let truncation_count = log.state().truncation_count;
    Some((truncation_count, log.observer()?.high_watermark()))
}
