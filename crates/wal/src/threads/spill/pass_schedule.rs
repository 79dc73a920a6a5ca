//! Decides when a spill pass runs: in turn, for memory, for WAL files, on request, or because of
//! age.

use std::{mem::take, sync::Arc, time::Instant};

use super::Spill;
use crate::{
    common::config::Durability,
    decisions::{
        partition_selection::{SpillCandidate, SpillSizes},
        spill_pace::visits_due,
    },
    shared::{lifecycle::Lifecycle, log::LogInner},
    sync,
    threads::Step,
};

/// The number of consecutive checks without new durable frames, about a second apart, after which
/// the WAL counts as idle.
const POLLS_UNTIL_IDLE: u32 = 5;
/// A partition is overdue once the WAL has one later frame for this many bytes of the tail cache's
/// limit. Recovery needs memory for each of those frames, even for the spilled ones.
const TAIL_BYTES_PER_FRAME: u64 = 128;

/// What the spill thread remembers between its checks. A check that finds none of these limits
/// reached visits no log.
#[derive(Debug)]
pub(super) struct PassSchedule {
    /// The bytes of the deferred partitions at the last survey of the logs.
    deferred_bytes: u64,
    /// The unspilled bytes below which another survey is not worth its cost.
    surveyed_bytes: u64,
    /// The WAL's size above which its oldest files are overdue, as of the last survey.
    wal_bytes_due: u64,
    /// Frames up to this sequence are to be spilled, in as many passes as that takes.
    overdue_through: Option<u64>,
    /// The start of the current aging period, and the durable sequence at that time.
    period_start: (Instant, u64),
    /// When partitions last had their turn under a light load.
    last_turn: Instant,
    idle_detector: IdleDetector,
    /// The bytes that recovery has replayed, while they wait for their logs' settings.
    replayed_bytes: Option<u64>,
    /// Whether a `DeleteRecords` request may wait for the next requested pass.
    is_client_waiting: bool,
}

impl PassSchedule {
    pub(super) fn new(replayed_bytes: u64) -> PassSchedule {
        PassSchedule {
            deferred_bytes: 0,
            surveyed_bytes: 0,
            wal_bytes_due: 0,
            overdue_through: None,
            period_start: (sync::now(), 0),
            last_turn: sync::now(),
            idle_detector: IdleDetector::default(),
            replayed_bytes: (replayed_bytes > 0).then_some(replayed_bytes),
            is_client_waiting: false,
        }
    }

    /// Discards the last survey, which a pass outdates.
    pub(super) fn on_pass(&mut self) {
        (self.deferred_bytes, self.surveyed_bytes, self.wal_bytes_due) = (0, 0, 0);
        (self.replayed_bytes, self.is_client_waiting) = (None, false);
    }

    fn make_overdue(&mut self, sequence: u64) {
        self.overdue_through = self.overdue_through.max(Some(sequence));
    }
}

/// Detects that the WAL is idle, because its durable sequence has stopped advancing.
#[derive(Debug, Default)]
struct IdleDetector {
    durable_sequence: u64,
    polls: u32,
}

impl IdleDetector {
    /// Records one check, and returns whether the WAL has been idle long enough. The count then
    /// restarts.
    fn poll(&mut self, durable_sequence: u64) -> bool {
        if durable_sequence != self.durable_sequence {
            *self = IdleDetector { durable_sequence, polls: 0 };
        }
        self.polls = (self.polls + 1) % POLLS_UNTIL_IDLE;
        self.polls == 0
    }
}

