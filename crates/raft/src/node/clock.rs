//! When a node ticks, and when it stands for election.

use std::time::{Duration, Instant};

use raft::{GetEntriesContext, StateRole, eraftpb::EntryType};
use tracing::{error, info};

use super::Node;
use crate::config::{election_ticks, heartbeat_ticks};

/// Most times that a node lengthens its election timeout on its own.
const STRETCH_MAX: u64 = 16;
/// Time without an election after which somebody leads for good, and a lengthened timeout is
/// forgotten.
const LASTING: Duration = Duration::from_secs(60);
/// A node that has nothing to time ticks so much later. At the usual rate, ticks take more than a
/// hundredth of a processor.
const IDLE_TICK_DELAY: Duration = Duration::from_secs(1);

/// A node's time, in ticks of a length that all members share.
#[derive(Debug)]
pub(super) struct Clock {
    tick: Duration,
    next: Instant,
    ticks: u64,
    /// How long the node has run. It stands still while the process does.
    pub(super) ran: Duration,
    /// A sole voter stands at once when everything up to this index is applied.
    stands_after: Option<u64>,
    /// So many ticks are one to raft-rs. Where messages take longer than an election timeout,
    /// nobody could lead for long enough to agree on another length.
    stretch: u64,
    /// Elections that this node began since a leader was last seen to commit.
    elections: u32,
    /// Whether any peer was heard of since the last of them.
    pub(super) was_answered: bool,
    /// When the last of them began.
    last_election: Duration,
    /// Ticks that this candidate still adds to its election timeout for the syncs of the voters.
    vote_sync_ticks: u64,
}

impl Clock {
    pub(super) fn new(tick: Duration, now: Instant) -> Clock {
        Clock {
            tick,
            next: now + tick,
            ticks: 0,
            ran: Duration::ZERO,
            stands_after: None,
            stretch: 1,
            elections: 0,
            was_answered: false,
            last_election: Duration::ZERO,
            vote_sync_ticks: 0,
        }
    }

    /// Ticks so far.
    pub(super) fn ticks(&self) -> u64 {
        self.ticks
    }

    /// So many ticks as a time.
    pub(super) fn span(&self, ticks: usize) -> Duration {
        self.tick * ticks as u32
    }

    pub(super) fn set_tick(&mut self, tick: Duration) {
        let tick = tick.max(Duration::from_millis(1));
        if tick != self.tick {
            info!(?tick, "the length of a Raft tick changed");
            (self.tick, self.stretch) = (tick, 1);
        }
    }

    /// Somebody leads and commits.
    pub(super) fn on_lasting_leader(&mut self) {
        self.elections = 0;
    }

    /// At most one tick a step: a thread that slept too long must not stand for election before it
    /// has seen the heartbeats that waited for it.
    fn advance(&mut self, now: Instant) -> bool {
        if now < self.next {
            return false;
        }
        let due = self.next + self.tick;
        self.next = if due > now { due } else { now + self.tick };
        self.ticks += 1;
        self.ran += self.tick;
        if self.ran - self.last_election > LASTING {
            (self.stretch, self.elections) = (1, 0);
        }
        true
    }

    /// An election after one that came to nothing, though others were there: they may be slow.
    fn on_election(&mut self) {
        if self.elections > 0 && self.was_answered {
            self.stretch = (self.stretch * 2).min(STRETCH_MAX);
        }
        self.elections = self.elections.saturating_add(1);
        self.was_answered = false;
        self.last_election = self.ran;
    }
}

impl Node {
    /// When the node wants to be stepped at the latest.
    pub(crate) fn next_tick(&self) -> Instant {
        self.clock.next + if self.has_nothing_to_time() { IDLE_TICK_DELAY } else { Duration::ZERO }
    }

    /// Whether this node leads a group of one, and waits for neither its disk nor its owner.
    /// Whoever gives it work wakes its thread.
    fn has_nothing_to_time(&self) -> bool {
        let raft = &self.raw.raft;
        let is_alone = raft.state == StateRole::Leader && raft.prs().iter().len() == 1;
        let waits_for_disk = self.unpersisted.oldest().is_some()
            || self.raw.has_ready()
            || self.snapshot.to_name.is_some()
            || self.disk.is_overdue();
        // A snapshot for a peer that has left, and a lengthened timeout, end after so many ticks.
        let counts_ticks = !self.snapshots_out.is_empty() || self.clock.stretch > 1;
        let has_work = !self.undelivered.is_empty() || self.watch.is_due;
        is_alone && !waits_for_disk && !counts_ticks && !has_work
    }

    pub(super) fn tick(&mut self, now: Instant) {
        if !self.clock.advance(now) {
            return;
        }
        self.watch_disk();
        self.replace_dead_leader();
        if self.should_give_way() {
            self.give_way();
        } else if self.clock.ticks().is_multiple_of(self.clock.stretch) {
            self.tick_raft();
        } else if self.clock.ticks().is_multiple_of(heartbeat_ticks(self.clock.tick) as u64) {
            // The others need not have lengthened theirs.
            self.raw.ping();
        }
        self.end_lost_snapshots();
        self.watch_peers();
    }

