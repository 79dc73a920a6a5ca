//! Decides when a spill pass runs and which partitions it spills.
//!
//! Visiting a partition's files costs as much as writing a few hundred kilobytes to them. So a pass
//! that only has to free memory spills the partitions with the most unspilled bytes, and lets the
//! others accumulate more. If most batches are in early files, the checkpoint is the main cost, so
//! a pass skips only partitions with little data.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering},
};

use super::Spill;
use crate::{
    config::Durability, read::tail_cache::TailEntry, shared_state::LogInner, threads::Step,
    write::memory_reservations::MemoryPressure,
};

/// How many passes may skip a partition. Its unspilled frames keep WAL files from being recycled.
const PASSES_MAX: usize = 4;

/// The number of consecutive checks without new durable frames, about a second apart, after which
/// the WAL counts as idle.
const POLLS_UNTIL_IDLE: u32 = 5;

/// The set of partitions that a spill pass covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpillScope {
    /// All partitions: to recycle WAL files, for a requested checkpoint, or at shutdown. Also used
    /// when idle, because batches in segments cannot be lost with the WAL.
    All,
    /// The partitions with the most unspilled bytes, because memory is short, plus those that
    /// requested a spill.
    Fullest,
    /// Only the partitions that requested a spill.
    Requested,
}

/// A partition that has batches to spill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SpillCandidate {
    unspilled_bytes: u64,
    /// The partition's first frame that the checkpoint does not cover.
    oldest_needed: u64,
}

/// The durable sequence at the start of each recent pass, oldest first.
#[derive(Debug, Default)]
pub(super) struct RecentPasses(VecDeque<u64>);

impl RecentPasses {
    pub(super) fn record(&mut self, sequence: u64) {
        assert!(self.0.back().is_none_or(|last| *last <= sequence), "what is durable stays so");
        self.0.push_back(sequence);
        if self.0.len() > PASSES_MAX {
            self.0.pop_front();
        }
    }

    /// Returns the durable sequence at the start of the oldest of the last `PASSES_MAX` passes. A
    /// partition with unspilled frames up to there must not be skipped again.
    fn overdue_through(&self) -> u64 {
        self.0.front().copied().filter(|_| self.0.len() == PASSES_MAX).unwrap_or(0)
    }
}

/// Detects that the WAL is idle, because its durable sequence has stopped advancing.
#[derive(Debug, Default)]
pub(super) struct IdleDetector {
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
    /// Returns the scope of the pass that is due, or as the error the step result to return if none
    /// is.
    pub(super) fn due_scope(&mut self, is_scanning: bool) -> Result<SpillScope, Step> {
        let shared = &self.shared;
        let is_closing = shared.is_writer_done.load(Ordering::Acquire);
        if is_closing {
            return if self.is_flushed { Err(Step::Done) } else { Ok(SpillScope::All) };
        }
        let is_requested = shared.spill_wanted.swap(false, Ordering::AcqRel)
            | shared.checkpoint_wanted.swap(false, Ordering::AcqRel);
        let pressure = shared.budget.pressure();
        let unspilled = pressure.tail_bytes.saturating_sub(self.evictable_bytes);
        let is_wal_long = shared.pool.live_bytes() > shared.config.wal_bytes_max / 2
            && shared.durable_sequence() > self.last_pass;
        let is_tail_long = unspilled >= self.unspilled_bytes_max();
        let is_short = is_tail_long || pressure.waits_for_tail;
        // A retention scan in progress may request more spills, so wait and spill them together,
        // unless a `DeleteRecords` client is waiting.
        let may_wait = is_scanning && !shared.is_client_waiting.swap(false, Ordering::AcqRel);
        let has_log_requests = !may_wait && shared.take_log_spills();
        match is_requested || is_wal_long {
            true => Ok(SpillScope::All),
            false if is_short && self.can_free_memory(pressure) => Ok(SpillScope::Fullest),
            false if has_log_requests => Ok(SpillScope::Requested),
            false if !is_scanning && !self.is_trimming && self.is_idle_spill_due() => {
                Ok(SpillScope::All)
            }
            false => Err(Step::Idle),
        }
    }

    /// Returns whether a pass would free memory. It cannot spill bytes that are only reserved or
    /// not yet synced, and its checkpoint would then just take disk time from the WAL.
    fn can_free_memory(&self, pressure: MemoryPressure) -> bool {
        let spillable_through = self.spillable_through();
        let is_spillable = |log: &Arc<LogInner>| {
            let state = log.state();
            match log.is_removed() {
                // The cleaner requests a checkpoint when it releases the log.
                true if log.is_cleaning.load(Ordering::SeqCst) => false,
                true => !log.is_deleting() && state.last_sequence <= spillable_through,
                false => state.is_spillable(spillable_through),
            }
        };
        self.can_evict(pressure) || self.shared.all_logs().iter().any(is_spillable)
    }

    /// Returns the last frame that a pass could spill. Under page-cache durability that is every
    /// frame, because starting a pass requests a sync.
    fn spillable_through(&self) -> u64 {
        match self.shared.config.durability {
            Durability::Synced => self.shared.durable_sequence(),
            Durability::PageCache => u64::MAX,
        }
    }

    /// Returns whether the WAL has been idle for a while and still has unspilled frames or
    /// unreleased early files.
    fn is_idle_spill_due(&mut self) -> bool {
        let durable_sequence = self.shared.durable_sequence();
        let holds_early_file = |log: &Arc<LogInner>| !log.state().early_files.is_empty();
        self.idle_detector.poll(durable_sequence)
            && (self.fully_spilled_through != Some(durable_sequence)
                || self.shared.all_logs().iter().any(holds_early_file))
    }

