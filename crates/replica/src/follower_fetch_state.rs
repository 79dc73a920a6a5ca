//! A follower's state, and the decision to append, truncate or retry for each fetch outcome.

use tidelog_types::{ErrorCode, LeaderEpoch, Offset, replication_messages::FetchOutcome};

use crate::leader_epoch_cache::{EpochEnd, LeaderEpochCache};

/// The state of a follower in one leader epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Follower {
    pub(crate) leader_epoch: LeaderEpoch,
    /// The leader's high watermark from the last fetch response. The follower's own high watermark
    /// is also capped at its durable end offset.
    pub(crate) leader_high_watermark: Offset,
    /// The leader's log start offset from the last fetch response.
    pub(crate) leader_log_start: Offset,
    /// The offset below which every assigned replica has all records, from the last fetch response.
    pub(crate) min_replica_offset: Offset,
    /// Whether the leader has confirmed that this log is a prefix of its own. Until then, the local
    /// records may diverge from the leader's.
    pub(crate) is_matched: bool,
    /// The high watermark that consumer fetches waiting on this follower were last notified of.
    pub(crate) notified_high_watermark: Offset,
    /// Whether the log may be truncated below its high watermark, because the leader may lack
    /// acknowledged records. Cleared once the log matches the leader's.
    pub(crate) accepts_loss: bool,
    /// Whether the log has diverged within damage whose leader epochs are unknown.
    pub(crate) cannot_truncate: bool,
}

/// The action that a follower takes on its log for a fetch outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FollowerStep {
    /// Do nothing: the response is from a different leader epoch.
    Ignore,
    /// Append the batches, if any.
    Append,
    /// Truncate the log, starting with the batch that contains this offset.
    TruncateTo(Offset),
    /// Truncate the whole log and restart it at this offset.
    TruncateFully(Offset),
    /// Reset the log and replicate it from the start, because it may contain keys whose tombstones
    /// the leader has removed.
    Discard,
    /// Empty the log and restart it at its end. The leader has deleted all of these offsets, and
    /// may have had other records there.
    Restart(Offset),
    /// Fetch again from the same position.
    Retry,
    /// The leader rejected the fetch with this error.
    Rejected(ErrorCode),
    /// The leader lacks acknowledged records. Truncate nothing, and report it to the controller.
    Conflict {
        /// The first offset that the leader wants truncated.
        from: Offset,
        /// This follower's high watermark.
        high_watermark: Offset,
    },
}

impl FollowerStep {
    /// The first offset that this step removes from a log because the leader's log differs.
    #[must_use]
    pub fn truncates_from(
        self,
        log_start_offset: Offset,
        log_end_offset: Offset,
    ) -> Option<Offset> {
        match self {
            FollowerStep::TruncateTo(to) => Some(to),
            // A start above the log's end means that the leader has deleted these records.
            FollowerStep::TruncateFully(at) => (at <= log_end_offset).then_some(log_start_offset),
            FollowerStep::Ignore
            | FollowerStep::Append
            | FollowerStep::Retry
            | FollowerStep::Rejected(_) => None,
            // The leader has not compared the logs.
            FollowerStep::Conflict { .. } | FollowerStep::Discard | FollowerStep::Restart(_) => {
                None
            }
        }
    }
}

impl Follower {
    /// Creates the follower state for a leader epoch, starting from the last known high watermark.
    #[must_use]
    pub fn new(leader_epoch: LeaderEpoch, high_watermark: Offset) -> Follower {
        Follower {
            leader_epoch,
            leader_high_watermark: high_watermark,
            leader_log_start: Offset::ZERO,
            min_replica_offset: Offset::ZERO,
            is_matched: false,
            notified_high_watermark: high_watermark,
            accepts_loss: false,
            cannot_truncate: false,
        }
    }
}

/// The parts of a follower's log state that determine where to truncate.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocalLog<'a> {
    pub(crate) log_start_offset: Offset,
    pub(crate) log_end_offset: Offset,
    pub(crate) leader_epochs: &'a LeaderEpochCache,
}

