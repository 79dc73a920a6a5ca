//! Makes a producer retry a batch that may have overtaken its predecessor.
//!
//! After a change of leader, librdkafka can send a batch before the one that the old leader has
//! just rejected. If the leader appended it, the client would count the earlier batch as delivered.
//! If the leader reported a sequence gap, the client would bump its epoch and write stored batches
//! again. After a retriable error, it sends both batches in order.
//!
//! An abort, a purge or a failed batch leaves a real gap, which only the sequence error closes. The
//! leader can't tell the two apart, so it waits only after a change of leader, and only briefly.

use std::{collections::BTreeMap, time::Duration};

use tidelog_types::{BatchHeader, LeaderEpoch, Offset, ProducerEpoch, ProducerId};

use crate::producer_state::{BATCHES_PER_PRODUCER, EVICTABLE_AFTER_MS, is_later_sequence};

/// How long a client may still send to a former leader. An idle one refreshes its metadata every
/// five minutes by default.
pub(crate) const STALE_METADATA_MAX: Duration = Duration::from_secs(6 * 60);
/// How long a leader waits for a batch's predecessor, from its first rejection on.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(5);
/// The same in a transaction. Aborts often leave gaps, and the transaction's timeout is running.
pub(crate) const TRANSACTIONAL_WAIT_MAX: Duration = Duration::from_millis(750);
/// How often a leader rejects the gap of a client that counts its retries. sarama, which has the
/// fewest by default, still gets the sequence error.
const GAP_REJECTIONS_MAX: usize = 3;

/// What a client does with a batch that gets a retriable error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientRetries {
    /// It may drop or reorder the batch, so the leader sends none back as a precaution.
    Unreliable,
    /// It sends its unacknowledged batches again, in order, but perhaps only a few times.
    InOrder,
    /// It doesn't count NOT_LEADER_OR_FOLLOWER against its retries, and can repeat a batch while
    /// another of its threads holds the predecessor. This is librdkafka.
    Unlimited,
}

/// What a leader knows about the batch that a producer has sent before the current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Predecessor {
    /// It is in the log, or there is none.
    Stored,
    /// It is not in the log.
    Missing,
    /// The leader can't tell, for example because it has forgotten the producer.
    Unknown,
}

/// Tracks when this replica last took the leadership over from another broker.
#[derive(Debug)]
pub(crate) struct Takeovers {
    /// The last epoch in which this replica has led since it was opened.
    last_led: LeaderEpoch,
    /// Whether it has followed since then.
    has_followed: bool,
    latest: Option<Takeover>,
}

/// A change of leader, as the new leader saw it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Takeover {
    pub(crate) at: Duration,
    /// The log end offset at that time.
    pub(crate) start_offset: Offset,
}

/// The producers that had to retry in this leader epoch, and have appended nothing since or have
/// waited in vain. They belong to the partition, because some clients reconnect before a retry.
#[derive(Debug, Default)]
pub(crate) struct RequestedRetries(BTreeMap<ProducerId, RequestedRetry>);

#[derive(Debug, Clone, Copy)]
struct RequestedRetry {
    epoch: ProducerEpoch,
    /// The first sequence of the earliest rejected batch.
    sequence: i32,
    rejections: usize,
    /// When the wait ends, by the monotonic clock.
    deadline: Duration,
    /// Whether the wait ended without the predecessor. The client then has no batch left with a
    /// former leader, so its later gaps are real too.
    has_timed_out: bool,
    /// The time of the first rejection, by the clock that expires producers.
    first_rejection_ms: i64,
}

impl Default for Takeovers {
    fn default() -> Takeovers {
        Takeovers { last_led: LeaderEpoch::NONE, has_followed: false, latest: None }
    }
}

impl Takeovers {
    pub(crate) fn on_follow(&mut self) {
        self.has_followed = true;
    }

    /// Records that this replica begins to lead. That is a takeover if it has followed, or if
    /// another replica may have led in an epoch that this one has missed.
    pub(crate) fn on_lead(&mut self, epoch: LeaderEpoch, has_followers: bool, start: Takeover) {
        let has_missed_epoch = epoch.0.saturating_sub(1) > self.last_led.0;
        if self.has_followed || (has_followers && has_missed_epoch) {
            self.latest = Some(start);
        }
        self.last_led = epoch;
        self.has_followed = false;
    }

    /// Returns the last takeover, if a client may not have learned of it until now.
    pub(crate) fn recent(&self, now: Duration) -> Option<Takeover> {
        self.latest.filter(|takeover| now < takeover.at + STALE_METADATA_MAX)
    }
}

