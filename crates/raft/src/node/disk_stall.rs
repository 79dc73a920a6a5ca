//! Handles a stalled disk: the node transfers leadership, and does not campaign until the disk
//! recovers.
//!
//! Raft would not detect this by itself. A leader's messages don't wait for its own disk, so
//! followers keep receiving heartbeats while no change can take effect.

use std::time::Duration;

use raft::StateRole;
use tracing::{info, warn};

use super::Node;
use crate::{config::election_ticks, membership_planner::successor};

/// Detects a stalled disk from how long the oldest Ready has waited. Times are values of
/// [`TickClock::uptime`](super::election_timer::TickClock::uptime), so a process pause is not
/// blamed on the disk.
#[derive(Debug)]
pub(super) struct DiskStallDetector {
    /// A sync that takes longer is overdue.
    timeout: Duration,
    /// The number of the oldest unpersisted Ready, and the time at which it became the oldest.
    oldest: Option<(u64, Duration)>,
    is_overdue: bool,
    /// The time at which this node began to transfer leadership because of the stall.
    resigning_since: Option<Duration>,
}

impl DiskStallDetector {
    pub(super) fn new(timeout: Duration) -> DiskStallDetector {
        DiskStallDetector { timeout, oldest: None, is_overdue: false, resigning_since: None }
    }

    /// Returns whether a sync has exceeded the timeout.
    pub(super) fn is_overdue(&self) -> bool {
        self.is_overdue
    }

    /// Records the oldest unpersisted Ready. Returns `true` if the disk became stalled or
    /// recovered.
    fn update(&mut self, oldest: Option<u64>, now: Duration) -> bool {
        if self.oldest.map(|(number, _)| number) != oldest {
            self.oldest = oldest.map(|number| (number, now));
        }
        let is_overdue = self.oldest.is_some_and(|(_, since)| now - since >= self.timeout);
        std::mem::replace(&mut self.is_overdue, is_overdue) != is_overdue
    }
}

impl Node {
    /// Checks at each tick whether the disk is stalled.
    pub(super) fn check_disk(&mut self) {
        if !self.disk.update(self.unpersisted.oldest(), self.clock.uptime) {
            return;
        }
        self.disk.resigning_since = None;
        if self.disk.is_overdue {
            let timeout = self.disk.timeout;
            warn!(?timeout, "a write to the metadata log is overdue: the disk hangs or is full");
        } else {
            info!("the disk works again: the metadata log is synced");
        }
    }

    /// Returns whether this node is a leader with a stalled disk that another voter could replace.
    pub(super) fn should_resign(&self) -> bool {
        let leads = self.raw.raft.state == StateRole::Leader;
        leads && self.disk.is_overdue && !self.is_sole_voter()
    }

    /// Transfers leadership, then steps down. Runs instead of the leader's tick, which stops
    /// heartbeats: if the transfer fails, the followers time out and elect a leader.
    pub(super) fn resign(&mut self) {
        let now = self.clock.uptime;
        let Some(since) = self.disk.resigning_since else {
            self.disk.resigning_since = Some(now);
            let (_, members) = self.members.newest();
            let to = successor(members, &self.peer_views());
            let successor_node_id = to.and_then(|to| self.transport.node_id(to));
            info!(
                successor_node_id,
                "resigning as the active controller until the disk works again"
            );
            to.into_iter().for_each(|to| self.raw.transfer_leader(to));
            return;
        };
        // The followers have started an election by now. Step down, so that callers learn that this
        // node is not the leader.
        if now - since >= self.clock.span(election_ticks(0)) {
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, raft::INVALID_ID);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_stalled_only_when_a_single_ready_waits_too_long() {
        let mut disk = DiskStallDetector::new(Duration::from_millis(20));
        for (now, oldest, is_overdue) in [
            (0, None, false),
            (50, None, false),
            (60, Some(1), false),
            (79, Some(1), false),
            (80, Some(2), false),
            (99, Some(2), false),
            (100, Some(2), true),
            (500, Some(2), true),
            (501, Some(3), false),
            (521, Some(3), true),
            (522, None, false),
        ] {
            let was_overdue = disk.is_overdue();
            let has_changed = disk.update(oldest, Duration::from_millis(now));
            assert_eq!(disk.is_overdue(), is_overdue, "after {now} ms");
            assert_eq!(has_changed, was_overdue != is_overdue, "after {now} ms");
        }
    }
}
