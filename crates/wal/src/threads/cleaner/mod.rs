//! The log cleaner thread: finds the logs that are due for compaction and compacts them one at a
//! time.
//!
//! Coordinators replay the internal topics, so those go first. They also interrupt a run, which may
//! take hours.

mod pass;

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_journal::{
    env::FileSystem,
    error::{DiskError, Fatal},
};
use tidelog_types::{Offset, TopicIdPartition};

use crate::{
    common::{
        compaction::{BatchRewriter, CleanerConfig, CompactionConfig, CompactionTime},
        config::WalConfig,
        metrics::WalMetrics,
        paths::partition_dir,
    },
    decisions::compaction::{
        offset_map::OffsetMap,
        segment_selection::{CleanableBounds, dirty_range},
        throttle::Throttle,
    },
    files::{
        file_cache::FileCache,
        segment::{SegmentInfo, roll_tracker},
    },
    shared::{
        abort_reader::AbortReader,
        damage_report::DamageReports,
        disk_load::DiskLoad,
        disk_space::DiskSpace,
        log::LogInner,
        log_table::LogTable,
        mailbox::{Mailbox, Sender},
        requests::{CleanerRequests, SpillRequests},
        shutdown::Shutdown,
        write_queue::WriteQueue,
    },
    sync,
    threads::{
        Step,
        cleaner::pass::{
            CleanerPass, DirtyLog, PassContext, PassError, PassProgress, WaitingTombstones,
        },
    },
};

/// The most memory for the offset map of a pass that interrupts another, which keeps its own.
const INTERRUPTING_DEDUPE_BYTES: u64 = 16 << 20;

/// The shared parts that the cleaner may touch.
#[derive(Debug)]
pub(crate) struct CleanerParts {
    pub(crate) config: Arc<WalConfig>,
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) metrics: Arc<WalMetrics>,
    pub(crate) files: Arc<FileCache>,
    pub(crate) queue: Arc<WriteQueue>,
    pub(crate) logs: Arc<LogTable>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) disk_load: Arc<DiskLoad>,
    pub(crate) damage: Arc<DamageReports>,
    pub(crate) aborts: AbortReader,
    pub(crate) shutdown: Arc<Shutdown>,
    pub(crate) mailbox: Mailbox<CleanerRequests>,
    pub(crate) spill: Sender<SpillRequests>,
}

/// The log cleaner's state. Each call to `step` does a bounded amount of work.
pub(crate) struct Cleaner {
    shared: CleanerParts,
    /// The requests that are not served yet.
    requests: CleanerRequests,
    rewriter: Arc<dyn BatchRewriter>,
    config: CleanerConfig,
    throttle: Throttle,
    /// The origin of the times that are passed to the throttle.
    started: Instant,
    run: Option<CleanerRun>,
    /// The run that continues once `run` has compacted the internal topics.
    interrupted: Option<CleanerRun>,
    /// The latest request for a run that arrived during another one.
    requested: Option<CompactionTime>,
    /// The logs that are due, each with the time of the first scan that found it so.
    due_since_ms: BTreeMap<TopicIdPartition, i64>,
    /// A run that has only logs left that are being sealed. The next run replaces it.
    paused: Option<CleanerRun>,
    /// Damaged logs, each with its replacement count when the damage was found. They are skipped
    /// until the next restart, or until they are repaired.
    uncleanable: BTreeMap<TopicIdPartition, u64>,
    /// Logs whose last pass retained tombstones because a replica had not fetched them.
    waiting: BTreeMap<TopicIdPartition, WaitingTombstones>,
}

/// One compaction run: the logs that a scan found to be due, and the pass in progress.
struct CleanerRun {
    /// The time at which the run was requested. `began` is the same instant on the cleaner's
    /// monotonic clock.
    time: CompactionTime,
    began: Duration,
    /// The logs still to be compacted: the internal ones first, and otherwise the dirtiest.
    due: VecDeque<Arc<LogInner>>,
    pass: Option<CleanerPass>,
    /// The logs whose active segment the spill thread is to seal, with their earlier sealed end.
    sealing: Vec<(TopicIdPartition, Offset)>,
}

impl CleanerRun {
    /// Returns the current time, rounded down to whole seconds since the run began. A run over
    /// large logs takes hours, and a late pass must count its delete horizons from its own start.
    fn time_at(&self, now: Duration) -> CompactionTime {
        let seconds = i64::try_from(now.saturating_sub(self.began).as_secs()).unwrap_or(0);
        let [wall_ms, expiry_ms] =
            [self.time.wall_ms, self.time.expiry_ms].map(|ms| ms.saturating_add(1000 * seconds));
        CompactionTime { wall_ms, expiry_ms }
    }
}

