//! Batches as a `read_committed` consumer sees them.

use std::collections::BTreeSet;

use tidelog_types::{
    Entry, Offset, ProducerId,
    transaction_messages::{EndTxnMarker, TransactionResult},
};

/// A batch below the last stable offset of either cluster.
#[derive(Debug, Clone)]
pub struct ReadBatch {
    /// The batch.
    pub entry: Entry,
    /// Whether a `read_committed` consumer gets its records.
    pub is_committed: bool,
}

impl ReadBatch {
    /// Decides the outcome of each batch of a fetch response, as a consumer does. `aborted` has the
    /// producer and the first offset of each aborted transaction.
    #[must_use]
    pub fn from_response(entries: Vec<Entry>, aborted: &[(ProducerId, Offset)]) -> Vec<ReadBatch> {
        let mut upcoming = aborted.to_vec();
        upcoming.sort_by_key(|(_, first_offset)| *first_offset);
        let mut upcoming = upcoming.into_iter().peekable();
        let mut aborting = BTreeSet::new();
        let mut batches = Vec::new();
        for entry in entries {
            let header = entry.batch_header();
            while let Some((producer_id, _)) =
                upcoming.next_if(|(_, first_offset)| *first_offset <= header.last_offset())
            {
                aborting.insert(producer_id);
            }
            let mut batch = ReadBatch { entry, is_committed: false };
            if batch.marker() == Some(TransactionResult::Abort) {
                aborting.remove(&header.producer_id);
            }
            let is_aborted = header.is_transactional() && aborting.contains(&header.producer_id);
            batch.is_committed = !header.is_control() && !is_aborted;
            batches.push(batch);
        }
        batches
    }

    /// Returns the result of the transaction that this batch ends, if it is a marker.
    #[must_use]
    pub fn marker(&self) -> Option<TransactionResult> {
        EndTxnMarker::in_batch(&self.entry).map(|marker| marker.result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{aborted, marker, plain};

    #[test]
    fn a_transaction_is_aborted_from_its_first_offset_to_its_marker() {
        let batches = [
            aborted(1, 0..1),
            marker(1, 1, TransactionResult::Commit),
            aborted(1, 2..3),
            aborted(2, 3..4),
            plain(1, 4..5),
            aborted(1, 5..6),
            marker(1, 6, TransactionResult::Abort),
            aborted(1, 7..8),
        ];
        let entries = Vec::from_iter(batches.map(|batch| batch.entry));
        let listed = [(ProducerId(2), Offset(9)), (ProducerId(1), Offset(2))];
        let read = ReadBatch::from_response(entries, &listed);
        let outcomes = Vec::from_iter(read.iter().map(|batch| batch.is_committed));
        assert_eq!(outcomes, [true, false, false, true, true, false, false, true]);
    }
}