impl Spill {
    /// Adds the logs with new log start offsets to the next spill. Returns them if that spill would
    /// take long and nothing else waits for it, so that a checkpoint alone should record those
    /// offsets. Otherwise requests the spill.
    pub(super) fn due_log_starts(&mut self) -> Option<Vec<Arc<LogInner>>> {
        let ids = take(&mut self.requests.log_starts);
        if ids.is_empty() {
            return None;
        }
        self.schedule.is_client_waiting = true;
        self.requests.logs.extend(&ids);
        let config = &self.shared.config;
        self.requests.checkpoint |= self.requests.spill_all
            || self.requests.logs.len() < config.log_start_checkpoint_logs_min
            || config.durability == Durability::PageCache
            || !self.can_spill_wait();
        let all = self.shared.logs.lock();
        let logs = ids.iter().filter_map(|id| all.get(id).cloned());
        (!self.requests.checkpoint).then(|| logs.collect())
    }

    /// Returns the logs of the pass that is due, or as the error the step result to return if none
    /// is.
    pub(super) fn due_logs(&mut self, is_scanning: bool) -> Result<Vec<Arc<LogInner>>, Step> {
        let shared = Arc::clone(&self.shared);
        if shared.shutdown.is_writer_done() {
            return if self.is_flushed { Err(Step::Done) } else { Ok(shared.logs.all()) };
        }
        // A retention scan in progress may request more spills, so wait and spill them together,
        // unless a `DeleteRecords` client is waiting.
        let may_wait = is_scanning && !self.schedule.is_client_waiting;
        let has_log_requests = !may_wait && take(&mut self.requests.checkpoint);
        if take(&mut self.requests.spill_all) {
            return Ok(self.spill_everything());
        }
        if !has_log_requests && self.awaits_settings() {
            return Err(Step::Idle);
        }
        self.end_period_if_due();
        if let Some(mut logs) = self.survey().or_else(|| has_log_requests.then(Vec::new)) {
            let all = shared.logs.lock();
            self.requests.logs.retain(|id| all.contains_key(id));
            logs.extend(self.requests.logs.iter().map(|id| Arc::clone(&all[id])));
            return Ok(logs);
        }
        if is_scanning || self.is_trimming {
            return Err(Step::Idle);
        }
        self.due_logs_if_idle().ok_or(Step::Idle)
    }

    /// Returns whether the replayed batches wait for their logs to be opened. Until then, a spill
    /// would ignore `segment.bytes` and `segment.ms`. Any append or shortage ends the wait.
    fn awaits_settings(&mut self) -> bool {
        let Some(replayed_bytes) = self.schedule.replayed_bytes else { return false };
        let (shared, pressure) = (&self.shared, self.shared.budget.pressure());
        let needs_file = self.requests.needs_wal_file && shared.pool.is_exhausted();
        let is_short = needs_file || pressure.waits_for_tail || shared.disk_space.is_full();
        let waits = !is_short
            && pressure.tail_bytes == replayed_bytes
            && shared.logs.all().iter().any(|log| log.observer().is_none());
        self.schedule.replayed_bytes = waits.then_some(replayed_bytes);
        waits
    }

    /// Returns the unspilled bytes at which a pass may be due for memory.
    pub(super) fn unspilled_bytes_due(&self) -> u64 {
        let (sizes, schedule) = (self.sizes(), &self.schedule);
        let due = (schedule.deferred_bytes + sizes.pass_min).max(schedule.surveyed_bytes);
        due.min(sizes.unspilled_max)
    }

    fn sizes(&self) -> SpillSizes {
        SpillSizes::new(&self.shared.config, self.shared.logs.lock().len(), self.is_mostly_early)
    }

    /// Returns the tail cache's bytes that are not in segments, including those only reserved.
    pub(super) fn unspilled_bytes(&self) -> u64 {
        self.shared.budget.pressure().tail_bytes.saturating_sub(self.evictable_bytes)
    }

