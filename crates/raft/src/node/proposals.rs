//! Batches proposals into the log, and drops those whose plan is no longer valid.

use raft::{
    StateRole,
    eraftpb::{Entry, Message, MessageType},
};

use super::{Node, ReportedLeadership};
use crate::handle::{Command, Proposal, RaftEvent};

/// The maximum number of proposals in one batch.
const PROPOSALS_PER_STEP: usize = 1024;
/// The maximum size of one batch of proposals. The last proposal may exceed it.
const PROPOSAL_BYTES_PER_STEP: usize = 1 << 20;

impl Node {
    /// Proposes the queued proposals once the previous batch is committed, so that they share one
    /// message and one sync per voter. Returns the number of bytes dequeued.
    pub(super) fn poll_proposals(&mut self) -> u64 {
        if !self.may_take_proposals() {
            return 0;
        }
        let mut bytes = 0;
        let mut batch: Vec<Proposal> = Vec::new();
        let mut dropped: Vec<u64> = Vec::new();
        for _ in 0..PROPOSALS_PER_STEP {
            if bytes >= PROPOSAL_BYTES_PER_STEP as u64 {
                break;
            }
            match self.inbox.proposals.try_recv() {
                Ok(Command::Propose(proposal)) => {
                    bytes += proposal.data.len() as u64;
                    if self.is_dropping || !self.is_plan_valid(proposal.term) {
                        dropped.push(proposal.ticket);
                    } else {
                        batch.push(*proposal);
                    }
                }
                Ok(Command::Resume) => {
                    self.propose(std::mem::take(&mut batch), &mut dropped);
                    self.is_dropping = false;
                }
                Err(_) => break,
            }
        }
        self.propose(batch, &mut dropped);
        if !dropped.is_empty() {
            self.undelivered.push_back(RaftEvent::ProposalDropped { tickets: dropped });
        }
        bytes
    }

    /// Whether a further step would take proposals.
    pub(super) fn has_proposals(&self) -> bool {
        !self.inbox.proposals.is_empty() && self.may_take_proposals()
    }

    /// Returns whether the previous batch is committed. A node that is not the leader always
    /// dequeues proposals, to drop them.
    fn may_take_proposals(&self) -> bool {
        let raft = &self.raw.raft;
        raft.state != StateRole::Leader || raft.raft_log.committed >= self.batch_end
    }

    /// Returns whether a plan made in `term` is still valid: this node still leads that term, so no
    /// other leader has appended.
    fn is_plan_valid(&self, term: u64) -> bool {
        self.reported == ReportedLeadership { term, leader: self.config.raft_id, may_plan: true }
            && self.raw.raft.state == StateRole::Leader
            && self.raw.raft.term == term
    }

    /// Proposes a batch as one message, which costs one append per follower, one in-flight slot and
    /// one write.
    fn propose(&mut self, batch: Vec<Proposal>, dropped: &mut Vec<u64>) {
        if batch.is_empty() {
            return;
        }
        let entry = |proposal: &Proposal| Entry { data: proposal.data.clone(), ..Entry::default() };
        let entries: Vec<Entry> = batch.iter().map(entry).collect();
        let mut message = Message { from: self.config.raft_id, ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        message.set_entries(entries.into());
        let next = self.raw.raft.raft_log.last_index() + 1;
        match self.raw.step(message) {
            Ok(()) => {
                self.proposed.extend((next..).zip(batch.iter().map(|p| p.proposed_at)));
                self.batch_end = self.raw.raft.raft_log.last_index();
            }
            Err(_) => {
                self.is_dropping = true;
                dropped.extend(batch.iter().map(|proposal| proposal.ticket));
            }
        }
    }
}
