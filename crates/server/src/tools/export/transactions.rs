//! Decides which transactional batches were committed, from the partition's markers or else from
//! `__transaction_state`.
//!
//! Architecture invariant: pure.

use std::{collections::BTreeMap, mem, sync::Arc};

use tidelog_coordinator::transaction::{TransactionMetadata, request::TransactionState};
use tidelog_types::{
    BatchHeader, Offset, ProducerId,
    transaction_messages::{
        OpenTransaction, ProducerIdAndEpoch, TransactionResult, TransactionVersion,
    },
};

/// The transactions of one partition, from the offset at which the export starts.
#[derive(Debug, Default)]
pub struct PartitionTransactions {
    open: BTreeMap<ProducerId, OpenTransaction>,
    /// The first offsets of the transactions to leave out, by producer and end offset.
    left_out: BTreeMap<(ProducerId, Offset), Offset>,
}

impl PartitionTransactions {
    /// Takes the next batch. `result` is its marker's, if it has one.
    pub fn replay(&mut self, batch: &BatchHeader, result: Option<TransactionResult>) {
        if let Some(result) = result {
            let ended = self.open.remove(&batch.producer_id);
            if let (Some(ended), TransactionResult::Abort) = (ended, result) {
                self.leave_out(&ended, batch.base_offset);
            }
        } else if batch.is_transactional() && !batch.is_control() && batch.records_count > 0 {
            let producer =
                ProducerIdAndEpoch { id: batch.producer_id, epoch: batch.producer_epoch };
            let new = OpenTransaction { producer, first_offset: batch.base_offset };
            self.open.entry(producer.id).or_insert(new).producer = producer;
        }
    }

    /// Removes the transactions that have no marker so far. They count as committed, unless they
    /// are passed to [`PartitionTransactions::leave_out`].
    pub fn take_open(&mut self) -> Vec<OpenTransaction> {
        mem::take(&mut self.open).into_values().collect()
    }

    /// Excludes a transaction's batches below `end`.
    pub fn leave_out(&mut self, transaction: &OpenTransaction, end: Offset) {
        self.left_out.insert((transaction.producer.id, end), transaction.first_offset);
    }

    /// Returns whether a batch that is no marker belongs to an excluded transaction.
    pub fn is_left_out(&self, batch: &BatchHeader) -> bool {
        let producer = batch.producer_id;
        let later_ends = (producer, batch.next_offset())..=(producer, Offset(i64::MAX));
        let next = self.left_out.range(later_ends).next();
        batch.is_transactional() && next.is_some_and(|(_, first)| *first <= batch.base_offset)
    }
}

/// The newest state of each transactional id.
#[derive(Debug, Default)]
pub struct CoordinatorStates {
    /// The ids in those partitions of `__transaction_state` that were read completely.
    pub by_producer: BTreeMap<ProducerId, (Arc<str>, TransactionMetadata)>,
    /// Whether all partitions were read completely.
    pub is_complete: bool,
}

/// The outcome of a transaction that has no marker in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Committed,
    Aborted,
    /// No commit was acknowledged to the producer.
    Undecided,
    /// The directories lack the records that would tell.
    Unknown,
}

impl CoordinatorStates {
    /// `is_log_complete` says that the log in which the transaction is open has all acknowledged
    /// batches and markers.
    pub fn outcome(&self, producer: ProducerIdAndEpoch, is_log_complete: bool) -> Outcome {
        let Some((_, metadata)) = self.by_producer.get(&producer.id) else {
            let is_certain = self.is_complete && is_log_complete;
            return if is_certain { Outcome::Undecided } else { Outcome::Unknown };
        };
        // In version 2 the epoch identifies the transaction, and its end bumps the epoch.
        let is_ended =
            metadata.version == TransactionVersion::V2 && metadata.last_producer == Some(producer);
        match metadata.state {
            TransactionState::PrepareCommit | TransactionState::CompleteCommit if is_ended => {
                Outcome::Committed
            }
            TransactionState::PrepareAbort | TransactionState::CompleteAbort if is_ended => {
                Outcome::Aborted
            }
            // The state may be that of a later transaction, whose predecessor's marker is missing.
            _ if !is_log_complete => Outcome::Unknown,
            // The next transaction starts only after every marker of this one is acknowledged.
            TransactionState::PrepareCommit if metadata.producer == producer => Outcome::Committed,
            TransactionState::PrepareAbort => Outcome::Aborted,
            _ => Outcome::Undecided,
        }
    }

