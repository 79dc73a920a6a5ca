//! Which partitions a pass moves.
//!
//! To visit a partition's files costs as much as to write some hundred kilobytes to them. So a pass
//! that is only to make room in memory goes to those partitions that have most there, and lets the
//! others gather more. Where batches are in their segments already, the checkpoint costs most, so
//! a pass leaves out only partitions that have little.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering},
};

use super::Spill;
use crate::{
    config::Durability, read::cache::TailEntry, shard::LogInner, threads::Step,
    write::reservations::Pressure,
};

/// Passes that may leave a partition out: for what it has in the WAL, files there stay.
const PASSES_MAX: usize = 4;

/// Looks at a log in which nothing happens, of about a second each, before it counts as idle.
const LOOKS_UNTIL_IDLE: u32 = 5;

/// What a pass is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    /// Something needs all partitions: the WAL's files, a checkpoint, the end. Or nothing else is
    /// to be done, and what is in segments cannot be lost with the WAL.
    All,
    /// Memory is short; logs that ask for it are moved too.
    Fullest,
    /// Some logs ask for it, and nothing else is needed.
    Asking,
}

/// A partition that has something to move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Candidate {
    unspilled_bytes: u64,
    /// Its first frame that the checkpoint does not cover.
    oldest_needed: u64,
}

/// What was durable when each of the last passes began, oldest first.
#[derive(Debug, Default)]
pub(super) struct Begun(VecDeque<u64>);

impl Begun {
    pub(super) fn note(&mut self, sequence: u64) {
        assert!(self.0.back().is_none_or(|last| *last <= sequence), "what is durable stays so");
        self.0.push_back(sequence);
        if self.0.len() > PASSES_MAX {
            self.0.pop_front();
        }
    }

    /// What was durable when so many passes had not begun yet as may leave a partition out.
    fn overdue_through(&self) -> u64 {
        self.0.front().copied().filter(|_| self.0.len() == PASSES_MAX).unwrap_or(0)
    }
}

/// Notices that nothing becomes durable any more.
#[derive(Debug, Default)]
pub(super) struct Quiet {
    durable_sequence: u64,
    looks: u32,
}

impl Quiet {
    /// Another look; whether it has been quiet for long enough. Then it begins anew.
    fn look(&mut self, durable_sequence: u64) -> bool {
        if durable_sequence != self.durable_sequence {
            *self = Quiet { durable_sequence, looks: 0 };
        }
        self.looks = (self.looks + 1) % LOOKS_UNTIL_IDLE;
        self.looks == 0
    }
}

impl Spill {
    /// What a pass is needed for, or what to return if none is.
    pub(super) fn wanted(&mut self, is_searching: bool) -> Result<Reach, Step> {
        let shard = &self.shard;
        let is_closing = shard.is_writer_done.load(Ordering::Acquire);
        if is_closing {
            return if self.is_flushed { Err(Step::Done) } else { Ok(Reach::All) };
        }
        let asked = shard.spill_wanted.swap(false, Ordering::AcqRel)
            | shard.checkpoint_wanted.swap(false, Ordering::AcqRel);
        let pressure = shard.budget.pressure();
        let unspilled = pressure.tail_bytes.saturating_sub(self.evictable_bytes);
        let is_wal_long = shard.pool.live_bytes() > shard.config.wal_bytes_max / 2
            && shard.durable_sequence() > self.last_pass;
        let is_tail_long = unspilled >= self.unspilled_bytes_max();
        let is_short = is_tail_long || pressure.waits_for_tail;
        // A search that goes on may find more logs that ask: they are moved together. Clients who
        // deleted records do not wait for that.
        let may_wait = is_searching && !shard.is_client_waiting.swap(false, Ordering::AcqRel);
        let is_asked_for_some = !may_wait && shard.take_log_spills();
        match asked || is_wal_long {
            true => Ok(Reach::All),
            false if is_short && self.can_make_room(pressure) => Ok(Reach::Fullest),
            false if is_asked_for_some => Ok(Reach::Asking),
            false if !is_searching && !self.is_trimming && self.has_idled() => Ok(Reach::All),
            false => Err(Step::Idle),
        }
    }

    /// Whether a pass frees memory. What is only reserved, or not synced yet, it can't move: then
    /// its checkpoint would only keep the disk from the log.
    fn can_make_room(&self, pressure: Pressure) -> bool {
        let movable_through = self.movable_through();
        let is_movable = |log: &Arc<LogInner>| {
            let state = log.state();
            match log.is_removed() {
                // The cleaner requests a checkpoint when it releases the log.
                true if log.is_cleaning.load(Ordering::SeqCst) => false,
                true => !log.is_leaving() && state.last_sequence <= movable_through,
                false => state.is_spillable(movable_through),
            }
        };
        self.can_evict(pressure) || self.shard.all_logs().iter().any(is_movable)
    }

    /// The last frame that may be moved once a pass has begun: that has the rest synced.
    fn movable_through(&self) -> u64 {
        match self.shard.config.durability {
            Durability::Synced => self.shard.durable_sequence(),
            Durability::PageCache => u64::MAX,
        }
    }

