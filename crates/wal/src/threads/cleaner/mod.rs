//! The log cleaner thread: finds the logs that are due for compaction and compacts them one at a
//! time.
//!
//! Coordinators replay the internal topics, so those go first. They also interrupt a run, which may
//! take hours.

mod due_logs;
mod pass;
mod pass_outcome;
mod postponed_passes;
mod segment_rewrite;

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_journal::{
    env::FileSystem,
    error::{DiskError, Fatal},
};
use tidelog_types::{Offset, TopicIdPartition};

use self::{
    due_logs::sealed_end,
    pass::{CleanerPass, PassContext, WaitingTombstones},
    pass_outcome::{PassError, PassProgress},
    postponed_passes::PostponedPasses,
};
use crate::{
    common::{
        compaction::{BatchRewriter, CleanerConfig, CompactionTime},
        config::WalConfig,
        metrics::WalMetrics,
    },
    decisions::compaction::{offset_map::OffsetMap, schedule::LogSchedule, throttle::Throttle},
    files::file_cache::FileCache,
    shared::{
        abort_reader::AbortReader,
        cleanup_reports::{BacklogCause, CleanupReports, CompactionBacklog},
        damage_report::DamageReports,
        disk_load::DiskLoad,
        disk_space::DiskSpace,
        log::LogInner,
        log_table::LogTable,
        mailbox::{Mailbox, Sender},
        requests::{CleanerRequests, RemoverRequests, SpillRequests},
        shutdown::Shutdown,
        write_queue::WriteQueue,
    },
    sync::{self, lock},
    threads::Step,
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
    pub(crate) reports: Arc<CleanupReports>,
    pub(crate) mailbox: Mailbox<CleanerRequests>,
    pub(crate) remover: Sender<RemoverRequests>,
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
    schedules: BTreeMap<TopicIdPartition, LogSchedule>,
    /// The due logs whose passes keep failing.
    failing: BTreeMap<TopicIdPartition, BacklogCause>,
    /// The disk's free space at the last scan, or 0 if it was full.
    free_bytes: u64,
    /// Whether a pass waits for the remover to release space.
    awaits_space: bool,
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
    postponed: PostponedPasses,
    /// Whether a pass has completed since the run last requested a checkpoint.
    has_unrecorded_pass: bool,
    /// The logs whose active segment the spill thread is to seal, with their earlier sealed end.
    sealing: Vec<(TopicIdPartition, Offset)>,
}

/// What a scan of all logs has found.
#[derive(Default)]
struct LogScan {
    /// The due logs, each with its dirty ratio.
    due: Vec<(f64, Arc<LogInner>)>,
    sealing: Vec<(TopicIdPartition, Offset)>,
}

impl CleanerRun {
    fn new(time: CompactionTime, began: Duration, due: VecDeque<Arc<LogInner>>) -> CleanerRun {
        CleanerRun {
            time,
            began,
            due,
            pass: None,
            postponed: PostponedPasses::default(),
            has_unrecorded_pass: false,
            sealing: Vec::new(),
        }
    }

    fn is_done(&self) -> bool {
        self.pass.is_none() && self.due.is_empty() && self.postponed.is_empty()
    }

