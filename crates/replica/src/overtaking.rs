//! Makes a producer retry a batch that may have overtaken its predecessor.
//!
//! After a change of leader, librdkafka can send a batch before the one that the old leader has
//! just rejected. If the leader appended it, the client would count the earlier batch as delivered.
//! If the leader reported a sequence gap, the client would bump its epoch and write stored batches
//! again. After a retriable error, it sends both batches in order.
//!
//! If the leader knows that the predecessor is missing, librdkafka retries until it has sent it.
//! Otherwise the leader counts rejections instead of time, because an idle client learns of an
//! election minutes later. The counts belong to the partition, because some clients reconnect.

use std::collections::BTreeMap;

use tidelog_types::{BatchHeader, ProducerEpoch, ProducerId};

use crate::producer_state::{BATCHES_PER_PRODUCER, EVICTABLE_AFTER_MS, is_later_sequence};

/// How often a leader rejects a sequence gap before it reports it. sarama, which has the fewest
/// retries by default, still gets that report.
const GAP_REJECTIONS_MAX: usize = 3;

/// What a client does with a batch that gets a retriable error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientRetries {
    /// It may drop or reorder the batch, so the leader sends none back as a precaution.
    Unreliable,
    /// It sends its unacknowledged batches again, in order, but perhaps only a few times.
    InOrder,
    /// It retries until the batch times out, and starts a new epoch if it gives one up. A retry may
    /// be delayed for any time. This is librdkafka.
    Unlimited,
}

/// What a leader knows about the batch that a producer has sent before the current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Predecessor {
    /// It is in the log, or there is none.
    Stored,
    /// It is not in the log, where this sequence must come next.
    Missing { expected: i32 },
    /// The leader can't tell, for example because it has forgotten the producer.
    Unknown,
}

/// The producers that had to retry in this leader epoch, and have appended nothing since.
#[derive(Debug, Default)]
pub(crate) struct RequestedRetries(BTreeMap<ProducerId, RequestedRetry>);

#[derive(Debug, Clone, Copy)]
struct RequestedRetry {
    epoch: ProducerEpoch,
    /// The first sequence of the earliest rejected batch.
    sequence: i32,
    rejections: usize,
    first_rejection_ms: i64,
}

impl RequestedRetries {
    /// Returns whether the producer must send this batch again, and counts that rejection.
    pub(crate) fn must_retry(
        &mut self,
        batch: &BatchHeader,
        predecessor: Predecessor,
        now_ms: i64,
    ) -> bool {
        let BatchHeader { producer_id, producer_epoch: epoch, base_sequence: sequence, .. } =
            *batch;
        let first = RequestedRetry { epoch, sequence, rejections: 0, first_rejection_ms: now_ms };
        let earlier = self.0.get(&producer_id).copied().filter(|retry| retry.epoch == epoch);
        let mut retry = earlier.unwrap_or(first);
        let must_retry = match predecessor {
            Predecessor::Stored => false,
            Predecessor::Missing { .. } => retry.rejections < GAP_REJECTIONS_MAX,
            // A client retries in order, so no batch precedes the earliest one that it repeats.
            // The limit is for a client that has given up on that batch.
            Predecessor::Unknown => {
                let repeats_earliest = earlier.is_some() && sequence == retry.sequence;
                !repeats_earliest && retry.rejections < BATCHES_PER_PRODUCER
            }
        };
        if must_retry {
            retry.rejections += 1;
            if is_later_sequence(retry.sequence, sequence) {
                retry.sequence = sequence;
            }
            self.0.insert(producer_id, retry);
        }
        must_retry
    }

    pub(crate) fn on_append(&mut self, producer_id: ProducerId) {
        self.0.remove(&producer_id);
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
    use super::{Predecessor::*, *};
    use crate::producer_state::tests::batch;

    #[test]
    fn a_producer_retries_until_the_order_of_its_batches_is_clear() {
        const MAX: i32 = i32::MAX;
        // Columns: the predecessor, the batches' sequences, and how many of them are rejected.
        for (predecessor, sequences, rejected) in [
            (Stored, &[5][..], 0),
            (Missing { expected: 4 }, &[5, 5, 5, 5, 6], 3),
            (Missing { expected: 4 }, &[5, 6, 7, 8], 3),
            (Unknown, &[5, 5], 1),
            (Unknown, &[5, 6, 7, 8, 9, 5], 5),
            (Unknown, &[6, 5, 6, 5], 3),
            (Unknown, &[1, MAX, 1, MAX], 3),
            (Unknown, &[5, 6, 6, 6, 6, 6], 5),
        ] {
            let mut retries = RequestedRetries::default();
            for (number, sequence) in sequences.iter().enumerate() {
                let must_retry = retries.must_retry(&batch(7, 0, *sequence, 1, 0), predecessor, 0);
                assert_eq!(must_retry, number < rejected, "{predecessor:?} {sequences:?} {number}");
            }
        }
    }

    #[test]
    fn a_rejection_counts_until_an_append_a_new_epoch_or_its_expiry() {
        let mut retries = RequestedRetries::default();
        let [old, new] = [0, 1].map(|epoch| batch(7, epoch, 5, 1, 0));
        assert!(retries.must_retry(&old, Unknown, 0));
        assert!(retries.must_retry(&new, Unknown, 0));
        retries.on_append(new.producer_id);
        assert!(retries.must_retry(&new, Unknown, 0));
        retries.expire(EVICTABLE_AFTER_MS - 1);
        assert!(!retries.must_retry(&new, Unknown, 0));
        retries.expire(EVICTABLE_AFTER_MS);
        assert_eq!(retries.len(), 0);
    }
}