    /// Returns the logs of a pass that frees memory or WAL files, if one is due.
    fn survey(&mut self) -> Option<Vec<Arc<LogInner>>> {
        let shared = Arc::clone(&self.shared);
        let (sizes, unspilled) = (self.sizes(), self.unspilled_bytes());
        let is_short = unspilled >= sizes.unspilled_max || shared.budget.pressure().waits_for_tail;
        // A writer that merely waits for the preallocator needs no recycled file.
        let needs_file = take(&mut self.requests.needs_wal_file)
            && (shared.pool.is_exhausted() || shared.disk_space.is_full());
        let has_overdue = needs_file || self.schedule.overdue_through.is_some();
        let in_turn = self.take_turns(unspilled);
        if !(is_short
            || in_turn > 0
            || has_overdue
            || self.is_wal_long()
            || unspilled >= self.unspilled_bytes_due())
        {
            return None;
        }
        let (logs, candidates) = self.candidates();
        let deferred = sizes.deferred_bytes(&candidates);
        self.schedule.deferred_bytes = deferred;
        self.schedule.wal_bytes_due = sizes.wal_bytes_due(&shared.config, candidates.len());
        if deferred >= sizes.pass_min {
            self.schedule.surveyed_bytes = unspilled + sizes.pass_min / 4;
        }
        let recycles = needs_file || self.is_wal_long();
        if recycles {
            self.schedule.make_overdue(self.last_sequence_to_recycle());
        }
        let frames_max = shared.config.tail_bytes_max / TAIL_BYTES_PER_FRAME;
        let durable_sequence = shared.queue.durable_sequence();
        if candidates.iter().any(|log| log.oldest_needed + frames_max < durable_sequence) {
            self.schedule.make_overdue(durable_sequence - frames_max / 2);
        }
        let is_overdue = |through: &u64| candidates.iter().any(|log| log.oldest_needed <= *through);
        self.schedule.overdue_through = self.schedule.overdue_through.filter(is_overdue);

        let spillable: u64 = candidates.iter().map(|candidate| candidate.bytes).sum();
        let is_tail_long = is_short || unspilled >= deferred + sizes.pass_min;
        let wanted = if is_short { spillable } else { spillable - deferred }.div_ceil(2);
        let frees_memory = is_tail_long && (wanted > 0 || self.can_checkpoint_free_memory());
        let overdue_through = self.schedule.overdue_through;
        assert!(
            overdue_through <= Some(shared.queue.durable_sequence()),
            "a flush is due through WAL sequence {overdue_through:?}, but the WAL is synced only \
             through {}",
            shared.queue.durable_sequence()
        );
        let in_turn = in_turn.min(candidates.len());
        (recycles || overdue_through.is_some() || frees_memory || in_turn > 0).then(|| {
            let picked = sizes.pick(&candidates, overdue_through.unwrap_or(0), in_turn, wanted);
            picked.into_iter().map(|index| Arc::clone(&logs[index])).collect()
        })
    }

    /// Returns how many of the longest waiting partitions have their turn now. None has while the
    /// disk is busy, because larger writes then pay, or while memory and the WAL are small anyway.
    fn take_turns(&mut self, unspilled: u64) -> usize {
        let (shared, now) = (&self.shared, sync::now());
        let is_small = unspilled <= shared.config.tail_base()
            && shared.pool.live_bytes() <= self.sizes().wal_bytes_due(&shared.config, 0);
        // A retention scan advances only between passes.
        if is_small
            || self.retention_scan.is_some()
            || !shared.disk_load.cost().is_lightly_loaded(now)
        {
            return 0;
        }
        let logs = shared.logs.lock().len();
        let due = visits_due(now - self.schedule.last_turn, logs, self.visits_per_second());
        if due > 0 {
            self.schedule.last_turn = now;
        }
        due
    }

    /// Returns whether a pass may wait between its writes, because nothing else waits for it.
    pub(super) fn may_pace(&self, now: Instant) -> bool {
        self.shared.disk_load.cost().is_lightly_loaded(now)
            && self.can_spill_wait()
            && !self.shared.logs.has_log_start_waits()
    }

    /// Returns whether neither memory, WAL files, disk space nor a stop depend on a spill.
    fn can_spill_wait(&self) -> bool {
        let shared = &self.shared;
        self.unspilled_bytes() < self.sizes().unspilled_max
            && !shared.budget.pressure().waits_for_tail
            && !shared.pool.is_exhausted()
            && !shared.disk_space.is_full()
            && !shared.shutdown.is_writer_done()
    }