    /// Returns whether a pass over a user's topic has begun and not ended.
    fn has_user_pass(&self) -> bool {
        self.pass.iter().chain(self.postponed.iter()).any(|pass| !pass.log.settings().is_internal)
    }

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
            schedules: BTreeMap::new(),
            failing: BTreeMap::new(),
            free_bytes: u64::MAX,
            awaits_space: false,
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
        if mem::take(&mut self.requests.is_space_released) {
            self.awaits_space = false;
        }
        if self.awaits_space || self.throttle.is_throttled(began) {
            return Ok(Step::Backoff);
        }
        let run = self.run.take().or_else(|| self.begin_run()).or_else(|| self.resume_run());
        let Some(mut run) = run else {
            return Ok(Step::Idle);
        };
        let Some(pass) = run.pass.as_mut() else {
            run.pass = self.next_pass(&mut run);
            if run.is_done() {
                if mem::take(&mut run.has_unrecorded_pass) {
                    self.shared.spill.request_checkpoint();
                }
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
        if self.run.as_ref().is_some_and(CleanerRun::has_user_pass) {
            let mut due = VecDeque::from(self.shared.logs.all());
            due.retain(|log| {
                log.settings().is_internal && self.find_due(log, time.expiry_ms).is_some()
            });
            let began = sync::elapsed(self.started);
            assert!(self.interrupted.is_none(), "a compaction run was interrupted twice");
            let run = CleanerRun::new(time, began, due);
            if !run.due.is_empty() {
                self.interrupted = self.run.replace(run);
            }
        }
    }

    fn export_delay(&self, time: CompactionTime) {
        let delay_ms = |since_ms: &i64| time.expiry_ms.saturating_sub(*since_ms).max(0);
        let longest_ms = self.due_since_ms.values().map(delay_ms).max();
        self.shared.metrics.cleaner_delay.set(longest_ms.unwrap_or(0) / 1000);
        let due = self.due_since_ms.iter();
        let worst = due.max_by_key(|(id, since)| (self.failing.contains_key(id), delay_ms(since)));
        let backlog = worst.map(|(id, since_ms)| CompactionBacklog {
            id: *id,
            delay: Duration::from_millis(delay_ms(since_ms).unsigned_abs()),
            cause: self.failing.get(id).cloned().unwrap_or(BacklogCause::Workload),
        });
        *lock(&self.shared.reports.compaction_backlog) = backlog;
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
            Ok(PassProgress::NeedsCheckpoint) => {
                run.postponed.push(run.pass.take().expect("only a pass in progress can wait"));
            }
            Ok(PassProgress::NeedsSpace) => {
                self.awaits_space = true;
                let requests = RemoverRequests { release_space: true, ..Default::default() };
                self.shared.remover.send(requests);
                return Ok(Step::Backoff);
            }
            Ok(PassProgress::Done) => {
                let pass = run.pass.as_ref().expect("only a pass in progress can complete");
                self.shared.metrics.cleaner_passes.inc();
                self.waiting.remove(&pass.log.id);
                self.waiting.extend(pass.expired.waiting.map(|waiting| (pass.log.id, waiting)));
                self.on_done(pass, pass.covers_dirty_range());
                run.has_unrecorded_pass = true;
            }
            Ok(PassProgress::NothingToRemove) => {
                let pass = run.pass.as_ref().expect("only a pass in progress can complete");
                self.on_done(pass, true);
            }
            Err(PassError::Disk(DiskError::Fatal(fatal))) => return Err(fatal),
            Err(error) => self.on_failed(run, &error)?,
        }
        run.pass = None;
        Ok(Step::Worked)
    }

