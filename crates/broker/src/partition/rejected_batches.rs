//! Keeps an idempotent producer's batches in order when one of them is rejected.
//!
//! A client has several batches in flight, and learns of a rejection only after it has sent the
//! next ones. By then this broker may be able to append. If it accepted those batches, stock
//! librdkafka would count the rejected batch as stored. If it reported a sequence gap, librdkafka
//! would bump the producer epoch and write all stored but unacknowledged batches again. So the
//! batches after a rejected one are rejected too. That ends when any of them is resent, or
//! when the log has no gap because the client used another broker meanwhile.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
};

use tidelog_base::lock;
use tidelog_net::request_handler_trait::CloseReason;
use tidelog_protocol::TopicRef;
use tidelog_replica::producer_state::{BATCHES_PER_PRODUCER, is_later_sequence};
use tidelog_types::{BatchHeader, ErrorCode, ProducerEpoch, ProducerId};

/// The maximum number of batches in flight after a rejected one.
const SUCCESSORS_MAX: usize = BATCHES_PER_PRODUCER - 1;
/// The maximum number of rejected batches to track, which takes half a megabyte. At the limit the
/// older half is evicted; their successors arrived long ago.
const REJECTED_MAX: usize = 10_000;

/// The rejected batches of one connection. A client sends all batches of a partition over the same
/// connection.
#[derive(Debug, Default)]
pub struct RejectedBatches {
    by_source: HashMap<ProducerPartition, RejectedBatch>,
    /// The total number of rejections recorded so far.
    recorded: usize,
}

/// A batch's position in its producer's sequence for one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchSequence {
    source: ProducerPartition,
    epoch: ProducerEpoch,
    sequence: i32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ProducerPartition {
    partition: u64,
    producer_id: ProducerId,
}

#[derive(Debug, Clone, Copy)]
struct RejectedBatch {
    epoch: ProducerEpoch,
    sequence: i32,
    /// The sequence of the last batch that was rejected with it, or its own.
    latest: i32,
    code: ErrorCode,
    /// The number of rejections recorded before this one.
    number: usize,
    /// How many more batches the client may have sent before it learned of the rejection.
    successors_left: usize,
}

impl RejectedBatches {
    /// Returns the error code for a batch that follows a rejected one. Call it once per batch,
    /// before the append. `is_independent` returns whether the log has no gap before the batch, or
    /// rejects it anyway.
    pub fn check(
        &mut self,
        sent: &BatchSequence,
        is_independent: impl FnOnce() -> bool,
    ) -> Option<ErrorCode> {
        let before = self.by_source.get_mut(&sent.source)?;
        let is_successor = sent.follows(before.epoch, before.latest);
        if is_successor && before.successors_left > 0 && !is_independent() {
            before.latest = sent.sequence;
            before.successors_left -= 1;
            return Some(before.code);
        }
        self.by_source.remove(&sent.source);
        None
    }

    /// Records a rejected batch, if the client will resend it or has reused its sequence. After
    /// any other error, its successors leave a gap that the partition reports.
    pub fn record(&mut self, sent: &BatchSequence, code: ErrorCode) {
        let before = self.by_source.get(&sent.source);
        let is_successor = before.is_some_and(|before| sent.follows(before.epoch, before.sequence));
        if is_successor || !(code.is_retriable() || code == ErrorCode::UnknownProducerId) {
            return;
        }
        if self.by_source.len() >= REJECTED_MAX {
            let kept_from = self.recorded - REJECTED_MAX / 2;
            self.by_source.retain(|_, rejected| rejected.number >= kept_from);
        }
        let BatchSequence { source, epoch, sequence } = *sent;
        let (number, successors_left) = (self.recorded, SUCCESSORS_MAX);
        let rejected =
            RejectedBatch { epoch, sequence, latest: sequence, code, number, successors_left };
        self.by_source.insert(source, rejected);
        self.recorded += 1;
    }
}

impl BatchSequence {
    /// Returns `None` if the batch's producer isn't idempotent. `partition` is any number that
    /// identifies the partition; a collision only costs a retry.
    #[must_use]
    pub fn new(partition: u64, batch: &BatchHeader) -> Option<BatchSequence> {
        let BatchHeader { producer_id, producer_epoch: epoch, base_sequence: sequence, .. } =
            *batch;
        let source = ProducerPartition { partition, producer_id };
        (producer_id.0 >= 0).then_some(BatchSequence { source, epoch, sequence })
    }

    fn follows(&self, epoch: ProducerEpoch, sequence: i32) -> bool {
        self.epoch == epoch && is_later_sequence(self.sequence, sequence)
    }
}

/// The rejected batches of one connection. A client sends all batches of a partition over the same
/// connection.
#[derive(Debug, Default)]
pub struct Rejections {
    batches: Mutex<RejectedBatches>,
    /// Partitions are identified by a hash, because topic names could take unbounded memory.
    partitions: RandomState,
    /// Whether this connection already got a response while the broker's lease or session was
    /// expired.
    has_stale_response: AtomicBool,
}

