//! Computes the time of day that a node may delete data by, from its own clock and the voters'
//! clocks.
//!
//! Architecture invariant: pure. Each clock is kept as its offset from this node's monotonic clock.
//! So a reading stays valid while its voter is unreachable, and no local clock jump changes it.

use std::{collections::BTreeMap, time::Duration};

/// A larger skew or forward jump is a fault. Time synchronization corrects far smaller ones.
pub(crate) const SKEW_MAX_MS: i64 = 30_000;
/// How long a node that relies on its own clock ignores a forward jump.
const JUMP_IGNORED_FOR: Duration = Duration::from_secs(3600);
/// A start later than this after the previous run counts as a forward jump.
const DOWNTIME_TRUSTED_MAX_MS: i64 = 86_400_000;

/// The wall clocks of this node and of the voters.
#[derive(Debug)]
pub(crate) struct ClusterTime {
    is_voter: bool,
    /// The voters other than this node, by Raft id.
    voters: BTreeMap<u64, VoterClock>,
    /// This node's clock without the ignored jump.
    trusted_offset_ms: i64,
    jump: Option<ForwardJump>,
}

/// The last response of a voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VoterClock {
    /// The voter has not responded since this node started.
    Unknown,
    /// The voter's wall clock minus this node's monotonic clock, in milliseconds.
    Offset(i64),
}

/// The clock that limits the time by which this node deletes data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeSource {
    /// No majority of voters has reported a time, so nothing expires.
    Unknown,
    /// The offset that a majority of voters has reached.
    Majority(i64),
    /// The offset of this node's own clock, without a recent forward jump.
    OwnClock(i64),
    /// The offset that continues the previous run's time. The node was stopped for long, or its
    /// clock is wrong, and it can't tell which.
    LastRun(i64),
}

#[derive(Debug, Clone, Copy)]
struct ForwardJump {
    offset_ms: i64,
    since: Duration,
    is_at_start: bool,
}

impl ClusterTime {
    /// Creates the state. A standalone node is its own only voter. A cluster node knows no voters
    /// yet.
    pub fn new(is_standalone: bool, own_offset_ms: i64) -> ClusterTime {
        let voters = BTreeMap::new();
        ClusterTime {
            is_voter: is_standalone,
            voters,
            trusted_offset_ms: own_offset_ms,
            jump: None,
        }
    }

    /// Records the time of the previous run, as if that had ended at `elapsed`. Call this first.
    pub fn on_last_run(&mut self, last_run_offset_ms: i64, elapsed: Duration) {
        let offset_ms = self.trusted_offset_ms;
        if offset_ms.saturating_sub(last_run_offset_ms) > DOWNTIME_TRUSTED_MAX_MS {
            self.trusted_offset_ms = last_run_offset_ms;
            self.jump = Some(ForwardJump { offset_ms, since: elapsed, is_at_start: true });
        }
    }

    /// Sets the voters by Raft id, and drops the readings of former voters.
    pub fn set_voters(&mut self, me: u64, voters: &[u64]) {
        let known = |id: &u64| (*id, self.voters.get(id).copied().unwrap_or(VoterClock::Unknown));
        self.voters = voters.iter().filter(|id| **id != me).map(known).collect();
        self.is_voter = voters.contains(&me);
    }

    /// Records a voter's response.
    pub fn on_response(&mut self, voter: u64, clock: VoterClock) {
        self.voters.entry(voter).and_modify(|known| *known = clock);
    }

    /// Records a reading of this node's own clock, and returns the clock that now limits deletions.
    pub fn update(&mut self, own_offset_ms: i64, elapsed: Duration) -> TimeSource {
        self.track_jump(own_offset_ms, elapsed);
        let voters = self.voters.len() + usize::from(self.is_voter);
        let majority = voters / 2 + 1;
        let is_sole_voter = self.is_voter && voters == 1;
        if is_sole_voter && self.jump.is_some_and(|jump| jump.is_at_start) {
            return TimeSource::LastRun(self.trusted_offset_ms);
        }
        if is_sole_voter {
            return TimeSource::OwnClock(self.trusted_offset_ms);
        }
        let offsets = self.sorted_offsets(own_offset_ms);
        offsets.into_iter().nth_back(majority - 1).map_or(TimeSource::Unknown, TimeSource::Majority)
    }

    /// Returns the offset that a majority has reached if the silent voters agree with the latest
    /// known clock.
    pub fn latest_offset_ms(&self, own_offset_ms: i64) -> Option<i64> {
        let voters = self.voters.len() + usize::from(self.is_voter);
        let offsets = self.sorted_offsets(own_offset_ms);
        let silent = voters - offsets.len();
        offsets.into_iter().nth_back((voters / 2).saturating_sub(silent))
    }

    fn sorted_offsets(&self, own_offset_ms: i64) -> Vec<i64> {
        let reported = self.voters.values().filter_map(|clock| match clock {
            VoterClock::Offset(offset_ms) => Some(*offset_ms),
            VoterClock::Unknown => None,
        });
        let mut offsets: Vec<_> = reported.chain(self.is_voter.then_some(own_offset_ms)).collect();
        offsets.sort_unstable();
        offsets
    }