    fn on_done(&mut self, pass: &CleanerPass, is_caught_up: bool) {
        let id = pass.log.id;
        if is_caught_up {
            self.due_since_ms.remove(&id);
        }
        self.failing.remove(&id);
        if let Some(schedule) = self.schedules.get_mut(&id) {
            schedule.on_pass_done(pass.kept_tombstones, pass.began_ms());
        }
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
                let schedule = self.schedules.get_mut(&pass.log.id);
                if schedule.is_some_and(LogSchedule::on_pass_failed) {
                    let cause = match error {
                        DiskError::DiskFull { .. } => BacklogCause::NoRoom,
                        other => BacklogCause::Failure(other.to_string()),
                    };
                    self.failing.insert(pass.log.id, cause);
                }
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
        match pass.abandon(&*self.shared.fs) {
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

    /// Abandons the passes that have begun, and deletes their output. The next startup would also
    /// delete that output.
    fn stop(&mut self) -> Result<Step, Fatal> {
        let runs = self.run.take().into_iter().chain(self.interrupted.take());
        for mut pass in runs.flat_map(|run| run.postponed.into_passes().chain(run.pass)) {
            if let Err(DiskError::Fatal(fatal)) = pass.abandon(&*self.shared.fs) {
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
        let disk = &self.shared.disk_space;
        self.free_bytes = if disk.is_data_volume_full() { 0 } else { disk.free_bytes() };
        let LogScan { mut due, sealing } = self.scan_logs(time.expiry_ms);
        if !sealing.is_empty() {
            self.shared.spill.send(SpillRequests::of_logs(sealing.iter().map(|(id, _)| *id)));
        }
        due.sort_by(|(a, _), (b, _)| b.total_cmp(a));
        due.sort_by_key(|(_, log)| !log.settings().is_internal);
        let mut due: VecDeque<_> = due.into_iter().map(|(_, log)| log).collect();
        let since_ms = |id| (id, self.due_since_ms.get(&id).copied().unwrap_or(time.expiry_ms));
        self.due_since_ms = due.iter().map(|log| since_ms(log.id)).collect();
        self.failing.retain(|id, _| self.due_since_ms.contains_key(id));
        due.retain(|log| !self.schedules.get_mut(&log.id).is_some_and(LogSchedule::skips_run));
        Some(CleanerRun { sealing, ..CleanerRun::new(time, began, due) })
    }

    fn scan_logs(&mut self, now_ms: i64) -> LogScan {
        let mut scan = LogScan::default();
        let mut max_ratio = 0.0_f64;
        let mut backlog_bytes = 0_u64;
        let earlier_schedules = mem::take(&mut self.schedules);
        for log in self.shared.logs.all() {
            let Some(limits) = self.config_if_cleanable(&log) else { continue };
            let earlier = earlier_schedules.get(&log.id).copied();
            self.schedules.insert(log.id, earlier.unwrap_or(LogSchedule::new(now_ms)));
            let sealed_end = sealed_end(&log);
            let survey = self.survey(&log, &limits, now_ms);
            if self.needs_seal(&log, survey.as_ref(), &limits, now_ms) {
                log.state().is_seal_wanted = true;
                scan.sealing.push((log.id, sealed_end));
            } else if self.would_spill_roll(&log) {
                scan.sealing.push((log.id, sealed_end));
            }
            let Some(survey) = survey else { continue };
            max_ratio = max_ratio.max(survey.cleanable.map_or(0.0, |dirty| dirty.ratio));
            if let Some(due) = self.if_due(&log, survey, limits, now_ms) {
                backlog_bytes = backlog_bytes.saturating_add(due.dirty.bytes);
                scan.due.push((due.dirty.ratio, log));
            }
        }
        self.throttle.on_scan(backlog_bytes);
        self.shared.metrics.cleaner_dirty_ratio.set(max_ratio);
        scan
    }

    /// Continues the paused run with the logs that have become due by being sealed.
    fn resume_run(&mut self) -> Option<CleanerRun> {
        let mut run = self.paused.take()?;
        assert!(run.is_done(), "a compaction run paused with work left");
        let now_ms = run.time_at(sync::elapsed(self.started)).expiry_ms;
        run.sealing.retain(|(id, earlier_end)| {
            let Some(log) = self.shared.logs.lock().get(id).cloned() else { return false };
            let sealed_end = sealed_end(&log);
            let is_sealed = *earlier_end < sealed_end && sealed_end <= log.state().spilled_end;
            if is_sealed && self.find_due(&log, now_ms).is_some() {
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

    /// Continues a postponed pass, or begins one over the next due log.
    fn next_pass(&self, run: &mut CleanerRun) -> Option<CleanerPass> {
        let next_bytes = run.due.front().map(|log| log.size_bytes());
        if run.postponed.release(next_bytes, self.free_bytes) {
            run.has_unrecorded_pass = false;
            self.shared.spill.request_checkpoint();
        }
        if let Some(pass) = run.postponed.pop_released() {
            return Some(pass);
        }
        let log = run.due.pop_front()?;
        let time = run.time_at(sync::elapsed(self.started));
        let due = self.find_due(&log, time.expiry_ms)?;
        let bytes_max = self.interrupted.as_ref().map_or(u64::MAX, |_| INTERRUPTING_DEDUPE_BYTES);
        let keys = OffsetMap::new(self.config.dedupe_bytes.min(bytes_max), secret());
        let wait_ms = self.config.replica_wait_ms;
        CleanerPass::begin(log, time, wait_ms, due, keys, &self.shared.spill)
    }

    fn context(&self) -> PassContext<'_> {
        PassContext { shared: &self.shared, rewriter: &*self.rewriter }
    }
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
        let run = CleanerRun::new(time, began, VecDeque::new());
        for (later_ms, now_ms) in [(0, 1_000_000), (999, 1_000_000), (7_200_000, 8_200_000)] {
            assert_eq!(
                run.time_at(began + Duration::from_millis(later_ms)),
                CompactionTime::at(now_ms)
            );
        }
    }
}