    fn tick_raft(&mut self) {
        if !self.can_stand() || self.waits_for_vote_sync() {
            return;
        }
        let was_leader = self.raw.raft.state == StateRole::Leader;
        // raft-rs draws a value at each reset, and reads it only here.
        let ticks = election_ticks(self.rank());
        self.raw.raft.set_randomized_election_timeout(ticks);
        let timeout = self.clock.span(ticks) * self.clock.stretch as u32;
        self.metrics.election_timeout.set(timeout.as_secs_f64());
        self.raw.tick();
        let raft = &self.raw.raft;
        let stands = match raft.state {
            StateRole::Candidate | StateRole::PreCandidate => raft.election_elapsed == 0,
            StateRole::Leader => !was_leader,
            StateRole::Follower => false,
        };
        if stands {
            self.metrics.elections.inc();
            self.clock.on_election();
        }
    }

    /// Whether this tick doesn't count towards the election timeout. A vote is sent only after its
    /// sync, so the timeout pauses during that. A candidate then waits as long again, because the
    /// voters' disks are probably as slow as its own.
    fn waits_for_vote_sync(&mut self) -> bool {
        let ticks = self.clock.vote_sync_ticks;
        let (waits, ticks) = match self.raw.raft.state {
            StateRole::Leader => (false, 0),
            StateRole::Candidate if self.unpersisted.has_promise() => (true, ticks + 1),
            StateRole::Candidate => (ticks > 0, ticks.saturating_sub(1)),
            StateRole::Follower | StateRole::PreCandidate => (self.unpersisted.has_promise(), 0),
        };
        self.clock.vote_sync_ticks = ticks;
        waits
    }

    /// This voter's place in the order of their ids: the lower, the sooner it stands for election.
    fn rank(&self) -> usize {
        self.rank_without(raft::INVALID_ID)
    }

    /// Its place where one of the others will not stand.
    pub(super) fn rank_without(&self, absent: u64) -> usize {
        let voters = self.raw.raft.prs().conf().voters().ids();
        let is_before = |raft_id: &u64| *raft_id < self.config.raft_id && *raft_id != absent;
        voters.iter().filter(is_before).count()
    }

    /// Whether raft-rs can begin an election without a panic. A sole voter wins in the moment it
    /// stands, so its log must be durable. And what is not applied is searched for changes of
    /// members: it is gone where the owner has not restored a leader's snapshot yet.
    ///
    /// Nor does it begin one while its disk hangs: it could not even vote for itself.
    pub(super) fn can_stand(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let is_restored = log.applied >= self.raw.store().bounds().0;
        let is_durable = log.persisted == log.last_index();
        self.raw.raft.state == StateRole::Leader
            || is_restored && !self.disk.is_overdue() && (is_durable || !self.is_sole_voter())
    }

    /// Finds out when a sole voter may stand for election without waiting for ticks: at once,
    /// unless something committed and not applied changes the members. Then it may have company by
    /// now.
    pub(super) fn plan_quick_start(&mut self) {
        let log = &self.raw.raft.raft_log;
        let (low, high) = (log.applied + 1, log.committed + 1);
        let open = log.slice(low, high, None, GetEntriesContext::empty(false));
        let open = open.expect("memory covers what is not applied");
        let is_change =
            |entry: &&raft::eraftpb::Entry| entry.get_entry_type() != EntryType::EntryNormal;
        let newest = open.iter().rev().find(is_change).map_or(0, |entry| entry.index);
        self.clock.stands_after = Some(newest);
        self.start_quickly();
    }

    pub(super) fn start_quickly(&mut self) {
        let applied = self.raw.raft.raft_log.applied;
        if self.clock.stands_after.is_none_or(|index| index > applied) {
            return;
        }
        self.clock.stands_after = None;
        if self.is_sole_voter() && self.raw.raft.state == StateRole::Follower && self.can_stand() {
            self.metrics.elections.inc();
            if let Err(error) = self.raw.campaign() {
                error!(%error, "a sole voter could not stand for election");
            }
        }
    }

    /// Whether this node is the only one that votes.
    pub(super) fn is_sole_voter(&self) -> bool {
        let conf = self.raw.raft.prs().conf();
        conf.voters().is_singleton() && conf.voters().contains(self.config.raft_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_elections_that_follow_each_other_lengthen_the_timeout() {
        let mut now = Instant::now();
        let mut clock = Clock::new(Duration::from_millis(10), now);
        for (pause, stretch) in [(61, 1), (61, 1), (59, 1), (1, 2), (61, 4), (61, 1)] {
            clock.on_election();
            clock.was_answered = true;
            assert_eq!(clock.stretch, stretch);
            for _ in 0..pause * 100 {
                now += clock.tick;
                assert!(clock.advance(now));
            }
        }
    }
}
