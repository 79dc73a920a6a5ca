//! Starts an election without waiting for the election timeout, once the leader's process is known
//! to have ended.
//!
//! No vote is forced, because a refused connection does not prove that the leader is dead. Voters
//! that still receive the leader's heartbeats ignore this node, and the term does not change. So
//! failover is immediate only if a majority has lost the leader.

use raft::StateRole;
use tracing::{error, info};

use super::Node;

/// The number of election attempts per voter, one per tick, because other voters may detect the
/// failure slightly later.
const ATTEMPTS: usize = 3;
/// The extra delay per rank, in ticks, which prevents split votes.
const TICKS_PER_RANK: usize = ATTEMPTS + 1;

/// Tracks the peers reported as dead, and the election that follows if one of them was the leader.
#[derive(Debug, Default)]
pub(super) struct FastFailover {
    /// Peers reported as dead, whose last messages may still be queued.
    reported_dead: Vec<u64>,
    /// The last known leader and its term. It is kept because a leader may go silent before its
    /// process ends.
    last_leader: (u64, u64),
    leader: Option<DeadLeader>,
}

/// A leader whose successor is yet to be elected.
#[derive(Debug, Clone, Copy)]
struct DeadLeader {
    raft_id: u64,
    term: u64,
    /// The number of ticks since this node learned of the leader's death.
    ticks: usize,
}

impl FastFailover {
    pub(super) fn on_peer_died(&mut self, raft_id: u64) {
        self.reported_dead.push(raft_id);
    }
}

impl Node {
    /// Stops following a leader that has died. Call it only after all queued messages have been
    /// processed.
    pub(super) fn unfollow_dead_leader(&mut self) {
        let raft = &mut self.raw.raft;
        if raft.leader_id != raft::INVALID_ID {
            self.failover.last_leader = (raft.leader_id, raft.term);
        }
        let reported_dead = std::mem::take(&mut self.failover.reported_dead);
        let (raft_id, term) = self.failover.last_leader;
        // A later term means that an election is already in progress, which must not be disturbed.
        if !reported_dead.contains(&raft_id) || term != raft.term || self.failover.leader.is_some()
        {
            return;
        }
        match raft.state {
            StateRole::Follower if raft.leader_id == raft_id => {
                let node_id = self.transport.node_id(raft_id);
                info!(node_id, term, "the active controller's process has ended");
                raft.become_follower(term, raft::INVALID_ID);
            }
            // the election timeout has already expired
            StateRole::Follower | StateRole::PreCandidate => {}
            StateRole::Candidate | StateRole::Leader => return,
        }
        self.failover.leader = Some(DeadLeader { raft_id, term, ticks: 0 });
    }

    /// Campaigns to replace a dead leader when it is this voter's turn. Called at each tick.
    pub(super) fn replace_dead_leader(&mut self) {
        let Some(dead) = &mut self.failover.leader else { return };
        dead.ticks += 1;
        let (dead, raft) = (*dead, &self.raw.raft);
        let is_leaderless = matches!(raft.state, StateRole::Follower | StateRole::PreCandidate)
            && (raft.term, raft.leader_id) == (dead.term, raft::INVALID_ID);
        let first = 1 + self.rank_without(dead.raft_id) * TICKS_PER_RANK;
        if !is_leaderless || dead.ticks >= first + ATTEMPTS {
            self.failover.leader = None; // fall back to the normal election timeout
        } else if dead.ticks >= first && raft.promotable() && self.can_campaign() {
            self.metrics.elections.inc();
            if let Err(error) = self.raw.campaign() {
                error!(%error, "cannot start a controller election");
            }
        }
    }
}