impl Cleaner {
    pub(crate) fn new(
        shared: CleanerParts,
        rewriter: Arc<dyn BatchRewriter>,
        config: CleanerConfig,
    ) -> Cleaner {
        Cleaner {
            shared,
            requests: CleanerRequests::default(),
            rewriter,
            config,
            throttle: Throttle::new(config.io_bytes_per_second),
            started: sync::now(),
            run: None,
            interrupted: None,
            requested: None,
            due_since_ms: BTreeMap::new(),
            paused: None,
            uncleanable: BTreeMap::new(),
            waiting: BTreeMap::new(),
        }
    }

    /// Does one bounded step of compaction, if there is work and the throttle allows it.
    pub(crate) fn step(&mut self) -> Result<Step, Fatal> {
        if self.shared.shutdown.is_writer_done() {
            return self.stop();
        }
        let began = sync::elapsed(self.started);
        self.shared.mailbox.receive(&mut self.requests);
        self.observe_load(began);
        self.on_request();
        if self.throttle.is_throttled(began) {
            return Ok(Step::Backoff);
        }
        let run = self.run.take().or_else(|| self.begin_run()).or_else(|| self.resume_run());
        let Some(mut run) = run else {
            return Ok(Step::Idle);
        };
        let Some(pass) = run.pass.as_mut() else {
            run.pass = self.next_pass(&mut run);
            if run.pass.is_none() && run.due.is_empty() {
                self.export_delay(run.time_at(began));
                self.run = self.interrupted.take();
                if self.run.is_some() {
                    return Ok(Step::Worked);
                }
                self.shared.metrics.cleaner_last_run.set(run.time_at(began).wall_ms / 1000);
                self.paused = Some(run).filter(|run| !run.sealing.is_empty());
                return Ok(Step::Worked);
            }
            self.run = Some(run);
            return Ok(Step::Worked);
        };
        let swap_outcome = self.requests.swap_outcome.take();
        let stepped = pass.step(&self.context(), swap_outcome);
        let step = self.handle_progress(&mut run, stepped, began)?;
        self.run = Some(run);
        Ok(step)
    }

    fn observe_load(&mut self, now: Duration) {
        let bytes = self.shared.disk_load.cost().written_bytes();
        self.throttle.observe_writes(self.shared.queue.durable_sequence(), bytes, now);
    }

    /// Takes a request for a run. If a pass over a user's topic is in progress, the internal topics
    /// that are due interrupt it.
    fn on_request(&mut self) {
        let pass = self.run.as_ref().and_then(|run| run.pass.as_ref());
        if pass.is_some_and(CleanerPass::is_swapping) {
            return;
        }
        let Some(time) = self.requests.compaction.take() else { return };
        self.requested = Some(time);
        if self.run.is_some() {
            self.export_delay(time);
        }
        if pass.is_some_and(|pass| !pass.log.settings().is_internal) {
            let mut due = VecDeque::from(self.shared.logs.all());
            due.retain(|log| log.settings().is_internal && self.is_due(log, time.expiry_ms));
            let began = sync::elapsed(self.started);
            assert!(self.interrupted.is_none(), "a compaction run was interrupted twice");
            let run = CleanerRun { time, began, due, pass: None, sealing: Vec::new() };
            if !run.due.is_empty() {
                self.interrupted = self.run.replace(run);
            }
        }
    }

    fn export_delay(&self, time: CompactionTime) {
        let oldest_ms = self.due_since_ms.values().min();
        let delay_ms = oldest_ms.map_or(0, |ms| time.expiry_ms.saturating_sub(*ms).max(0));
        self.shared.metrics.cleaner_delay.set(delay_ms / 1000);
    }

    fn handle_progress(
        &mut self,
        run: &mut CleanerRun,
        result: Result<PassProgress, PassError>,
        began: Duration,
    ) -> Result<Step, Fatal> {
        match result {
            Ok(PassProgress::Worked(bytes)) => {
                let now = sync::elapsed(self.started);
                self.observe_load(now);
                self.throttle.spend(bytes, now - began, now);
                return Ok(Step::Worked);
            }
            Ok(PassProgress::Waiting) => return Ok(Step::Backoff),
            Ok(PassProgress::Done) => self.on_done(
                run.pass
                    .as_ref()
                    .expect("a compaction pass must be in progress when it reports completion"),
            ),
            Err(PassError::Disk(DiskError::Fatal(fatal))) => return Err(fatal),
            Err(error) => self.on_failed(run, &error)?,
        }
        run.pass = None;
        Ok(Step::Worked)
    }