    /// Returns the logs that have frames to spill and can be spilled now.
    fn candidates(&self) -> (Vec<Arc<LogInner>>, Vec<SpillCandidate>) {
        let through = self.spillable_through();
        let with_candidate = |log: Arc<LogInner>| {
            let state = log.state();
            let is_truncating =
                state.has_pending_truncation() || state.segment_truncation.is_some();
            let candidate = SpillCandidate {
                oldest_needed: state
                    .oldest_needed
                    .filter(|_| !is_truncating && !log.is_removed())?,
                bytes: state.tail.unspilled_memory_through(through),
                has_early_file: !state.early_files.is_empty(),
            };
            drop(state);
            Some((log, candidate))
        };
        self.shared.logs.all().into_iter().filter_map(with_candidate).unzip()
    }

    /// Returns whether the oldest WAL file should go, because of the WAL's size or for an erasure.
    fn is_wal_long(&self) -> bool {
        let pool = &self.shared.pool;
        (pool.live_bytes() > self.schedule.wal_bytes_due || pool.has_expired_older_file())
            && self.shared.queue.durable_sequence() > self.last_pass
    }

    /// Returns the last sequence of the oldest WAL files that make it too long, and at least of
    /// the oldest file.
    fn last_sequence_to_recycle(&self) -> u64 {
        let files = self.shared.pool.live_files();
        let counted = |bytes: u64| bytes.max(self.shared.config.file_bytes);
        let mut bytes: u64 = files.iter().map(|file| counted(file.bytes)).sum();
        let durable_sequence = self.shared.queue.durable_sequence();
        for (oldest, next) in files.iter().zip(files.iter().skip(1)) {
            bytes -= counted(oldest.bytes);
            if bytes <= self.schedule.wal_bytes_due {
                return durable_sequence.min(next.header.first_sequence - 1);
            }
        }
        durable_sequence
    }

    /// Returns whether a checkpoint would free the memory of a removed log, or complete a
    /// truncation that blocks a log's spill. No pass can free bytes that are only reserved or not
    /// yet synced, and its checkpoint would then just take disk time from the WAL.
    fn can_checkpoint_free_memory(&self) -> bool {
        let spillable_through = self.spillable_through();
        self.shared.logs.all().iter().any(|log| {
            let state = log.state();
            match log.life.stage() {
                Lifecycle::Open | Lifecycle::Stray => state.is_truncation_ready(spillable_through),
                // The end of the claim requests a checkpoint.
                Lifecycle::Removed if log.life.is_claimed() => false,
                Lifecycle::Removed => state.last_sequence <= spillable_through,
                Lifecycle::Deleting | Lifecycle::Deleted => false,
            }
        })
    }

    /// Returns the last frame that a pass could spill. Under page-cache durability that is every
    /// frame, because starting a pass requests a sync.
    fn spillable_through(&self) -> u64 {
        match self.shared.config.durability {
            Durability::Synced => self.shared.queue.durable_sequence(),
            Durability::PageCache => u64::MAX,
        }
    }

    /// Shrinks a large tail cache under a light load, which keeps the WAL from ever being idle.
    fn end_period_if_due(&mut self) {
        let (started, sequence) = self.schedule.period_start;
        if sync::elapsed(started) < self.shared.config.unspilled_age_max {
            return;
        }
        self.schedule.period_start = (sync::now(), self.shared.queue.durable_sequence());
        if self.unspilled_bytes() > self.shared.config.tail_bytes_base / 4 {
            self.schedule.make_overdue(sequence);
        }
        self.release_memory_if_load_dropped();
    }

