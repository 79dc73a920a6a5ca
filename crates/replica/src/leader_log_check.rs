//! Decides whether a damaged follower may discard its log.
//!
//! The leader may have damage that no read has found, and the follower the last intact copy of
//! those records. So the follower first fetches all that it would give up, and stores none of it.

use std::ops::Range;

use tidelog_types::{
    ErrorCode, LeaderEpoch, Offset,
    replication_messages::{FetchOutcome, FetchPosition},
};

/// An offset below every log, so the leader responds with the range of its own.
const BELOW_ALL: Offset = Offset(-1);

/// A follower's progress in reading the log of one epoch's leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderLogCheck {
    /// The follower's own position, at the end of its log.
    own: FetchPosition,
    /// Whether the follower's log rejects all appends.
    is_suspect: bool,
    /// The offsets that the leader has yet to serve, once their range is known.
    unread: Option<Range<Offset>>,
    /// The end of the records that the leader has served, also before the check started over.
    served_end: Offset,
}

/// What the follower does after a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderLogVerdict {
    /// Waits for the next response.
    Continue,
    /// Sends [`LeaderLogCheck::position`].
    Reposition,
    /// Sends it after a backoff.
    Retry,
    /// Discards its log: the leader has served all records that it has.
    Readable,
    /// Follows with its damaged log: the leader can't serve some records.
    Unreadable,
}

impl LeaderLogCheck {
    /// Begins the check for a follower with this fetch position.
    #[must_use]
    pub fn new(own: FetchPosition, is_suspect: bool) -> LeaderLogCheck {
        LeaderLogCheck { own, is_suspect, unread: None, served_end: BELOW_ALL }
    }

    /// Returns the position to fetch from, in place of the follower's own.
    #[must_use]
    pub fn position(&self) -> FetchPosition {
        let fetch_offset = self.unread.as_ref().map_or(BELOW_ALL, |unread| unread.start);
        FetchPosition { fetch_offset, last_fetched_epoch: LeaderEpoch::NONE, ..self.own }
    }

    /// Handles a response. `batches_end` is the offset after its last batch, if it has one.
    pub fn on_response(
        &mut self,
        outcome: &FetchOutcome,
        batches_end: Option<Offset>,
    ) -> LeaderLogVerdict {
        match (outcome, &mut self.unread) {
            (FetchOutcome::OutOfRange { log_start_offset, log_end_offset }, unread) => {
                *unread = Some(*log_start_offset..self.own.fetch_offset.min(*log_end_offset));
            }
            (FetchOutcome::Records { .. }, Some(unread)) => {
                let Some(batches_end) = batches_end else { return LeaderLogVerdict::Continue };
                self.served_end = self.served_end.max(batches_end);
                unread.start = unread.start.max(self.served_end);
            }
            // A suspect log can't follow, so it waits for a leader that is intact.
            (FetchOutcome::Rejected(ErrorCode::KafkaStorageError), _) if !self.is_suspect => {
                return LeaderLogVerdict::Unreadable;
            }
            (FetchOutcome::Rejected(_), _) => return LeaderLogVerdict::Retry,
            // The leader serves a compacted log only for a while after a fetch from its start.
            (FetchOutcome::Diverging { .. } | FetchOutcome::Records { .. }, unread) => {
                *unread = None;
                return LeaderLogVerdict::Retry;
            }
        }
        match &self.unread {
            Some(unread) if unread.is_empty() => LeaderLogVerdict::Readable,
            // A new position frees the leader's catch-up window, as a report of a sync would.
            _ => LeaderLogVerdict::Reposition,
        }
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{TopicIdPartition, Uuid};

    use super::{LeaderLogVerdict::*, *};

    /// A response, and the end of its batches.
    type Response = (FetchOutcome, Option<i64>);

    fn range(start: i64, end: i64) -> Response {
        let (log_start_offset, log_end_offset) = (Offset(start), Offset(end));
        (FetchOutcome::OutOfRange { log_start_offset, log_end_offset }, None)
    }

    fn records(end: Option<i64>) -> Response {
        let outcome = FetchOutcome::Records {
            high_watermark: Offset::ZERO,
            log_start_offset: Offset::ZERO,
            min_replica_offset: Offset::ZERO,
            batches: Vec::new(),
        };
        (outcome, end)
    }

    fn rejected(code: ErrorCode) -> Response {
        (FetchOutcome::Rejected(code), None)
    }

    #[test]
    fn a_follower_discards_only_what_the_leader_has_served() {
        let damage = || rejected(ErrorCode::KafkaStorageError);
        let id = TopicIdPartition { topic_id: Uuid([1; 16]), partition: 0 };
        let (leader_epoch, last_fetched_epoch) = (LeaderEpoch(3), LeaderEpoch(2));
        let own = FetchPosition { id, leader_epoch, fetch_offset: Offset(50), last_fetched_epoch };
        let restarted = [range(10, 90), records(Some(40)), (FetchOutcome::DISCARD_LOG, None)];
        for (is_suspect, responses, expected) in [
            (false, vec![range(10, 90)], (Reposition, 10)),
            (false, vec![range(10, 90), records(None)], (Continue, 10)),
            (false, vec![range(10, 90), records(Some(49))], (Reposition, 49)),
            (false, vec![range(10, 90), records(Some(49)), records(Some(52))], (Readable, 52)),
            (false, vec![range(10, 40), records(Some(40))], (Readable, 40)),
            (false, vec![range(50, 90)], (Readable, 50)),
            (false, vec![range(10, 90), records(Some(20)), range(30, 95)], (Reposition, 30)),
            (false, vec![range(10, 90), records(Some(20)), damage()], (Unreadable, 20)),
            (true, vec![range(10, 90), records(Some(20)), damage()], (Retry, 20)),
            (false, vec![rejected(ErrorCode::UnknownLeaderEpoch)], (Retry, -1)),
            (false, vec![range(10, 90), (FetchOutcome::DISCARD_LOG, None)], (Retry, -1)),
            (false, vec![records(Some(60))], (Retry, -1)),
            (false, [&restarted[..], &[range(10, 90)]].concat(), (Reposition, 10)),
            (
                false,
                [&restarted[..], &[range(10, 90), records(Some(20))]].concat(),
                (Reposition, 40),
            ),
        ] {
            let mut check = LeaderLogCheck::new(own, is_suspect);
            let mut verdict = Continue;
            for (outcome, end) in &responses {
                verdict = check.on_response(outcome, end.map(Offset));
            }
            assert_eq!((verdict, check.position().fetch_offset.0), expected, "{responses:?}");
        }
    }
}
