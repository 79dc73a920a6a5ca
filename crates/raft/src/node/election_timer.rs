//! Drives Raft's ticks, and decides when a node starts an election.

use std::time::{Duration, Instant};

use raft::{GetEntriesContext, StateRole, eraftpb::EntryType};
use tracing::{error, info};

use super::Node;
use crate::config::{election_ticks, heartbeat_ticks};

/// The maximum factor by which a node lengthens its election timeout.
const TIMEOUT_FACTOR_MAX: u64 = 16;
/// After this long without an election, leadership counts as stable and a lengthened election
/// timeout is reset.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// The extra delay between the ticks of an idle node. At the normal rate, ticking uses over 1% of a
/// CPU.
const IDLE_TICK_DELAY: Duration = Duration::from_secs(1);

/// A node's logical clock, in ticks whose length all members share.
#[derive(Debug)]
pub(super) struct TickClock {
    tick: Duration,
    next: Instant,
    ticks: u64,
    /// The time that the node has run, excluding pauses of the process.
    pub(super) uptime: Duration,
    /// A sole voter campaigns immediately once this index is applied.
    campaign_after: Option<u64>,
    /// The number of ticks per raft-rs tick, which lengthens the election timeout. Without it, if
    /// messages take longer than the timeout, no leader would last long enough to agree on a longer
    /// tick.
    timeout_factor: u64,
    /// The number of elections that this node has started since it last saw a leader commit.
    elections: u32,
    /// Whether any peer has sent a message since this node last started an election.
    pub(super) has_peer_contact: bool,
    /// The uptime at which this node last started an election.
    last_election: Duration,
    /// Ticks that this candidate still adds to its election timeout for the syncs of the voters.
    vote_sync_ticks: u64,
}

impl TickClock {
    pub(super) fn new(tick: Duration, now: Instant) -> TickClock {
        TickClock {
            tick,
            next: now + tick,
            ticks: 0,
            uptime: Duration::ZERO,
            campaign_after: None,
            timeout_factor: 1,
            elections: 0,
            has_peer_contact: false,
            last_election: Duration::ZERO,
            vote_sync_ticks: 0,
        }
    }

    /// Ticks so far.
    pub(super) fn ticks(&self) -> u64 {
        self.ticks
    }

    /// Converts a number of ticks to a duration.
    pub(super) fn span(&self, ticks: usize) -> Duration {
        self.tick * ticks as u32
    }

    pub(super) fn set_tick(&mut self, tick: Duration) {
        let tick = tick.max(Duration::from_millis(1));
        if tick != self.tick {
            info!(?tick, "the Raft tick interval changed");
            (self.tick, self.timeout_factor) = (tick, 1);
        }
    }

    /// Resets the election count, because a leader has committed an entry.
    pub(super) fn on_leader_commit(&mut self) {
        self.elections = 0;
    }

    /// Advances by at most one tick, and returns whether it did. A thread that was paused must not
    /// campaign before it has processed its queued heartbeats.
    fn advance(&mut self, now: Instant) -> bool {
        if now < self.next {
            return false;
        }
        let due = self.next + self.tick;
        self.next = if due > now { due } else { now + self.tick };
        self.ticks += 1;
        self.uptime += self.tick;
        if self.uptime - self.last_election > STABLE_AFTER {
            (self.timeout_factor, self.elections) = (1, 0);
        }
        true
    }

    /// Counts an election. If the previous one failed although peers were reachable, they may be
    /// slow, so the timeout doubles.
    fn on_election(&mut self) {
        if self.elections > 0 && self.has_peer_contact {
            self.timeout_factor = (self.timeout_factor * 2).min(TIMEOUT_FACTOR_MAX);
        }
        self.elections = self.elections.saturating_add(1);
        self.has_peer_contact = false;
        self.last_election = self.uptime;
    }
}

impl Node {
    /// Returns the deadline for the node's next step.
    pub(crate) fn next_tick(&self) -> Instant {
        self.clock.next + if self.is_idle() { IDLE_TICK_DELAY } else { Duration::ZERO }
    }

    /// Returns whether this node is a learner or leads a group of one, and waits for neither its
    /// disk nor the application. It then needs few ticks, because new work wakes its thread.
    fn is_idle(&self) -> bool {
        let raft = &self.raw.raft;
        let is_alone = raft.state == StateRole::Leader && raft.prs().iter().len() == 1;
        let is_learner = raft.state == StateRole::Follower && !raft.promotable();
        let waits_for_disk = self.unpersisted.oldest().is_some()
            || self.raw.has_ready()
            || self.snapshot.unrecorded.is_some()
            || self.disk.is_overdue();
        // Two things expire by tick count: a snapshot in flight to a removed peer, and a lengthened
        // election timeout.
        let counts_ticks = !self.snapshots_in_flight.is_empty() || self.clock.timeout_factor > 1;
        let has_work = !self.undelivered.is_empty() || is_alone && self.membership.is_due;
        (is_alone || is_learner) && !waits_for_disk && !counts_ticks && !has_work
    }