impl RequestedRetries {
    /// Returns whether the producer must send this batch again, and counts that rejection.
    pub(crate) fn must_retry(
        &mut self,
        batch: &BatchHeader,
        predecessor: Predecessor,
        retries: ClientRetries,
        now_ms: i64,
        now: Duration,
    ) -> bool {
        let BatchHeader { producer_id, producer_epoch: epoch, base_sequence: sequence, .. } =
            *batch;
        let wait = if batch.is_transactional() { TRANSACTIONAL_WAIT_MAX } else { WAIT_MAX };
        let known = self.0.get(&producer_id).copied();
        if known.is_some_and(|retry| retry.has_timed_out) {
            return false;
        }
        let earlier = known.filter(|retry| retry.epoch == epoch);
        let mut retry = earlier.unwrap_or(RequestedRetry {
            epoch,
            sequence,
            rejections: 0,
            deadline: now + wait,
            has_timed_out: false,
            first_rejection_ms: now_ms,
        });
        let may_have_overtaken = match (predecessor, retries) {
            (Predecessor::Stored, _) | (_, ClientRetries::Unreliable) => false,
            (_, ClientRetries::Unlimited) => true,
            (Predecessor::Missing, ClientRetries::InOrder) => retry.rejections < GAP_REJECTIONS_MAX,
            // No batch precedes the earliest one that such a client repeats. The limit is for a
            // client that has given up on that batch.
            (Predecessor::Unknown, ClientRetries::InOrder) => {
                let repeats_earliest = earlier.is_some() && sequence == retry.sequence;
                !repeats_earliest && retry.rejections < BATCHES_PER_PRODUCER
            }
        };
        if !may_have_overtaken {
            return false;
        }
        if now >= retry.deadline {
            self.0.insert(producer_id, RequestedRetry { has_timed_out: true, ..retry });
            return false;
        }
        retry.rejections += 1;
        if is_later_sequence(retry.sequence, sequence) {
            retry.sequence = sequence;
        }
        self.0.insert(producer_id, retry);
        true
    }

    pub(crate) fn on_append(&mut self, producer_id: ProducerId) {
        if self.0.get(&producer_id).is_some_and(|retry| !retry.has_timed_out) {
            self.0.remove(&producer_id);
        }
    }

    /// Removes the producers that must have given up by now.
    pub(crate) fn expire(&mut self, now_ms: i64) {
        self.0.retain(|_, retry| {
            now_ms.saturating_sub(retry.first_rejection_ms) < EVICTABLE_AFTER_MS
        });
    }

    pub(crate) fn contains(&self, producer_id: ProducerId) -> bool {
        self.0.contains_key(&producer_id)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::{ClientRetries::*, Predecessor::*, *};
    use crate::producer_state::tests::batch;

    const NOW: Duration = Duration::ZERO;

    #[test]
    fn a_client_that_counts_its_retries_repeats_batches_only_until_their_order_is_clear() {
        const MAX: i32 = i32::MAX;
        // Columns: the predecessor, the batches' sequences, and how many of them are rejected.
        for (predecessor, sequences, rejected) in [
            (Stored, &[5][..], 0),
            (Missing, &[5, 5, 5, 5, 6], 3),
            (Missing, &[5, 6, 7, 8], 3),
            (Unknown, &[5, 5], 1),
            (Unknown, &[5, 6, 7, 8, 9, 5], 5),
            (Unknown, &[6, 5, 6, 5], 3),
            (Unknown, &[1, MAX, 1, MAX], 3),
            (Unknown, &[5, 6, 6, 6, 6, 6], 5),
        ] {
            let mut retries = RequestedRetries::default();
            for (number, sequence) in sequences.iter().enumerate() {
                let sent = batch(7, 0, *sequence, 1, 0);
                let must_retry = retries.must_retry(&sent, predecessor, InOrder, 0, NOW);
                assert_eq!(must_retry, number < rejected, "{predecessor:?} {sequences:?} {number}");
            }
        }
    }

    #[test]
    fn a_rejection_counts_until_an_append_a_new_epoch_or_its_expiry() {
        let mut retries = RequestedRetries::default();
        let [old, new] = [0, 1].map(|epoch| batch(7, epoch, 5, 1, 0));
        assert!(retries.must_retry(&old, Unknown, InOrder, 0, NOW));
        assert!(retries.must_retry(&new, Unknown, InOrder, 0, NOW));
        retries.on_append(new.producer_id);
        assert!(retries.must_retry(&new, Unknown, InOrder, 0, NOW));
        retries.expire(EVICTABLE_AFTER_MS - 1);
        assert!(!retries.must_retry(&new, Unknown, InOrder, 0, NOW));
        retries.expire(EVICTABLE_AFTER_MS);
        assert_eq!(retries.len(), 0);
    }
}