    /// Names a producer for a message.
    pub fn describe(&self, producer: ProducerId) -> String {
        match self.by_producer.get(&producer) {
            Some((transactional_id, _)) => format!("transactional id {transactional_id:?}"),
            None => format!("producer {}", producer.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{BATCH_HEADER_LEN, ProducerEpoch, batch_header::TRANSACTIONAL_BIT};

    use super::*;

    fn producer(epoch: i16) -> ProducerIdAndEpoch {
        ProducerIdAndEpoch { id: ProducerId(1), epoch: ProducerEpoch(epoch) }
    }

    #[test]
    fn only_the_batches_of_aborted_and_excluded_transactions_are_left_out() {
        let (abort, commit) = (Some(TransactionResult::Abort), Some(TransactionResult::Commit));
        // Each batch has one offset: its producer, its marker, and whether it is left out.
        let log = [
            (2, abort, false), // Its records are below the export's start.
            (1, None, true),
            (2, None, false),
            (-1, None, false),
            (1, None, true),
            (1, abort, false),
            (1, None, false),
            (2, commit, false),
            (1, commit, false),
            (1, None, true), // Open, and then excluded.
            (2, None, false),
        ];
        let header = |offset: usize, id: i64| BatchHeader {
            base_offset: Offset(offset as i64),
            producer_id: ProducerId(id),
            attributes: if id < 0 { 0 } else { TRANSACTIONAL_BIT },
            records_count: 1,
            ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
        };
        let mut transactions = PartitionTransactions::default();
        for (offset, (id, result, _)) in log.into_iter().enumerate() {
            transactions.replay(&header(offset, id), result);
        }
        let open = transactions.take_open();
        assert_eq!(Vec::from_iter(open.iter().map(|open| open.first_offset.0)), [9, 10]);
        transactions.leave_out(&open[0], Offset(11));
        for (offset, (id, result, expected)) in log.into_iter().enumerate() {
            let is_left_out = result.is_none() && transactions.is_left_out(&header(offset, id));
            assert_eq!(is_left_out, expected, "offset {offset}");
        }
    }

    #[test]
    fn a_transaction_without_a_marker_has_the_outcome_that_its_coordinator_stored() {
        use Outcome::{Aborted, Committed, Undecided, Unknown};
        use TransactionState::{CompleteCommit, Ongoing, PrepareAbort, PrepareCommit};
        use TransactionVersion::{V1, V2};
        // The open batches have epoch 5. The outcomes are for a complete and an incomplete log.
        for (state, version, epoch, expected) in [
            (Ongoing, V1, 5, [Undecided, Unknown]),
            (PrepareCommit, V1, 5, [Committed, Unknown]),
            (PrepareCommit, V1, 6, [Undecided, Unknown]),
            (PrepareAbort, V1, 6, [Aborted, Unknown]),
            (CompleteCommit, V1, 5, [Undecided, Unknown]),
            (Ongoing, V2, 5, [Undecided, Unknown]),
            (PrepareCommit, V2, 6, [Committed, Committed]),
            (PrepareCommit, V2, 7, [Undecided, Unknown]),
            (PrepareAbort, V2, 6, [Aborted, Aborted]),
            (CompleteCommit, V2, 6, [Committed, Committed]),
        ] {
            let metadata = TransactionMetadata {
                producer: producer(epoch),
                last_producer: Some(producer(epoch - 1)),
                next_producer_id: None,
                timeout_ms: 0,
                state,
                partitions: Arc::default(),
                unclean_elections: None,
                start_time_ms: 0,
                update_time_ms: 0,
                version,
            };
            let by_producer = BTreeMap::from([(ProducerId(1), ("id".into(), metadata))]);
            let states = CoordinatorStates { by_producer, is_complete: false };
            let outcomes =
                [true, false].map(|is_complete| states.outcome(producer(5), is_complete));
            assert_eq!(outcomes, expected, "{state:?} {version:?} {epoch}");
        }
        for (is_complete, expected) in [(true, Undecided), (false, Unknown)] {
            let states = CoordinatorStates { is_complete, ..CoordinatorStates::default() };
            assert_eq!(states.outcome(producer(5), true), expected);
        }
    }
}