    pub(super) fn tick(&mut self, now: Instant) {
        if !self.clock.advance(now) {
            return;
        }
        self.check_disk();
        self.replace_dead_leader();
        if self.should_resign() {
            self.resign();
        } else if self.clock.ticks().is_multiple_of(self.clock.timeout_factor) {
            self.tick_raft();
        } else if self.clock.ticks().is_multiple_of(heartbeat_ticks(self.clock.tick) as u64) {
            // Keep the normal heartbeat rate, because followers may not have lengthened their
            // timeouts.
            self.raw.ping();
        }
        self.expire_snapshots();
        self.update_peers();
    }

    fn tick_raft(&mut self) {
        if !self.can_campaign() || self.waits_for_vote_sync() {
            return;
        }
        let was_leader = self.raw.raft.state == StateRole::Leader;
        // Override the timeout before each tick: raft-rs picks a random one at each reset, and
        // reads it only when it ticks.
        let ticks = election_ticks(self.rank());
        self.raw.raft.set_randomized_election_timeout(ticks);
        let timeout = self.clock.span(ticks) * self.clock.timeout_factor as u32;
        self.metrics.election_timeout.set(timeout.as_secs_f64());
        self.raw.tick();
        let raft = &self.raw.raft;
        let campaigned = match raft.state {
            StateRole::Candidate | StateRole::PreCandidate => raft.election_elapsed == 0,
            StateRole::Leader => !was_leader,
            StateRole::Follower => false,
        };
        if campaigned {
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
            StateRole::Candidate if self.unpersisted.has_unsynced_vote() => (true, ticks + 1),
            StateRole::Candidate => (ticks > 0, ticks.saturating_sub(1)),
            StateRole::Follower | StateRole::PreCandidate => {
                (self.unpersisted.has_unsynced_vote(), 0)
            }
        };
        self.clock.vote_sync_ticks = ticks;
        waits
    }

    /// Returns this voter's position among the voters, ordered by id. A lower rank has a shorter
    /// election timeout.
    fn rank(&self) -> usize {
        self.rank_without(raft::INVALID_ID)
    }

    /// Returns this voter's rank if the voter `absent` is left out.
    pub(super) fn rank_without(&self, absent: u64) -> usize {
        let voters = self.raw.raft.prs().conf().voters().ids();
        let is_before = |raft_id: &u64| *raft_id < self.config.raft_id && *raft_id != absent;
        voters.iter().filter(is_before).count()
    }

    /// Returns whether raft-rs can start an election without panicking. A sole voter wins
    /// immediately, so its log must be durable. raft-rs also scans the unapplied entries for
    /// configuration changes, and those are gone while the application has yet to restore a
    /// leader's snapshot.
    ///
    /// A node with a stalled disk does not campaign either, because it could not persist its own
    /// vote.
    pub(super) fn can_campaign(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let is_restored = log.applied >= self.raw.store().bounds().0;
        let is_durable = log.persisted == log.last_index();
        self.raw.raft.state == StateRole::Leader
            || is_restored && !self.disk.is_overdue() && (is_durable || !self.is_sole_voter())
    }

    /// Determines when a sole voter may campaign without waiting for an election timeout. That is
    /// immediately, unless an unapplied committed entry changes the membership: the node may then
    /// no longer be the only voter.
    pub(super) fn schedule_initial_campaign(&mut self) {
        let log = &self.raw.raft.raft_log;
        let (low, high) = (log.applied + 1, log.committed + 1);
        let unapplied = log.slice(low, high, None, GetEntriesContext::empty(false));
        let unapplied = unapplied.expect("unapplied Raft entries must be in memory");
        let is_change =
            |entry: &&raft::eraftpb::Entry| entry.get_entry_type() != EntryType::EntryNormal;
        let newest = unapplied.iter().rev().find(is_change).map_or(0, |entry| entry.index);
        self.clock.campaign_after = Some(newest);
        self.campaign_if_sole_voter();
    }

    pub(super) fn campaign_if_sole_voter(&mut self) {
        let applied = self.raw.raft.raft_log.applied;
        if self.clock.campaign_after.is_none_or(|index| index > applied) {
            return;
        }
        self.clock.campaign_after = None;
        if self.is_sole_voter() && self.raw.raft.state == StateRole::Follower && self.can_campaign()
        {
            self.metrics.elections.inc();
            if let Err(error) = self.raw.campaign() {
                error!(
                    %error,
                    "this node is the only voter, but failed to start a controller election"
                );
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
    fn only_consecutive_failed_elections_lengthen_the_timeout() {
        let mut now = Instant::now();
        let mut clock = TickClock::new(Duration::from_millis(10), now);
        for (pause, stretch) in [(61, 1), (61, 1), (59, 1), (1, 2), (61, 4), (61, 1)] {
            clock.on_election();
            clock.has_peer_contact = true;
            assert_eq!(clock.timeout_factor, stretch);
            for _ in 0..pause * 100 {
                now += clock.tick;
                assert!(clock.advance(now));
            }
        }
    }
}
