//! The cleaner thread's body: finds the logs that are due, and compacts one after the other.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use tidelog_journal::error::{DiskError, Fatal};
use tidelog_types::TopicIdPartition;

use super::{
    BatchRewriter, CleanerConfig, Compaction, CompactionTime,
    keys::KeyMap,
    pass::{DirtyLog, Pass, PassError, Progress, Tools, WaitingTombstones},
    plan::{Bounds, SegmentFacts, dirty},
    throttle::Throttle,
};
use crate::{
    files::file_cache::FileCache,
    segment::filling,
    shard::{LogInner, Shard, partition_dir},
    threads::Step,
};

/// Compacts logs, a step at a time.
pub(crate) struct Cleaner {
    shard: Arc<Shard>,
    files: Arc<FileCache>,
    rewriter: Arc<dyn BatchRewriter>,
    config: CleanerConfig,
    throttle: Throttle,
    /// What the throttle's times count from.
    started: Instant,
    run: Option<Run>,
    /// Damaged logs, and how often each had been cut: left alone until the next start, or until
    /// they are copied anew.
    uncleanable: BTreeMap<TopicIdPartition, u64>,
    /// Logs whose last pass kept tombstones for a replica.
    waiting: BTreeMap<TopicIdPartition, WaitingTombstones>,
}

/// One search for logs that are due, and what it found.
struct Run {
    /// The time when it was asked for, and on the cleaner's own clock.
    time: CompactionTime,
    began: Duration,
    /// The dirtiest first.
    due: VecDeque<Arc<LogInner>>,
    pass: Option<Pass>,
}

impl Run {
    /// The time now, to the second: a run over large logs takes hours, and what a late pass does
    /// not delete yet is to be kept from then on.
    fn time_at(&self, now: Duration) -> CompactionTime {
        let seconds = i64::try_from(now.saturating_sub(self.began).as_secs()).unwrap_or(0);
        let [wall_ms, expiry_ms] =
            [self.time.wall_ms, self.time.expiry_ms].map(|ms| ms.saturating_add(1000 * seconds));
        CompactionTime { wall_ms, expiry_ms }
    }
}

impl Cleaner {
    pub(crate) fn new(
        shard: Arc<Shard>,
        files: Arc<FileCache>,
        rewriter: Arc<dyn BatchRewriter>,
        config: CleanerConfig,
    ) -> Cleaner {
        Cleaner {
            shard,
            files,
            rewriter,
            config,
            throttle: Throttle::new(config.io_bytes_per_second),
            started: Instant::now(),
            run: None,
            uncleanable: BTreeMap::new(),
            waiting: BTreeMap::new(),
        }
    }

    /// Does a piece of work, if there is any and it may.
    pub(crate) fn step(&mut self) -> Result<Step, Fatal> {
        if self.shard.is_writer_done() {
            return self.stop();
        }
        let began = self.started.elapsed();
        self.throttle.see(self.shard.durable_sequence(), began);
        if self.throttle.is_spent(began) {
            return Ok(Step::Pause);
        }
        let Some(mut run) = self.run.take().or_else(|| self.begin_run()) else {
            return Ok(Step::Idle);
        };
        let Some(pass) = run.pass.as_mut() else {
            run.pass = self.next_pass(&mut run);
            if run.pass.is_none() && run.due.is_empty() {
                self.shard.metrics.cleaner_last_run.set(run.time_at(began).wall_ms / 1000);
                return Ok(Step::Worked);
            }
            self.run = Some(run);
            return Ok(Step::Worked);
        };
        let stepped = pass.step(&self.tools());
        let step = self.heed(&mut run, stepped, began)?;
        self.run = Some(run);
        Ok(step)
    }

    fn heed(
        &mut self,
        run: &mut Run,
        stepped: Result<Progress, PassError>,
        began: Duration,
    ) -> Result<Step, Fatal> {
        match stepped {
            Ok(Progress::Worked(bytes)) => {
                let now = self.started.elapsed();
                self.throttle.see(self.shard.durable_sequence(), now);
                self.throttle.spend(bytes, now - began, now);
                return Ok(Step::Worked);
            }
            Ok(Progress::Waits) => return Ok(Step::Pause),
            Ok(Progress::Done) => self.on_done(run.pass.as_ref().expect("a pass has ended")),
            Err(PassError::Refused(DiskError::Fatal(fatal))) => return Err(fatal),
            Err(error) => self.on_failed(run, &error)?,
        }
        let pass = run.pass.take();
        let is_removed = pass.as_ref().is_some_and(|pass| pass.log.is_removed());
        drop(pass);
        if is_removed {
            // Its files waited for this pass to end.
            self.shard.want_log_spills();
        }
        Ok(Step::Worked)
    }

