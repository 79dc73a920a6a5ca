//! Skips some of a leader's heartbeats to idle learners.
//!
//! A learner has no election timeout, and heartbeats are most of the idle work of a large cluster.

use std::time::Duration;

use raft::{
    ProgressState,
    eraftpb::{Message, MessageType},
};

use super::Node;
use crate::config::{election_ticks, heartbeat_ticks};

/// The pace of the heartbeats to idle learners.
#[derive(Debug, Default)]
pub(super) struct LearnerHeartbeats {
    interval: Duration,
    /// The tick of the last heartbeats that went to all members.
    sent_at: u64,
}

impl Node {
    pub(super) fn set_learner_heartbeat_interval(&mut self, interval: Duration) {
        self.learner_heartbeats.interval = interval;
        if interval.is_zero() && !self.disk.is_overdue() {
            self.raw.ping();
        }
    }

    /// Removes the heartbeats to idle learners, unless the next ones would come too late.
    pub(super) fn skip_learner_heartbeats(&mut self, messages: &mut Vec<Message>) {
        let is_heartbeat = |message: &Message| message.get_msg_type() == MessageType::MsgHeartbeat;
        if !messages.iter().any(is_heartbeat) {
            return;
        }
        let LearnerHeartbeats { interval, sent_at } = self.learner_heartbeats;
        // A member that is silent for two election timeouts doesn't count as active.
        let interval = interval.min(self.clock.span(election_ticks(0)));
        let gap = (self.clock.ticks() - sent_at) as usize + heartbeat_ticks(self.clock.span(1));
        if self.clock.span(gap) > interval {
            self.learner_heartbeats.sent_at = self.clock.ticks();
        } else {
            messages.retain(|message| !is_heartbeat(message) || !self.is_idle_learner(message.to));
        }
    }

    /// Returns whether a learner has nothing to receive. For any other, the response to a heartbeat
    /// is what makes the leader send lost entries again.
    fn is_idle_learner(&self, raft_id: u64) -> bool {
        let (members, log) = (self.raw.raft.prs(), &self.raw.raft.raft_log);
        members.conf().learners().contains(&raft_id)
            && members.get(raft_id).is_some_and(|progress| {
                progress.state == ProgressState::Replicate
                    && progress.matched == log.last_index()
                    && progress.committed_index == log.committed
            })
    }
}
