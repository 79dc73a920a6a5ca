//! Decides which records a replica saves before it truncates, discards or removes its log.
//!
//! The rule is the same for all three: the replica saves what the leader may lack. If it can't tell
//! where the two logs diverge, that is everything above its high watermark.

use std::ops::Range;

use tidelog_types::{LeaderEpoch, Offset, replication_messages::FetchedPartition};

use super::{Replica, Role};
use crate::{FollowerStep, LeaderLogCheck};

/// Records that are about to leave this replica's log, and that the leader may lack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordsToSave {
    /// Their offsets. The range is never empty.
    pub offsets: Range<Offset>,
    /// What this replica knows about their acknowledgement.
    pub acknowledgement: Acknowledgement,
}

/// Whether producers were told that some records are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acknowledgement {
    /// This replica knows of no acknowledgement, as after an ordinary failover.
    Unknown,
    /// The records may have been committed. An unclean election or an operator has given them up,
    /// which has recorded the loss.
    Committed,
}

impl<P, F> Replica<P, F> {
    /// Returns what to save before [`Replica::plan`] handles this response.
    #[must_use]
    pub fn save_before_fetch(
        &self,
        fetched: &FetchedPartition,
        log_start_offset: Offset,
    ) -> Option<RecordsToSave> {
        let step = self.checked_step(fetched, log_start_offset);
        if let Some(from) = step.truncates_from(log_start_offset, self.log_end_offset) {
            return self.save_diverging(from);
        }
        match step {
            // The leader has not compared the logs, and an unclean election may have replaced any
            // part of this one.
            FollowerStep::Discard | FollowerStep::Restart(_) | FollowerStep::TruncateFully(_) => {
                match self.accepts_loss() {
                    true => self.save_diverging(log_start_offset),
                    false => self.save_unconfirmed(log_start_offset),
                }
            }
            FollowerStep::Ignore
            | FollowerStep::Append
            | FollowerStep::TruncateTo(_)
            | FollowerStep::Retry
            | FollowerStep::Rejected(_)
            | FollowerStep::Conflict { .. } => None,
        }
    }

    /// Returns what to save before a damaged follower discards its log, in offset order. `check`
    /// has read the leader's log.
    #[must_use]
    pub fn save_before_discard(
        &self,
        check: &LeaderLogCheck,
        log_start_offset: Offset,
    ) -> Vec<RecordsToSave> {
        // The leader has every committed record, unless an unclean election has chosen it.
        let compared_from = match self.accepts_loss() {
            true => log_start_offset,
            false => self.high_watermark.max(log_start_offset),
        };
        let tail = match self.first_difference(check, compared_from) {
            None => None,
            Some(LogDifference { offset, is_certain: true }) => self.save_diverging(offset),
            Some(LogDifference { offset, is_certain: false }) => {
                self.save_from(offset, Acknowledgement::Unknown)
            }
        };
        let tail_start = tail.as_ref().map_or(self.log_end_offset, |tail| tail.offsets.start);
        let mut records = Vec::new();
        for given_up in check.given_up() {
            let offsets = given_up.start.max(log_start_offset)..given_up.end.min(tail_start);
            if !offsets.is_empty() {
                let acknowledgement = Acknowledgement::Committed;
                records.push(RecordsToSave { offsets, acknowledgement });
            }
        }
        records.extend(tail);
        records
    }

    /// Returns what to save before the log is deleted, because the replica has moved away. The
    /// partition is now in `leader_epoch`.
    #[must_use]
    pub fn save_before_removal(
        &self,
        leader_epoch: LeaderEpoch,
        log_start_offset: Offset,
    ) -> Option<RecordsToSave> {
        let confirmed_epoch = match self.leader().is_some() || self.is_matched_follower() {
            true => Some(self.leader_epoch()),
            false => self.leader_epochs.latest(),
        };
        // No leader will compare the logs, and the election may have replaced any part of this one.
        if confirmed_epoch.is_some_and(|confirmed| leader_epoch.is_unclean_since(confirmed)) {
            return self.save_from(log_start_offset, Acknowledgement::Committed);
        }
        if self.leader().is_some_and(|leader| leader.start_offset() <= self.high_watermark) {
            return None; // the records above the high watermark were never acknowledged
        }
        self.save_unconfirmed(log_start_offset)
    }

    /// Returns the records from an offset at which the leader's log is known to differ.
    #[must_use]
    pub fn save_diverging(&self, from: Offset) -> Option<RecordsToSave> {
        // A damaged log may have lost leader epochs, so its divergence doesn't prove a loss.
        let has_committed = from < self.high_watermark && self.damaged_below.is_none();
        let acknowledgement = if self.accepts_loss() || has_committed {
            Acknowledgement::Committed
        } else {
            Acknowledgement::Unknown
        };
        self.save_from(from, acknowledgement)
    }

    /// Returns the uncommitted records, unless the leader has confirmed that it has them.
    fn save_unconfirmed(&self, log_start_offset: Offset) -> Option<RecordsToSave> {
        if self.is_matched_follower() {
            return None;
        }
        self.save_from(self.high_watermark.max(log_start_offset), Acknowledgement::Unknown)
    }

    pub(super) fn is_matched_follower(&self) -> bool {
        matches!(&self.role, Role::Follower(follower) if follower.is_matched)
    }

    fn save_from(&self, from: Offset, acknowledgement: Acknowledgement) -> Option<RecordsToSave> {
        let offsets = from..self.log_end_offset;
        (!offsets.is_empty()).then_some(RecordsToSave { offsets, acknowledgement })
    }

    /// Returns the first offset, at or above `from`, at which the leader's log is not known to have
    /// this log's record.
    fn first_difference(&self, check: &LeaderLogCheck, from: Offset) -> Option<LogDifference> {
        // Logs can begin to differ only where one of them ends, or starts a leader epoch.
        let mut offsets = vec![from, check.served_end()];
        offsets.extend(self.leader_epochs.entries().iter().map(|entry| entry.start_offset));
        offsets.extend(check.epoch_starts());
        offsets.retain(|offset| (from..self.log_end_offset).contains(offset));
        offsets.sort_unstable();
        for offset in offsets {
            if offset >= check.leader_log_end() {
                return Some(LogDifference { offset, is_certain: true });
            }
            let own =
                self.leader_epochs.epoch_of(offset).filter(|_| self.knows_epochs_from(offset));
            match (own, check.epoch_of(offset)) {
                (Some(own), Some(leaders)) if own == leaders => {}
                (Some(_), Some(_)) => return Some(LogDifference { offset, is_certain: true }),
                (None, _) | (_, None) => return Some(LogDifference { offset, is_certain: false }),
            }
        }
        None
    }
}

/// The offset from which a follower's log may differ from its leader's.
struct LogDifference {
    offset: Offset,
    /// False if the leader epoch at that offset is unknown in one of the logs.
    is_certain: bool,
}