    fn on_done(&mut self, pass: &Pass) {
        self.shard.metrics.cleaner_passes.inc();
        self.waiting.remove(&pass.log.id);
        self.waiting.extend(pass.waiting.map(|waiting| (pass.log.id, waiting)));
    }

    fn on_failed(&mut self, run: &mut Run, error: &PassError) -> Result<(), Fatal> {
        let Some(pass) = run.pass.as_mut() else { return Ok(()) };
        let partition = || self.shard.config.names.partition(pass.log.id);
        let metrics = &self.shard.metrics;
        match error {
            PassError::Changed => {
                tracing::debug!(partition = %pass.log.id, "a log changed while it was compacted");
            }
            PassError::Refused(error) => {
                metrics.cleaner_failures.inc();
                let partition = partition();
                tracing::warn!(partition, %error, "a log is not compacted now; trying again");
            }
            PassError::Unreadable(error) => {
                metrics.cleaner_failures.inc();
                self.shard.report(&pass.log, pass.cuts, error);
                self.uncleanable.insert(pass.log.id, pass.cuts);
                metrics.cleaner_uncleanable.set(self.uncleanable.len() as i64);
                tracing::error!(
                    partition = partition(), %error,
                    "a damaged log is not compacted until it is copied anew, or the next start"
                );
            }
        }
        match pass.abandon() {
            Err(DiskError::Fatal(fatal)) => Err(fatal),
            Err(error) => {
                let partition = self.shard.config.names.partition(pass.log.id);
                tracing::warn!(partition, %error, "what was written of it stays for a while");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    /// What is not finished is removed; the next start would find it too.
    fn stop(&mut self) -> Result<Step, Fatal> {
        if let Some(pass) = self.run.take().and_then(|run| run.pass).as_mut()
            && let Err(DiskError::Fatal(fatal)) = pass.abandon()
        {
            return Err(fatal);
        }
        Ok(Step::Done)
    }

    /// Looks at all logs, if somebody wants that.
    fn begin_run(&mut self) -> Option<Run> {
        let time = self.shard.take_compaction()?;
        let began = self.started.elapsed();
        self.forget_removed();
        self.measure_tombstone_wait(time.expiry_ms);
        let mut due: Vec<(f64, Arc<LogInner>)> = Vec::new();
        let (mut greatest, mut wants_spills, mut backlog): (f64, bool, u64) = (0.0, false, 0);
        for log in self.shard.all_logs() {
            let Some(limits) = self.may_clean(&log) else { continue };
            wants_spills |= self.have_spilled(&log);
            let Some(DirtyLog { dirty, .. }) = self.look(&log, &limits, time.expiry_ms) else {
                continue;
            };
            greatest = greatest.max(dirty.ratio);
            if dirty.is_due(&limits) {
                backlog = backlog.saturating_add(dirty.bytes);
                due.push((dirty.ratio, log));
            }
        }
        if wants_spills {
            self.shard.want_log_spills(); // once for all of them
        }
        self.throttle.on_search(backlog);
        due.sort_by(|(a, _), (b, _)| b.total_cmp(a));
        self.shard.metrics.cleaner_dirty_ratio.set(greatest);
        let due = due.into_iter().map(|(_, log)| log).collect();
        Some(Run { time, began, due, pass: None })
    }

    /// A damaged log that was deleted, or copied anew, needs nobody's care any more.
    fn forget_removed(&mut self) {
        let logs = self.shard.logs();
        let is_same = |log: &Arc<LogInner>, cuts| !log.is_removed() && log.state().cuts == cuts;
        self.uncleanable.retain(|id, cuts| logs.get(id).is_some_and(|log| is_same(log, *cuts)));
        drop(logs);
        self.shard.metrics.cleaner_uncleanable.set(self.uncleanable.len() as i64);
    }

    /// Only a leader counts: it learns at once when a replica has caught up.
    fn measure_tombstone_wait(&mut self, now_ms: i64) {
        self.waiting.retain(|id, waiting| {
            let log = self.shard.logs().get(id).cloned();
            log.and_then(|log| log.observer()).is_some_and(|observer| {
                observer.is_leader()
                    && observer.replica_progress().replicated_below <= waiting.last_offset
            })
        });
        let first_ms = self.waiting.values().map(|waiting| waiting.first_horizon_ms).min();
        let waited_ms = first_ms.map_or(0, |first_ms| now_ms.saturating_sub(first_ms).max(0));
        self.shard.metrics.cleaner_tombstone_wait.set(waited_ms / 1000);
    }

    fn next_pass(&self, run: &mut Run) -> Option<Pass> {
        let log = run.due.pop_front()?;
        let limits = self.may_clean(&log)?;
        let time = run.time_at(self.started.elapsed());
        let found = self.look(&log, &limits, time.expiry_ms)?;
        let keys = KeyMap::new(self.config.dedupe_bytes, secret());
        let pass = Pass::begin(log, limits, time, self.config.replica_wait_ms, found, keys);
        if pass.is_none() {
            // A removal may have seen the pass that did not begin, and waits for its end.
            self.shard.want_log_spills();
        }
        pass
    }

    fn look(&self, log: &LogInner, limits: &Compaction, now_ms: i64) -> Option<DirtyLog> {
        look(log, &self.files, limits, now_ms).unwrap_or_else(|error| {
            self.shard.metrics.cleaner_failures.inc();
            tracing::warn!(partition = %log.id, %error, "cannot tell how dirty a log is");
            None
        })
    }

    fn may_clean(&self, log: &LogInner) -> Option<Compaction> {
        let is_out = log.is_removed() || self.uncleanable.contains_key(&log.id);
        log.settings().compaction.filter(|_| !is_out)
    }

    /// What would be a whole segment is to become one, so that it can be compacted: the next run
    /// finds it. True where the spill thread is to be told.
    fn have_spilled(&self, log: &LogInner) -> bool {
        if log.state().tail.unspilled().next().is_none() {
            return false;
        }
        let dir = partition_dir(&self.shard.config, log.id);
        let settings = log.settings().into();
        // What cannot be looked at now may be the next time.
        let Ok(mut filling) = filling(log.reader().as_deref(), &self.files, &dir, &settings) else {
            return false;
        };
        let is_whole = {
            let state = log.state();
            filling.is_ended_by(state.tail.unspilled().map(|entry| entry.entry.facts()))
        };
        if is_whole {
            log.is_spill_wanted.store(true, Ordering::Release);
        }
        is_whole
    }

    fn tools(&self) -> Tools<'_> {
        Tools { shard: &self.shard, files: &self.files, rewriter: &*self.rewriter }
    }
}

/// What of a log is dirty, if anything is, and its segments.
fn look(
    log: &LogInner,
    files: &FileCache,
    limits: &Compaction,
    now_ms: i64,
) -> io::Result<Option<DirtyLog>> {
    let (Some(reader), Some(observer)) = (log.reader(), log.observer()) else { return Ok(None) };
    let stable = observer.stable_offset();
    let (cuts, bounds) = {
        let state = log.state();
        if state.is_suspect || state.file_cut.is_some() || state.has_pending_cut() {
            return Ok(None);
        }
        let damage = state.damage_above_start().next().map(|range| range.start);
        let damage = damage.unwrap_or(state.spilled_end);
        let stable = stable.min(state.durable_end).min(state.spilled_end).min(damage);
        let (log_start, clean_below) = (state.log_start, state.clean_below);
        (state.cuts, Bounds { log_start, clean_below, stable })
    };
    let wants_times = (limits.max_lag_ms < i64::MAX, limits.min_lag_ms > 0);
    let pieces: Vec<SegmentFacts> = reader.pieces(files, wants_times)?;
    let found = dirty(&pieces, &bounds, limits, now_ms);
    Ok(found.map(|dirty| DirtyLog { cuts, dirty, pieces }))
}

/// Nobody can foresee which keys are taken for one.
fn secret() -> [u64; 2] {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the system has random bytes");
    let (words, _) = bytes.as_chunks::<8>();
    [u64::from_le_bytes(words[0]), u64::from_le_bytes(words[1])]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_pass_knows_what_time_it_is() {
        let began = Duration::from_secs(50);
        let time = CompactionTime::at(1_000_000);
        let run = Run { time, began, due: VecDeque::new(), pass: None };
        for (later_ms, now_ms) in [(0, 1_000_000), (999, 1_000_000), (7_200_000, 8_200_000)] {
            assert_eq!(
                run.time_at(began + Duration::from_millis(later_ms)),
                CompactionTime::at(now_ms)
            );
        }
    }
}