impl LocalLog<'_> {
    pub(crate) fn step(&self, outcome: &FetchOutcome) -> FollowerStep {
        match *outcome {
            FetchOutcome::Records { .. } => FollowerStep::Append,
            FetchOutcome::Rejected(code) => FollowerStep::Rejected(code),
            FetchOutcome::Diverging { .. } if *outcome == FetchOutcome::DISCARD_LOG => {
                FollowerStep::Discard
            }
            FetchOutcome::Diverging { epoch, end_offset } => self.on_diverging(epoch, end_offset),
            FetchOutcome::OutOfRange { log_start_offset, log_end_offset } => {
                self.on_out_of_range(log_start_offset, log_end_offset)
            }
        }
    }

    /// Handles a diverging epoch: the leader's largest epoch not above the last fetched epoch ends
    /// at `end_offset`. If the local log lacks that epoch, it is truncated to the end of its own
    /// next lower epoch and the follower fetches again. After unclean elections this may take
    /// several rounds (KIP-279).
    fn on_diverging(&self, epoch: LeaderEpoch, end_offset: Offset) -> FollowerStep {
        let own = self.leader_epochs.end_offset_for(epoch, self.log_end_offset);
        let end = if own == EpochEnd::UNDEFINED { end_offset } else { own.end_offset };
        let to = end.min(end_offset);
        if to >= self.log_end_offset {
            return FollowerStep::Retry;
        }
        self.truncate_to(to, Offset::ZERO)
    }

    fn on_out_of_range(&self, leader_log_start: Offset, leader_log_end: Offset) -> FollowerStep {
        if self.log_end_offset < leader_log_start {
            return FollowerStep::TruncateFully(leader_log_start);
        }
        if self.log_end_offset > leader_log_end {
            return self.truncate_to(leader_log_end, leader_log_start);
        }
        FollowerStep::Retry // the leader's log range has changed since
    }

    /// Returns the step that truncates to `to`. If nothing would remain, the log restarts at the
    /// leader's log start offset, because restarting at `to` would skip the leader's earlier
    /// records.
    fn truncate_to(&self, to: Offset, leader_log_start: Offset) -> FollowerStep {
        match to < self.log_start_offset {
            true => FollowerStep::TruncateFully(leader_log_start),
            false => FollowerStep::TruncateTo(to),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the step for a log with offsets 10 to 60 and leader epochs 2, 4 and 7.
    fn step(outcome: FetchOutcome) -> FollowerStep {
        let mut leader_epochs = LeaderEpochCache::default();
        for (epoch, start) in [(2, 10), (4, 30), (7, 50)] {
            leader_epochs.assign(LeaderEpoch(epoch), Offset(start));
        }
        let own = LocalLog {
            log_start_offset: Offset(10),
            log_end_offset: Offset(60),
            leader_epochs: &leader_epochs,
        };
        own.step(&outcome)
    }

    #[test]
    fn a_diverging_log_is_truncated_to_the_possible_common_prefix() {
        for (epoch, end, expected) in [
            (7, 55, FollowerStep::TruncateTo(Offset(55))),
            // unknown epoch: truncate to the end of epoch 4
            (5, 58, FollowerStep::TruncateTo(Offset(50))),
            (4, 45, FollowerStep::TruncateTo(Offset(45))),
            (3, 20, FollowerStep::TruncateTo(Offset(20))),
            (1, 40, FollowerStep::TruncateTo(Offset(10))),
            (1, 5, FollowerStep::TruncateFully(Offset(0))),
            (-1, -1, FollowerStep::Discard),
            (7, 60, FollowerStep::Retry),
        ] {
            let outcome =
                FetchOutcome::Diverging { epoch: LeaderEpoch(epoch), end_offset: Offset(end) };
            assert_eq!(step(outcome), expected, "{epoch} {end}");
        }
    }

    #[test]
    fn an_out_of_range_log_is_truncated_or_restarted() {
        for (start, end, expected) in [
            (61, 90, FollowerStep::TruncateFully(Offset(61))),
            (0, 40, FollowerStep::TruncateTo(Offset(40))),
            (3, 9, FollowerStep::TruncateFully(Offset(3))),
            (60, 90, FollowerStep::Retry),
        ] {
            let outcome = FetchOutcome::OutOfRange {
                log_start_offset: Offset(start),
                log_end_offset: Offset(end),
            };
            assert_eq!(step(outcome), expected, "{start} {end}");
        }
    }
}