    /// Whether nothing has happened for a while, and not all that did is in segments, or something
    /// is held that nobody fills any more.
    fn has_idled(&mut self) -> bool {
        let durable_sequence = self.shard.durable_sequence();
        let holds_early_file = |log: &Arc<LogInner>| !log.state().early_files.is_empty();
        self.quiet.look(durable_sequence)
            && (self.settled_through != Some(durable_sequence)
                || self.shard.all_logs().iter().any(holds_early_file))
    }

    /// Leaves out partitions that this pass need not visit.
    pub(super) fn pick(&self, logs: Vec<Arc<LogInner>>, reach: Reach) -> Vec<Arc<LogInner>> {
        if reach == Reach::All {
            return logs;
        }
        let is_asking = |log: &Arc<LogInner>| log.is_spill_wanted.load(Ordering::Acquire);
        let (mut moved, others): (Vec<_>, Vec<_>) = logs.into_iter().partition(is_asking);
        if reach == Reach::Fullest {
            moved.extend(self.pick_fullest(others));
        }
        moved
    }

    fn pick_fullest(&self, logs: Vec<Arc<LogInner>>) -> impl Iterator<Item = Arc<LogInner>> {
        let through = self.movable_through();
        let candidates: Vec<_> =
            logs.into_iter().filter_map(|log| Some((of(&log, through)?, log))).collect();
        let facts: Vec<Candidate> = candidates.iter().map(|(candidate, _)| *candidate).collect();
        let picked = fullest(&facts, self.is_mostly_early, self.begun.overdue_through());
        let both = candidates.into_iter().zip(picked);
        both.filter_map(|((_, log), is_picked)| is_picked.then_some(log))
    }
}

/// `None` where there is nothing to move, or where nothing may be moved now.
fn of(log: &LogInner, movable_through: u64) -> Option<Candidate> {
    let state = log.state();
    if log.is_removed() || state.has_pending_cut() || state.file_cut.is_some() {
        return None;
    }
    let movable = state.tail.unspilled().take_while(|entry| entry.sequence <= movable_through);
    let unspilled_bytes = movable.map(TailEntry::bytes).sum();
    Some(Candidate { unspilled_bytes, oldest_needed: state.oldest_needed? })
}

/// The fewest that have half of all bytes, or seven eighths where little is to be copied, and
/// whoever was left out long enough.
fn fullest(candidates: &[Candidate], is_mostly_early: bool, overdue_through: u64) -> Vec<bool> {
    let total: u64 = candidates.iter().map(|candidate| candidate.unspilled_bytes).sum();
    let enough = total - total / if is_mostly_early { 8 } else { 2 };
    let mut order: Vec<usize> = (0..candidates.len()).collect();
    order.sort_by_key(|place| std::cmp::Reverse(candidates[*place].unspilled_bytes));
    let is_overdue = |candidate: &Candidate| candidate.oldest_needed <= overdue_through;
    let mut picked: Vec<bool> = candidates.iter().map(is_overdue).collect();
    let mut bytes = 0;
    for place in order {
        if bytes >= enough {
            break;
        }
        picked[place] = true;
        bytes += candidates[place].unspilled_bytes;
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
        let of = |&(unspilled_bytes, oldest_needed)| Candidate { unspilled_bytes, oldest_needed };
        let candidates: Vec<Candidate> = candidates.iter().map(of).collect();
        let picked = fullest(&candidates, false, overdue_through);
        (0..picked.len()).filter(|place| picked[*place]).collect()
    }

    #[test]
    fn a_log_is_idle_when_nothing_became_durable_for_some_looks() {
        let mut quiet = Quiet::default();
        let idle = [7, 7, 7, 8, 8, 8, 8, 8, 8, 8].map(|sequence| quiet.look(sequence));
        assert_eq!(idle.iter().position(|idle| *idle), Some(7));
        assert!(!idle[8] && !idle[9], "it begins anew");
    }

    #[test]
    fn half_of_the_bytes_go_from_as_few_partitions_as_can_be() {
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
    fn a_pass_that_copies_little_leaves_out_only_partitions_with_little() {
        let of = |unspilled_bytes| Candidate { unspilled_bytes, oldest_needed: 1 };
        let picked = fullest(&[6, 1, 7, 6, 1, 5].map(of), true, 0);
        assert_eq!(picked, [true, false, true, true, false, true]);
    }

    #[test]
    fn who_was_left_out_long_enough_is_moved_however_little_it_has() {
        assert_eq!(picked(&[(1, 10), (90, 99), (1, 11)], 10), [0, 1]);
        let mut begun = Begun::default();
        let mut overdue = Vec::new();
        for sequence in [5, 6, 8, 8, 9, 12] {
            begun.note(sequence);
            overdue.push(begun.overdue_through());
        }
        assert_eq!(overdue, [0, 0, 0, 5, 6, 8]);
    }
}