    fn track_jump(&mut self, offset_ms: i64, elapsed: Duration) {
        let is_beyond = |from_ms: i64| offset_ms.saturating_sub(from_ms) > SKEW_MAX_MS;
        // A further jump restarts the hour during which jumps are ignored.
        let jump = self.jump.filter(|jump| !is_beyond(jump.offset_ms));
        let jump = jump.unwrap_or(ForwardJump { offset_ms, since: elapsed, is_at_start: false });
        let is_recent = elapsed.saturating_sub(jump.since) < JUMP_IGNORED_FOR;
        self.jump = (is_beyond(self.trusted_offset_ms) && is_recent).then_some(jump);
        if self.jump.is_none() {
            self.trusted_offset_ms = offset_ms;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        TimeSource::{LastRun, Majority, OwnClock},
        VoterClock::{Offset, Unknown},
        *,
    };

    const MONTH_MS: i64 = 30 * 86_400_000;
    const ME: u64 = 0;

    fn source(is_voter: bool, own_offset_ms: i64, others: &[VoterClock]) -> TimeSource {
        let mut time = ClusterTime::new(false, own_offset_ms);
        let voters: Vec<u64> = (u64::from(!is_voter)..=others.len() as u64).collect();
        time.set_voters(ME, &voters);
        (1..).zip(others).for_each(|(voter, clock)| time.on_response(voter, *clock));
        time.update(own_offset_ms, Duration::ZERO)
    }

    #[test]
    fn one_wrong_clock_does_not_move_the_majority_ahead() {
        for (is_voter, own, others, expected) in [
            (true, MONTH_MS, &[Offset(1), Offset(2)][..], Majority(2)),
            (true, -MONTH_MS, &[Offset(1), Offset(2)], Majority(1)),
            (true, 0, &[Offset(MONTH_MS), Offset(2)], Majority(2)),
            (true, MONTH_MS, &[Offset(1), Unknown], Majority(1)),
            (true, MONTH_MS, &[Unknown, Unknown], TimeSource::Unknown),
            (true, 5, &[Offset(4), Offset(3), Offset(2), Offset(1)], Majority(3)),
            // A learner's own clock does not count.
            (false, MONTH_MS, &[Offset(MONTH_MS), Offset(1), Offset(2)], Majority(2)),
            (false, 0, &[Offset(1), Unknown, Unknown], TimeSource::Unknown),
            (false, MONTH_MS, &[Offset(1)], Majority(1)),
            (false, 0, &[], TimeSource::Unknown),
        ] {
            assert_eq!(source(is_voter, own, others), expected, "{is_voter} {own} {others:?}");
        }
    }

    #[test]
    fn a_sole_voter_relies_on_its_own_clock() {
        assert_eq!(source(true, 7, &[]), OwnClock(7));
    }

    #[test]
    fn the_clock_of_a_former_voter_is_forgotten() {
        let mut time = ClusterTime::new(false, 5);
        time.set_voters(ME, &[ME, 1, 2]);
        time.on_response(1, Offset(1));
        time.set_voters(ME, &[ME, 1, 3]);
        assert_eq!(time.update(5, Duration::ZERO), Majority(1));
        time.set_voters(ME, &[ME, 2, 3]);
        time.on_response(1, Offset(1));
        assert_eq!(time.update(5, Duration::ZERO), TimeSource::Unknown);
    }

    #[test]
    fn a_start_long_after_the_last_run_continues_its_time_for_an_hour() {
        for (own, seconds, expected) in [
            (DOWNTIME_TRUSTED_MAX_MS, 0, OwnClock(DOWNTIME_TRUSTED_MAX_MS)),
            (-MONTH_MS, 0, OwnClock(-MONTH_MS)),
            (MONTH_MS, 3599, LastRun(0)),
            (MONTH_MS, 3600, OwnClock(MONTH_MS)),
        ] {
            let mut time = ClusterTime::new(true, own);
            time.on_last_run(0, Duration::ZERO);
            assert_eq!(time.update(own, Duration::from_secs(seconds)), expected);
        }
    }

    #[test]
    fn a_standalone_node_ignores_a_forward_jump_for_an_hour() {
        let mut time = ClusterTime::new(true, 0);
        for (seconds, own, trusted) in [
            (1, SKEW_MAX_MS, SKEW_MAX_MS), // a small step
            (2, 0, 0),
            (10, MONTH_MS, 0),
            (20, 0, 0), // corrected
            (100, MONTH_MS, 0),
            (3699, MONTH_MS, 0),
            (3700, MONTH_MS, MONTH_MS),
            (4000, 2 * MONTH_MS, MONTH_MS),
            (7000, 3 * MONTH_MS, MONTH_MS),
            (10_599, 3 * MONTH_MS, MONTH_MS),
            (10_600, 3 * MONTH_MS, 3 * MONTH_MS),
        ] {
            let source = time.update(own, Duration::from_secs(seconds));
            assert_eq!(source, OwnClock(trusted), "after {seconds} s");
        }
    }
}