    /// Returns the logs that a pass with this scope spills.
    pub(super) fn pick(&self, logs: Vec<Arc<LogInner>>, scope: SpillScope) -> Vec<Arc<LogInner>> {
        if scope == SpillScope::All {
            return logs;
        }
        let is_requested = |log: &Arc<LogInner>| log.is_spill_wanted.load(Ordering::Acquire);
        let (mut picked, others): (Vec<_>, Vec<_>) = logs.into_iter().partition(is_requested);
        if scope == SpillScope::Fullest {
            picked.extend(self.pick_fullest(others));
        }
        picked
    }

    fn pick_fullest(&self, logs: Vec<Arc<LogInner>>) -> impl Iterator<Item = Arc<LogInner>> {
        let through = self.spillable_through();
        let candidates: Vec<_> =
            logs.into_iter().filter_map(|log| Some((candidate_of(&log, through)?, log))).collect();
        let stats: Vec<SpillCandidate> =
            candidates.iter().map(|(candidate, _)| *candidate).collect();
        let picked = fullest(&stats, self.is_mostly_early, self.recent_passes.overdue_through());
        let both = candidates.into_iter().zip(picked);
        both.filter_map(|((_, log), is_picked)| is_picked.then_some(log))
    }
}

/// Returns a log's spill statistics, or `None` if it has nothing to spill or cannot be spilled now.
fn candidate_of(log: &LogInner, spillable_through: u64) -> Option<SpillCandidate> {
    let state = log.state();
    if log.is_removed() || state.has_pending_truncation() || state.segment_truncation.is_some() {
        return None;
    }
    let spillable = state.tail.unspilled().take_while(|entry| entry.sequence <= spillable_through);
    let unspilled_bytes = spillable.map(TailEntry::bytes).sum();
    Some(SpillCandidate { unspilled_bytes, oldest_needed: state.oldest_needed? })
}

/// Picks the fewest partitions that hold half of the unspilled bytes (seven eighths if most are in
/// early files), plus those that were skipped too often.
fn fullest(
    candidates: &[SpillCandidate],
    is_mostly_early: bool,
    overdue_through: u64,
) -> Vec<bool> {
    let total: u64 = candidates.iter().map(|candidate| candidate.unspilled_bytes).sum();
    let enough = total - total / if is_mostly_early { 8 } else { 2 };
    let mut order: Vec<usize> = (0..candidates.len()).collect();
    order.sort_by_key(|index| std::cmp::Reverse(candidates[*index].unspilled_bytes));
    let is_overdue = |candidate: &SpillCandidate| candidate.oldest_needed <= overdue_through;
    let mut picked: Vec<bool> = candidates.iter().map(is_overdue).collect();
    let mut bytes = 0;
    for index in order {
        if bytes >= enough {
            break;
        }
        picked[index] = true;
        bytes += candidates[index].unspilled_bytes;
    }
    assert!(
        total == 0 || picked.contains(&true),
        "a pass moves something where there is something"
    );
    picked
}

#[cfg(test)]
mod tests {
    use super::*;

    fn picked(candidates: &[(u64, u64)], overdue_through: u64) -> Vec<usize> {
        let of =
            |&(unspilled_bytes, oldest_needed)| SpillCandidate { unspilled_bytes, oldest_needed };
        let candidates: Vec<SpillCandidate> = candidates.iter().map(of).collect();
        let picked = fullest(&candidates, false, overdue_through);
        (0..picked.len()).filter(|index| picked[*index]).collect()
    }

    #[test]
    fn the_wal_is_idle_after_several_polls_without_new_durable_frames() {
        let mut quiet = IdleDetector::default();
        let idle = [7, 7, 7, 8, 8, 8, 8, 8, 8, 8].map(|sequence| quiet.poll(sequence));
        assert_eq!(idle.iter().position(|idle| *idle), Some(7));
        assert!(!idle[8] && !idle[9], "it begins anew");
    }

    #[test]
    fn half_of_the_bytes_are_spilled_from_as_few_partitions_as_possible() {
        let nothing: [usize; 0] = [];
        for (candidates, expected) in [
            (&[][..], &nothing[..]),
            (&[(7, 1)], &[0]),
            (&[(7, 1), (7, 1)], &[0]),
            (&[(7, 1), (8, 1), (7, 1)], &[0, 1]),
            (&[(1, 1), (1, 1), (9, 1), (1, 1)], &[2]),
            (&[(0, 1), (0, 1)], &nothing),
        ] {
            assert_eq!(picked(candidates, 0), expected, "{candidates:?}");
        }
    }

    #[test]
    fn a_mostly_early_pass_skips_only_small_partitions() {
        let of = |unspilled_bytes| SpillCandidate { unspilled_bytes, oldest_needed: 1 };
        let picked = fullest(&[6, 1, 7, 6, 1, 5].map(of), true, 0);
        assert_eq!(picked, [true, false, true, true, false, true]);
    }

    #[test]
    fn a_partition_skipped_too_often_is_spilled_however_small() {
        assert_eq!(picked(&[(1, 10), (90, 99), (1, 11)], 10), [0, 1]);
        let mut begun = RecentPasses::default();
        let mut overdue = Vec::new();
        for sequence in [5, 6, 8, 8, 9, 12] {
            begun.record(sequence);
            overdue.push(begun.overdue_through());
        }
        assert_eq!(overdue, [0, 0, 0, 5, 6, 8]);
    }
}
