//! A leader's rules for a batch that arrives before its predecessor, or long after its successors.

use tidelog_types::{BatchHeader, LeaderEpoch, Offset, ProducerId};

use super::Replica;
use crate::{
    error::ProducerError,
    overtaking::{ClientRetries, Predecessor},
    producer_state::is_later_sequence,
};

impl<P, F> Replica<P, F> {
    /// Checks a batch that Kafka's rules would accept, or reject for its sequence. `unallocated` is
    /// the cluster's first unallocated producer id.
    ///
    /// # Errors
    /// If the batch may have overtaken another, or if it is an old duplicate.
    pub fn check_order(
        &mut self,
        batch: &BatchHeader,
        retries: ClientRetries,
        unallocated: ProducerId,
        now_ms: i64,
    ) -> Result<(), ProducerError> {
        let BatchHeader { producer_id, base_sequence, .. } = *batch;
        if producer_id.0 < 0 || retries == ClientRetries::Unreliable {
            return Ok(());
        }
        self.check_old_duplicate(batch, retries, now_ms)?;
        let predecessor = self.predecessor_of(batch, unallocated, now_ms);
        let will_arrive = matches!(predecessor, Predecessor::Missing { .. })
            && retries == ClientRetries::Unlimited
            && !self.producers.may_have_lost_batches_of(producer_id, self.lost_below());
        if will_arrive || self.requested_retries.must_retry(batch, predecessor, now_ms) {
            let leader_epoch = self.leader_epoch();
            return Err(ProducerError::MayHaveOvertaken {
                producer_id,
                base_sequence,
                leader_epoch,
            });
        }
        match predecessor {
            Predecessor::Missing { expected } => {
                Err(ProducerError::OutOfOrderSequence { producer_id, base_sequence, expected })
            }
            Predecessor::Stored | Predecessor::Unknown => Ok(()),
        }
    }

    /// Lowers the producer floor to the cluster's first unallocated id. Call it after each change
    /// of role: until then, an unsure replica assumes that it may have forgotten any producer.
    pub fn limit_producer_floor(&mut self, unallocated: ProducerId) {
        self.producers.limit_floor(unallocated);
    }

    /// Records a new leader epoch. An unclean election may have lost any producer's batches.
    pub(super) fn track_election(&mut self, leader_epoch: LeaderEpoch) {
        let previous = std::mem::replace(&mut self.latest_leader_epoch, leader_epoch);
        if previous != LeaderEpoch::NONE && leader_epoch.is_unclean_since(previous) {
            self.producers.mark_unseen_below(self.log_end_offset);
        }
    }

    fn check_old_duplicate(
        &self,
        batch: &BatchHeader,
        retries: ClientRetries,
        now_ms: i64,
    ) -> Result<(), ProducerError> {
        let BatchHeader { producer_id, base_sequence, .. } = *batch;
        let producer = self.producers.get(producer_id, now_ms);
        let Some(later) = producer.and_then(|known| known.batch_after_original_of(batch)) else {
            return Ok(());
        };
        // A client that has dropped its state of the partition sends new records from sequence 0,
        // and needs the sequence error. Only librdkafka retries that late.
        let may_be_retry =
            retries == ClientRetries::Unlimited && batch.max_timestamp <= later.timestamp;
        if base_sequence == 0 && !may_be_retry {
            return Ok(());
        }
        // Clients take this error for an acknowledgement.
        if later.base_offset <= self.high_watermark {
            Err(ProducerError::OldDuplicate { producer_id, base_sequence })
        } else {
            Err(ProducerError::UncommittedDuplicate { producer_id, base_sequence })
        }
    }

    fn predecessor_of(
        &self,
        batch: &BatchHeader,
        unallocated: ProducerId,
        now_ms: i64,
    ) -> Predecessor {
        let BatchHeader { producer_id, producer_epoch, base_sequence, .. } = *batch;
        let known = self.producers.get(producer_id, now_ms);
        let known = known.filter(|producer| producer.epoch == producer_epoch);
        let last = known.and_then(|producer| producer.batches().last());
        let Some((producer, last)) = known.zip(last) else {
            return if base_sequence == 0 {
                Predecessor::Stored
            } else if self.producers.is_unused_epoch(batch, unallocated, now_ms) {
                Predecessor::Missing { expected: 0 }
            } else {
                Predecessor::Unknown
            };
        };
        let expected = producer.next_sequence();
        if is_later_sequence(base_sequence, expected) {
            return Predecessor::Missing { expected };
        }
        // The client may have reused the aborted sequence, in a batch for the previous leader.
        if batch.is_transactional()
            && self.leader().is_some_and(|leader| last.base_offset < leader.start_offset())
            && self.transactions.may_be_aborted(producer_id, last.base_offset)
        {
            return Predecessor::Unknown;
        }
        Predecessor::Stored
    }

    /// Returns the offset below which an unclean election or damage may have lost batches.
    fn lost_below(&self) -> Offset {
        let damaged_below = self.damaged_below.unwrap_or(Offset::ZERO);
        damaged_below.max(self.leader_epochs.unclean_election_offset())
    }
}