impl Rejections {
    /// Returns a batch's position in its producer's sequence, or `None` if the producer isn't
    /// idempotent.
    pub(crate) fn sequence_of(
        &self,
        topic: &TopicRef,
        partition: i32,
        batch: &BatchHeader,
    ) -> Option<BatchSequence> {
        BatchSequence::new(self.partitions.hash_one((topic, partition)), batch)
    }

    /// If this batch follows a rejected batch of the same producer and partition, returns that
    /// batch's error code. See [`RejectedBatches::check`] for the exceptions.
    pub(crate) fn check(
        &self,
        sent: &BatchSequence,
        is_independent: impl FnOnce() -> bool,
    ) -> Option<ErrorCode> {
        self.lock().check(sent, is_independent)
    }

    /// See [`RejectedBatches::record`].
    pub(crate) fn record(&self, sent: &BatchSequence, code: ErrorCode) {
        self.lock().record(sent, code);
    }

    /// Records a request that this broker can't serve because it has lost contact with the
    /// controller. The first one gets a retriable error. If a connection closes before its first
    /// response, franz-go assumes a wrong SASL setup and fails all buffered records.
    ///
    /// # Errors
    /// Any further request closes the connection, because clients keep using a broker that
    /// responds.
    pub(crate) fn on_stale_request(&self) -> Result<(), CloseReason> {
        match self.has_stale_response.swap(true, Ordering::Relaxed) {
            true => Err(CloseReason::Shutdown),
            false => Ok(()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, RejectedBatches> {
        // Nothing panics under this lock.
        lock(&self.batches)
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::BATCH_HEADER_LEN;

    use super::*;

    fn sent(partition: u64, epoch: i16, sequence: i32) -> BatchSequence {
        let batch = BatchHeader {
            producer_id: ProducerId(7),
            producer_epoch: ProducerEpoch(epoch),
            base_sequence: sequence,
            ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
        };
        BatchSequence::new(partition, &batch).expect("it has a producer")
    }

    #[test]
    fn batches_after_a_rejected_one_are_rejected_until_it_is_resent() {
        let code = ErrorCode::NotEnoughReplicas;
        for (next, expected) in [
            (sent(0, 0, 11), Some(code)),
            (sent(0, 0, 10), None),
            (sent(0, 0, 5), None),
            (sent(0, 1, 0), None),
            (sent(1, 0, 11), None),
        ] {
            let mut rejected = RejectedBatches::default();
            rejected.record(&sent(0, 0, 10), code);
            assert_eq!(rejected.check(&next, || false), expected, "{next:?}");
        }
    }

    #[test]
    fn a_batch_without_a_gap_in_the_log_ignores_earlier_rejections() {
        let mut rejected = RejectedBatches::default();
        rejected.record(&sent(0, 0, 10), ErrorCode::NotLeaderOrFollower);
        assert_eq!(rejected.check(&sent(0, 0, 101), || true), None);
        assert!(rejected.by_source.is_empty());
    }

    #[test]
    fn an_old_rejection_costs_a_returning_producer_only_one_retry() {
        let (mut rejected, code) = (RejectedBatches::default(), ErrorCode::NotLeaderOrFollower);
        rejected.record(&sent(0, 0, 10), code);
        assert_eq!(rejected.check(&sent(0, 0, 101), || false), Some(code));
        rejected.record(&sent(0, 0, 101), code);
        assert_eq!(rejected.check(&sent(0, 0, 101), || false), None);
    }

    #[test]
    fn a_new_rejection_is_tracked_however_many_came_before() {
        let mut rejected = RejectedBatches::default();
        let code = ErrorCode::NotLeaderOrFollower;
        for partition in 0..3 * REJECTED_MAX as u64 {
            rejected.record(&sent(partition, 0, 10), code);
            assert_eq!(rejected.check(&sent(partition, 0, 11), || false), Some(code));
            assert!(rejected.by_source.len() <= REJECTED_MAX);
        }
    }

    #[test]
    fn no_more_batches_are_rejected_than_can_be_in_flight() {
        let (mut rejected, code) = (RejectedBatches::default(), ErrorCode::NotLeaderOrFollower);
        rejected.record(&sent(0, 0, i32::MAX), code);
        for sequence in 0..4 {
            let next = sent(0, 0, sequence);
            assert_eq!(rejected.check(&next, || false), Some(code), "{sequence}");
            rejected.record(&next, code);
        }
        assert_eq!(rejected.check(&sent(0, 0, 4), || false), None);
        assert!(rejected.by_source.is_empty());
    }

    #[test]
    fn a_non_retriable_rejection_blocks_no_later_batch() {
        let mut rejected = RejectedBatches::default();
        rejected.record(&sent(0, 0, 10), ErrorCode::MessageTooLarge);
        assert!(rejected.by_source.is_empty());
    }
}