    fn on_done(&mut self, pass: &CleanerPass) {
        self.shared.metrics.cleaner_passes.inc();
        if pass.covers_dirty_range() {
            self.due_since_ms.remove(&pass.log.id);
        }
        self.waiting.remove(&pass.log.id);
        self.waiting.extend(pass.expired.waiting.map(|waiting| (pass.log.id, waiting)));
    }

    fn on_failed(&mut self, run: &mut CleanerRun, error: &PassError) -> Result<(), Fatal> {
        let Some(pass) = run.pass.as_mut() else { return Ok(()) };
        let partition = || self.shared.config.names.partition(pass.log.id);
        let metrics = &self.shared.metrics;
        match error {
            PassError::Changed => {
                tracing::debug!(
                    partition = partition(),
                    "abandoned a compaction pass, because the log changed during the pass"
                );
            }
            PassError::Disk(error) => {
                metrics.cleaner_failures.inc();
                let partition = partition();
                tracing::warn!(partition, %error, "cannot compact a log now; trying again");
            }
            PassError::Unreadable(error) => {
                metrics.cleaner_failures.inc();
                self.shared.damage.report_read_error(&pass.log, pass.truncation_count, error);
                let replacement_count = pass.truncation_count + pass.log.state().repair_count;
                self.uncleanable.insert(pass.log.id, replacement_count);
                metrics.cleaner_uncleanable.set(self.uncleanable.len() as i64);
                tracing::error!(
                    partition = partition(), %error,
                    "stopped compacting a damaged log; follow the LogDamaged runbook. Compaction \
                     is retried after a restart, or once the log is repaired"
                );
            }
        }
        match pass.abandon() {
            Err(DiskError::Fatal(fatal)) => Err(fatal),
            Err(error) => {
                let partition = self.shared.config.names.partition(pass.log.id);
                tracing::warn!(
                    partition, %error,
                    "cannot delete the output of an abandoned compaction; it stays for now"
                );
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    /// Abandons the pass in progress and deletes its partial output. The next startup would also
    /// delete that output.
    fn stop(&mut self) -> Result<Step, Fatal> {
        let runs = self.run.take().into_iter().chain(self.interrupted.take());
        for mut pass in runs.filter_map(|run| run.pass) {
            if let Err(DiskError::Fatal(fatal)) = pass.abandon() {
                return Err(fatal);
            }
        }
        Ok(Step::Done)
    }

    /// Scans all logs for those due for compaction, if a run has been requested.
    fn begin_run(&mut self) -> Option<CleanerRun> {
        let time = self.requested.take()?;
        let began = sync::elapsed(self.started);
        self.prune_uncleanable();
        self.measure_tombstone_wait(time.expiry_ms);
        let mut due: Vec<(f64, Arc<LogInner>)> = Vec::new();
        let mut max_ratio = 0.0_f64;
        let mut backlog = 0_u64;
        let mut sealing = Vec::new();
        for log in self.shared.logs.all() {
            let Some(limits) = self.config_if_cleanable(&log) else { continue };
            let sealed_end = sealed_end(&log);
            let is_rolling = self.would_spill_roll(&log);
            if self.request_seal_if_overdue(&log, &limits, time.expiry_ms) || is_rolling {
                sealing.push((log.id, sealed_end));
            }
            let Some(DirtyLog { dirty, .. }) = self.check_dirty(&log, &limits, time.expiry_ms)
            else {
                continue;
            };
            max_ratio = max_ratio.max(dirty.ratio);
            if dirty.is_due(&limits) {
                backlog = backlog.saturating_add(dirty.bytes);
                due.push((dirty.ratio, log));
            }
        }
        if !sealing.is_empty() {
            self.shared.spill.send(SpillRequests::of_logs(sealing.iter().map(|(id, _)| *id)));
        }
        self.throttle.on_scan(backlog);
        due.sort_by(|(a, _), (b, _)| b.total_cmp(a));
        self.shared.metrics.cleaner_dirty_ratio.set(max_ratio);
        due.sort_by_key(|(_, log)| !log.settings().is_internal);
        let due: VecDeque<_> = due.into_iter().map(|(_, log)| log).collect();
        let since_ms = |id| (id, self.due_since_ms.get(&id).copied().unwrap_or(time.expiry_ms));
        self.due_since_ms = due.iter().map(|log| since_ms(log.id)).collect();
        Some(CleanerRun { time, began, due, pass: None, sealing })
    }

    /// Continues the paused run with the logs that have become due by being sealed.
    fn resume_run(&mut self) -> Option<CleanerRun> {
        let mut run = self.paused.take()?;
        assert!(run.pass.is_none() && run.due.is_empty(), "a compaction run paused with work left");
        let now_ms = run.time_at(sync::elapsed(self.started)).expiry_ms;
        run.sealing.retain(|(id, earlier_end)| {
            let Some(log) = self.shared.logs.lock().get(id).cloned() else { return false };
            let sealed_end = sealed_end(&log);
            let is_sealed = *earlier_end < sealed_end && sealed_end <= log.state().spilled_end;
            if is_sealed && self.is_due(&log, now_ms) {
                run.due.push_back(log);
            }
            !is_sealed
        });
        if run.due.is_empty() {
            self.paused = Some(run);
            return None;
        }
        Some(run)
    }

    fn is_due(&self, log: &LogInner, now_ms: i64) -> bool {
        let Some(limits) = self.config_if_cleanable(log) else { return false };
        self.check_dirty(log, &limits, now_ms).is_some_and(|found| found.dirty.is_due(&limits))
    }

    /// Drops logs from the uncleanable set once they have been deleted, truncated or repaired.
    fn prune_uncleanable(&mut self) {
        let logs = self.shared.logs.lock();
        let is_same = |log: &Arc<LogInner>, count| {
            !log.is_removed() && log.state().replacement_count() == count
        };
        self.uncleanable.retain(|id, count| logs.get(id).is_some_and(|log| is_same(log, *count)));
        drop(logs);
        self.shared.metrics.cleaner_uncleanable.set(self.uncleanable.len() as i64);
    }

    /// Updates the metric for how long tombstones have waited for a replica. Only partitions led
    /// here count, because only a leader learns promptly that a replica has caught up.
    fn measure_tombstone_wait(&mut self, now_ms: i64) {
        self.waiting.retain(|id, waiting| {
            let log = self.shared.logs.lock().get(id).cloned();
            log.and_then(|log| log.observer()).is_some_and(|observer| {
                observer.is_leader()
                    && observer.replica_progress().replicated_below <= waiting.last_offset
            })
        });
        let first_ms = self.waiting.values().map(|waiting| waiting.first_horizon_ms).min();
        let waited_ms = first_ms.map_or(0, |first_ms| now_ms.saturating_sub(first_ms).max(0));
        self.shared.metrics.cleaner_tombstone_wait.set(waited_ms / 1000);
    }

    fn next_pass(&self, run: &mut CleanerRun) -> Option<CleanerPass> {
        let log = run.due.pop_front()?;
        let limits = self.config_if_cleanable(&log)?;
        let time = run.time_at(sync::elapsed(self.started));
        let dirty_log = self.check_dirty(&log, &limits, time.expiry_ms)?;
        let bytes_max = self.interrupted.as_ref().map_or(u64::MAX, |_| INTERRUPTING_DEDUPE_BYTES);
        let keys = OffsetMap::new(self.config.dedupe_bytes.min(bytes_max), secret());
        let wait_ms = self.config.replica_wait_ms;
        CleanerPass::begin(log, limits, time, wait_ms, dirty_log, keys, &self.shared.spill)
    }

    fn check_dirty(
        &self,
        log: &LogInner,
        limits: &CompactionConfig,
        now_ms: i64,
    ) -> Option<DirtyLog> {
        find_dirty_range(log, &self.shared.files, limits, now_ms).unwrap_or_else(|error| {
            self.shared.metrics.cleaner_failures.inc();
            tracing::warn!(
                partition = self.shared.config.names.partition(log.id),
                %error,
                "cannot compute the dirty ratio of a log"
            );
            None
        })
    }

    fn config_if_cleanable(&self, log: &LogInner) -> Option<CompactionConfig> {
        let is_excluded =
            log.is_removed() || !log.has_summaries() || self.uncleanable.contains_key(&log.id);
        log.settings().compaction.filter(|_| !is_excluded)
    }

    /// Returns whether the log's unspilled batches would roll the active segment. After a spill,
    /// this run can then compact that segment.
    fn would_spill_roll(&self, log: &LogInner) -> bool {
        if log.state().tail.unspilled().next().is_none() {
            return false;
        }
        let dir = partition_dir(&self.shared.config, log.id);
        let settings = log.settings().into();
        // A read error is ignored here; the next run tries again.
        let Ok(mut roll_tracker) =
            roll_tracker(log.reader().as_deref(), &self.shared.files, &dir, &settings)
        else {
            return false;
        };
        let state = log.state();
        roll_tracker.would_roll(state.tail.unspilled().map(|entry| entry.entry.batch_header()))
    }

    /// Makes the log's next spill seal its active segment, if a record there or in the tail cache
    /// has exceeded `max.compaction.lag.ms`. Returns whether the caller must request that spill.
    fn request_seal_if_overdue(
        &self,
        log: &LogInner,
        limits: &CompactionConfig,
        now_ms: i64,
    ) -> bool {
        if limits.max_lag_ms == i64::MAX {
            return false;
        }
        // The check for a dirty range reports a read error.
        let active_ms =
            log.reader().and_then(|reader| reader.active_since_ms(&self.shared.files).ok()?);
        let mut state = log.state();
        let active_ms = active_ms.filter(|_| state.clean_below < state.spilled_end);
        let unspilled = state.tail.unspilled().next().map(|first| first.entry.batch_header());
        let unspilled_ms = unspilled.map(|batch| batch.latest_timestamp()).filter(|ms| *ms >= 0);
        let mut times = active_ms.into_iter().chain(unspilled_ms);
        let is_overdue = times.any(|ms| now_ms.saturating_sub(ms) > limits.max_lag_ms);
        if is_overdue {
            state.is_seal_wanted = true;
        }
        is_overdue
    }

    fn context(&self) -> PassContext<'_> {
        PassContext { shared: &self.shared, rewriter: &*self.rewriter }
    }
}

fn sealed_end(log: &LogInner) -> Offset {
    log.reader().map_or_else(|| log.state().spilled_end, |reader| reader.sealed_end())
}

/// Returns a log's dirty range and its segments, or `None` if nothing can be compacted now.
fn find_dirty_range(
    log: &LogInner,
    files: &FileCache,
    limits: &CompactionConfig,
    now_ms: i64,
) -> io::Result<Option<DirtyLog>> {
    let (Some(reader), Some(observer)) = (log.reader(), log.observer()) else { return Ok(None) };
    let stable = observer.stable_offset();
    let (truncation_count, bounds) = {
        let state = log.state();
        if state.is_suspect || state.segment_truncation.is_some() || state.has_pending_truncation()
        {
            return Ok(None);
        }
        let damage = state.damage_above_start().next().map(|range| range.start);
        let damage = damage.unwrap_or(state.spilled_end);
        let stable = stable.min(state.durable_end).min(state.spilled_end).min(damage);
        let (log_start, clean_below) = (state.log_start, state.clean_below);
        (state.truncation_count, CleanableBounds { log_start, clean_below, stable })
    };
    let first_dirty = bounds.clean_below.max(bounds.log_start);
    let wants_times =
        ((limits.max_lag_ms < i64::MAX).then_some(first_dirty), limits.min_lag_ms > 0);
    let segments: Vec<SegmentInfo> = reader.segment_infos(files, wants_times)?;
    let found = dirty_range(&segments, &bounds, limits, now_ms);
    Ok(found.map(|dirty| DirtyLog { truncation_count, dirty, segments }))
}

/// Returns a random hash key, so that clients cannot predict which record keys collide.
fn secret() -> [u64; 2] {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("cannot get random bytes from the operating system");
    let (words, _) = bytes.as_chunks::<8>();
    [u64::from_le_bytes(words[0]), u64::from_le_bytes(words[1])]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_pass_uses_the_current_time() {
        let began = Duration::from_secs(50);
        let time = CompactionTime::at(1_000_000);
        let run = CleanerRun { time, began, due: VecDeque::new(), pass: None, sealing: Vec::new() };
        for (later_ms, now_ms) in [(0, 1_000_000), (999, 1_000_000), (7_200_000, 8_200_000)] {
            assert_eq!(
                run.time_at(began + Duration::from_millis(later_ms)),
                CompactionTime::at(now_ms)
            );
        }
    }
}
