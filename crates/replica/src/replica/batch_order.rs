//! A leader's rules for a batch that arrives before its predecessor, or long after its successors.
//!
//! Both take a change of leader, because a client sends a partition's batches to one broker in
//! order. Without a recent change, Kafka's rules apply at once.

use std::time::Duration;

use tidelog_types::BatchHeader;

use super::Replica;
use crate::{
    error::ProducerError,
    overtaking::{ClientRetries, Predecessor, Takeover, WAIT_MAX},
    producer_state::{BATCHES_PER_PRODUCER, ProducerEntry, is_later_sequence},
};

impl<P, F> Replica<P, F> {
    /// Checks a batch that Kafka's rules would accept, or reject for its sequence. `now_ms` is the
    /// time by which producers expire, and `now` the monotonic time.
    ///
    /// # Errors
    /// If the batch may have overtaken another, or if it is an old duplicate.
    pub fn check_order(
        &mut self,
        batch: &BatchHeader,
        retries: ClientRetries,
        now_ms: i64,
        now: Duration,
    ) -> Result<(), ProducerError> {
        let BatchHeader { producer_id, base_sequence, .. } = *batch;
        if producer_id.0 < 0 || retries == ClientRetries::Unreliable {
            return Ok(());
        }
        let Some(takeover) = self.takeovers.recent(now) else { return Ok(()) };
        let producer = self.producers.get(producer_id, now_ms);
        if let Some(producer) = producer {
            self.check_old_duplicate(producer, batch, retries)?;
            if has_moved_here(producer, takeover, now) {
                return Ok(());
            }
        }
        let predecessor = self.predecessor_of(producer, batch, takeover);
        if self.requested_retries.must_retry(batch, predecessor, retries, now_ms, now) {
            let leader_epoch = self.leader_epoch();
            return Err(ProducerError::MayHaveOvertaken {
                producer_id,
                base_sequence,
                leader_epoch,
            });
        }
        Ok(())
    }

    fn check_old_duplicate(
        &self,
        producer: &ProducerEntry,
        batch: &BatchHeader,
        retries: ClientRetries,
    ) -> Result<(), ProducerError> {
        let BatchHeader { producer_id, base_sequence, .. } = *batch;
        let Some(later) = producer.batch_after_original_of(batch) else { return Ok(()) };
        // A client that has dropped its state of the partition sends new records from sequence 0
        // on, in several batches, and needs the sequence error for each.
        let has_new_records = batch.max_timestamp > later.timestamp;
        // An application may choose old timestamps. Only librdkafka retries sequence 0 so late.
        let is_restart = base_sequence == 0 && retries != ClientRetries::Unlimited;
        if has_new_records || is_restart {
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
        producer: Option<&ProducerEntry>,
        batch: &BatchHeader,
        takeover: Takeover,
    ) -> Predecessor {
        let BatchHeader { producer_id, producer_epoch, base_sequence, .. } = *batch;
        let in_epoch = producer.filter(|producer| producer.epoch == producer_epoch);
        let last = in_epoch.and_then(|producer| producer.batches().last());
        let Some((producer, last)) = in_epoch.zip(last) else {
            return if base_sequence == 0 {
                Predecessor::Stored
            } else if producer.is_some_and(|producer| producer.epoch < producer_epoch) {
                Predecessor::Missing
            } else {
                Predecessor::Unknown
            };
        };
        if is_later_sequence(base_sequence, producer.next_sequence()) {
            return Predecessor::Missing;
        }
        // The client may have reused the aborted sequence, in a batch for the previous leader.
        if batch.is_transactional()
            && last.base_offset < takeover.start_offset
            && self.transactions.may_be_aborted(producer_id, last.base_offset)
        {
            return Predecessor::Unknown;
        }
        Predecessor::Stored
    }
}

/// Returns whether no batch of the producer can still be on its way from a former leader: this
/// leader has appended as many as can be in flight. Right after the takeover that proves nothing,
/// because the client may yet act on an earlier election.
fn has_moved_here(producer: &ProducerEntry, takeover: Takeover, now: Duration) -> bool {
    let batches = producer.batches().iter();
    let appended_here = batches.filter(|batch| batch.base_offset >= takeover.start_offset).count();
    appended_here == BATCHES_PER_PRODUCER && now >= takeover.at + WAIT_MAX
}