    /// Returns the logs of the first of the passes that spill all logs. One long pass would make
    /// producers wait, and on a full disk it would need space for everything at once.
    fn spill_everything(&mut self) -> Vec<Arc<LogInner>> {
        let mut logs = self.shared.logs.all();
        if self.unspilled_bytes() > self.sizes().pass_max {
            let sequence = self.shared.queue.durable_sequence();
            self.schedule.make_overdue(sequence);
            // These have no batches to write, but may need a snapshot or a new log start offset.
            logs.retain(|log| log.state().oldest_needed.is_none_or(|oldest| oldest > sequence));
            logs.extend(self.survey().unwrap_or_default());
        }
        logs
    }

    /// Spills everything once the WAL is idle, because batches in segments cannot be lost with the
    /// WAL. Afterwards it releases the tail cache's memory.
    fn due_logs_if_idle(&mut self) -> Option<Vec<Arc<LogInner>>> {
        let sequence = self.shared.queue.durable_sequence();
        // Waiting producers wake this thread many times during one sync.
        let is_writing = self.shared.queue.lock().next_sequence > sequence + 1;
        if (is_writing && !self.shared.disk_space.is_full())
            || !self.schedule.idle_detector.poll(sequence)
        {
            return None;
        }
        let holds_early_file = |log: &Arc<LogInner>| !log.state().early_files.is_empty();
        if self.fully_spilled_through != Some(sequence)
            || self.shared.logs.all().iter().any(holds_early_file)
        {
            return Some(self.spill_everything());
        }
        self.release_idle_memory();
        None
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tidelog_journal::env::mem::MemFileSystem;
    use tidelog_types::Offset;

    use super::*;
    use crate::{
        common::config::WalConfig,
        tests::support::{Node, small_config},
    };

    #[test]
    fn under_a_light_load_the_longest_waiting_partitions_are_spilled_at_a_pace() {
        for (group_bytes, expected) in [(4 << 10, 256), (4 << 20, 0)] {
            let config = WalConfig {
                tail_bytes_max: 64 << 20,
                tail_bytes_base: 96 << 10,
                queue_bytes_max: 1 << 20,
                wal_bytes_max: 64 << 20,
                file_bytes: 1 << 20,
                first_file_bytes: 1 << 20,
                ..small_config()
            };
            let mut node = Node::open(&(Arc::new(MemFileSystem::new()) as _), config).unwrap();
            let logs: Vec<_> = (0..1000).map(|partition| node.log(partition).0).collect();
            logs.iter().rev().for_each(|log| drop(node.append(log, 1, 10, 1)));
            node.write().unwrap();
            // The writer counts as active until then.
            let (now, millisecond) = (Instant::now(), Duration::from_millis(1));
            let later = now + Duration::from_secs(86_400);
            node.wal.shared().disk_load.record_group((group_bytes, 0), millisecond, later);
            node.steppers.spill.schedule.last_turn = now - Duration::from_secs(1);
            let picked = node.steppers.spill.survey().unwrap_or_default();
            // More are due by as much as this thread was delayed.
            assert!((expected..=3 * expected).contains(&picked.len()), "{}", picked.len());
            let started = Instant::now();
            let mut pass = node.steppers.spill.begin_pass(picked.into_iter().take(64).collect());
            node.steppers.spill.write_segments(&mut pass).unwrap();
            let is_written = |log: &&crate::Log| {
                log.inner.reader().is_some_and(|reader| reader.end_offset() == Offset(1))
            };
            assert_eq!(logs.iter().rev().take_while(is_written).count(), expected / 4);
            // Only the last wave needs no wait.
            assert!(started.elapsed() >= millisecond * expected as u32 * 3 / 4);
        }
    }

    #[test]
    fn the_wal_is_idle_after_several_polls_without_new_durable_frames() {
        let mut detector = IdleDetector::default();
        let idle = [7, 7, 7, 8, 8, 8, 8, 8, 8, 8].map(|sequence| detector.poll(sequence));
        assert_eq!(idle.iter().position(|idle| *idle), Some(7));
        assert!(!idle[8] && !idle[9], "the count restarts");
    }
}
