//! Tells a compaction pass which batches were aborted, and what is left of each transaction when
//! the pass reaches its marker.
//!
//! Architecture invariant: pure. It sees only batches below the last stable offset, so the outcome
//! of every transaction is known.

use std::collections::BTreeMap;

use tidelog_types::{BatchHeader, Offset, ProducerId, transaction_messages::AbortedTransaction};

/// Aborted transactions, indexed for the lookup of a batch.
#[derive(Debug, Default)]
pub(crate) struct AbortedRanges {
    /// Each transaction's first offset, by its producer and the offset of its marker.
    first_offsets: BTreeMap<(ProducerId, Offset), Offset>,
}

impl AbortedRanges {
    pub(crate) fn new(aborts: &[AbortedTransaction]) -> AbortedRanges {
        let entry = |abort: &AbortedTransaction| {
            ((abort.producer_id, abort.marker_offset), abort.first_offset)
        };
        AbortedRanges { first_offsets: aborts.iter().map(entry).collect() }
    }

    /// Returns whether the batch's records belong to one of the transactions.
    pub(crate) fn contains(&self, batch: &BatchHeader) -> bool {
        assert!(
            !batch.is_control(),
            "the log cleaner treated a transaction marker as a data batch"
        );
        let producer = batch.producer_id;
        let later_markers = (producer, batch.base_offset)..=(producer, Offset(i64::MAX));
        batch.is_transactional()
            && (self.first_offsets.range(later_markers).next())
                .is_some_and(|(_, first_offset)| *first_offset <= batch.last_offset())
    }
}

/// What a pass has found of a transaction's batches. Empty batches count, because replaying one
/// opens its transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransactionBatches {
    /// The log had none when the pass began.
    Absent,
    /// This pass has removed them all.
    Removed,
    /// At least one stays in the log.
    Retained,
}

/// The transactions whose batches a pass has filtered, but whose markers it has not reached. A pass
/// starts at the log start offset, so it sees every batch of a transaction before the marker.
#[derive(Debug, Default)]
pub(crate) struct UnendedTransactions {
    batches: BTreeMap<ProducerId, TransactionBatches>,
}

impl UnendedTransactions {
    /// Records whether the pass retains a batch that is not a marker.
    pub(crate) fn on_batch(&mut self, batch: &BatchHeader, is_retained: bool) {
        assert!(
            !batch.is_control(),
            "the log cleaner treated a transaction marker as a data batch"
        );
        if batch.is_transactional() {
            let known =
                self.batches.entry(batch.producer_id).or_insert(TransactionBatches::Removed);
            if is_retained {
                *known = TransactionBatches::Retained;
            }
        }
    }

    /// Ends the producer's transaction, and returns what the pass has found of it.
    pub(crate) fn on_marker(&mut self, producer_id: ProducerId) -> TransactionBatches {
        self.batches.remove(&producer_id).unwrap_or(TransactionBatches::Absent)
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{BATCH_HEADER_LEN, batch_header::TRANSACTIONAL_BIT};

    use super::*;

    #[test]
    fn a_batch_is_aborted_only_inside_an_abort_of_its_own_producer() {
        let abort = |producer, first, marker| AbortedTransaction {
            producer_id: ProducerId(producer),
            first_offset: Offset(first),
            marker_offset: Offset(marker),
            last_stable_offset: Offset::ZERO,
        };
        let aborts = AbortedRanges::new(&[abort(1, 10, 20), abort(2, 5, 25), abort(1, 30, 40)]);
        for (producer, base_offset, attributes, is_aborted) in [
            (1, 8, TRANSACTIONAL_BIT, false),
            (1, 9, TRANSACTIONAL_BIT, true), // the log started inside this batch
            (1, 18, TRANSACTIONAL_BIT, true),
            (1, 18, 0, false),
            (1, 21, TRANSACTIONAL_BIT, false),
            (1, 30, TRANSACTIONAL_BIT, true),
            (1, 41, TRANSACTIONAL_BIT, false),
            (0, 15, TRANSACTIONAL_BIT, false),
        ] {
            let batch = BatchHeader {
                producer_id: ProducerId(producer),
                base_offset: Offset(base_offset),
                last_offset_delta: 1,
                attributes,
                ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
            };
            assert_eq!(aborts.contains(&batch), is_aborted, "{producer} {base_offset}");
        }
    }
}
