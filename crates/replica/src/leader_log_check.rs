//! Decides whether a damaged follower may discard its log.
//!
//! The leader may have damage that no read has found, and the follower the last intact copy of
//! those records. So the follower first fetches all that it would give up, and stores none of it.
//! It notes what the leader lacks, in order to save those records.

use std::ops::Range;

use tidelog_types::{
    BatchHeader, ErrorCode, LeaderEpoch, Offset,
    replication_messages::{FetchOutcome, FetchPosition},
};

use crate::leader_epoch_cache::EpochStart;

/// An offset below every log, so the leader responds with the range of its own.
const BELOW_ALL: Offset = Offset(-1);
/// The most ranges of given-up records that are tracked. The last one then covers all further ones.
const GIVEN_UP_RANGES_MAX: usize = 64;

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
    /// The leader's log end offset, once it is known.
    leader_log_end: Offset,
    /// The leader epochs of the served batches, each with the offset of its first batch.
    epochs: Vec<EpochStart>,
    /// The offsets at which the leader has only placeholders for lost records.
    given_up: Vec<Range<Offset>>,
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
        LeaderLogCheck {
            own,
            is_suspect,
            unread: None,
            served_end: BELOW_ALL,
            leader_log_end: BELOW_ALL,
            epochs: Vec::new(),
            given_up: Vec::new(),
        }
    }

    /// Returns the position to fetch from, in place of the follower's own.
    #[must_use]
    pub fn position(&self) -> FetchPosition {
        let fetch_offset = self.unread.as_ref().map_or(BELOW_ALL, |unread| unread.start);
        FetchPosition { fetch_offset, last_fetched_epoch: LeaderEpoch::NONE, ..self.own }
    }

    /// Handles a response. `batches` are the headers of its batches.
    pub fn on_response(
        &mut self,
        outcome: &FetchOutcome,
        batches: &[BatchHeader],
    ) -> LeaderLogVerdict {
        match (outcome, self.unread.clone()) {
            (FetchOutcome::OutOfRange { log_start_offset, log_end_offset }, _) => {
                self.leader_log_end = *log_end_offset;
                self.unread = Some(*log_start_offset..self.own.fetch_offset.min(*log_end_offset));
            }
            (FetchOutcome::Records { .. }, Some(unread)) => {
                if batches.is_empty() {
                    return LeaderLogVerdict::Continue;
                }
                batches.iter().for_each(|batch| self.on_served(batch));
                self.unread = Some(unread.start.max(self.served_end)..unread.end);
            }
            // A suspect log can't follow, so it waits for a leader that is intact.
            (FetchOutcome::Rejected(ErrorCode::KafkaStorageError), _) if !self.is_suspect => {
                return LeaderLogVerdict::Unreadable;
            }
            (FetchOutcome::Rejected(_), _) => return LeaderLogVerdict::Retry,
            // The leader serves a compacted log only for a while after a fetch from its start.
            (FetchOutcome::Diverging { .. } | FetchOutcome::Records { .. }, _) => {
                self.unread = None;
                return LeaderLogVerdict::Retry;
            }
        }
        match &self.unread {
            Some(unread) if unread.is_empty() => LeaderLogVerdict::Readable,
            // A new position frees the leader's catch-up window, as a report of a sync would.
            _ => LeaderLogVerdict::Reposition,
        }
    }

    /// Returns the offset after the last batch that the leader has served.
    pub(crate) fn served_end(&self) -> Offset {
        self.served_end
    }

    pub(crate) fn leader_log_end(&self) -> Offset {
        self.leader_log_end
    }

    /// Returns the leader epoch of the leader's record at this offset, if the leader has served it.
    pub(crate) fn epoch_of(&self, offset: Offset) -> Option<LeaderEpoch> {
        let entry = self.epochs.iter().rfind(|entry| entry.start_offset <= offset)?;
        (offset < self.served_end).then_some(entry.leader_epoch)
    }

    pub(crate) fn epoch_starts(&self) -> impl Iterator<Item = Offset> {
        self.epochs.iter().map(|entry| entry.start_offset)
    }

    /// Returns the offsets whose records an operator has given up on the leader, in order.
    pub(crate) fn given_up(&self) -> &[Range<Offset>] {
        &self.given_up
    }

    fn on_served(&mut self, batch: &BatchHeader) {
        let (start_offset, end_offset) = (batch.base_offset, batch.next_offset());
        if end_offset <= self.served_end {
            return; // the check has started over
        }
        self.served_end = end_offset;
        if self.epochs.last().is_none_or(|last| last.leader_epoch != batch.leader_epoch) {
            self.epochs.push(EpochStart { leader_epoch: batch.leader_epoch, start_offset });
        }
        if !batch.is_placeholder() {
            return;
        }
        let is_full = self.given_up.len() == GIVEN_UP_RANGES_MAX;
        match self.given_up.last_mut() {
            Some(last) if is_full || last.end == start_offset => last.end = end_offset,
            Some(_) | None => self.given_up.push(start_offset..end_offset),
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
            last_deleted_epoch: None,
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
                let last = end.map(|end| crate::tests::batch(Offset(end - 1), 1, LeaderEpoch(2)));
                verdict = check.on_response(outcome, last.as_slice());
            }
            assert_eq!((verdict, check.position().fetch_offset.0), expected, "{responses:?}");
        }
    }
}
