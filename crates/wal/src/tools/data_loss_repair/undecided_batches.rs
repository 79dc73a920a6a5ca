//! Finds the intact batches of transactions whose abort markers may be among the lost offsets.
//!
//! Without its marker, an aborted transaction would share the outcome of its producer's next one.
//! A repair therefore gives up these batches too.

use std::{collections::BTreeMap, ops::Range};

use tidelog_types::{
    Entry, Offset, ProducerEpoch, ProducerId,
    transaction_messages::{EndTxnMarker, TransactionResult},
};

/// The state of a scan that sees a partition's batches and losses in offset order.
#[derive(Debug, Default)]
pub(super) struct UndecidedBatches {
    open: BTreeMap<ProducerId, UnendedBatches>,
    found: Vec<Range<Offset>>,
}

/// A producer's transactional batches since its last readable marker.
#[derive(Debug, Default)]
struct UnendedBatches {
    batches: Vec<(Range<Offset>, ProducerEpoch)>,
    /// The number of leading batches that a loss follows.
    before_loss: usize,
}

impl UndecidedBatches {
    pub(super) fn on_batch(&mut self, batch: &Entry) {
        let header = batch.batch_header();
        let (producer_id, epoch) = (header.producer_id, header.producer_epoch);
        if let Some(marker) = EndTxnMarker::in_batch(batch) {
            let ended = self.open.remove(&producer_id).unwrap_or_default();
            if marker.result == TransactionResult::Commit {
                // Only a version 2 commit raises the epoch, and no other transaction had that one.
                let last_epoch = ended.batches.last().map(|(_, epoch)| *epoch);
                let committed = last_epoch.filter(|last| last.0.checked_add(1) == Some(epoch.0));
                self.found.extend(ended.undecided(committed));
            }
        } else if header.is_transactional() && header.records_count > 0 {
            let offsets = header.base_offset..header.next_offset();
            self.open.entry(producer_id).or_default().batches.push((offsets, epoch));
        }
    }

    /// Records that batches are lost after those seen so far.
    pub(super) fn on_loss(&mut self) {
        self.open.values_mut().for_each(|open| open.before_loss = open.batches.len());
    }

    /// Ends the scan, and returns the offsets of each undecided batch.
    pub(super) fn finish(mut self) -> Vec<Range<Offset>> {
        self.found.extend(self.open.into_values().flat_map(|open| open.undecided(None)));
        self.found
    }
}

impl UnendedBatches {
    fn undecided(self, committed: Option<ProducerEpoch>) -> impl Iterator<Item = Range<Offset>> {
        let before_loss = self.batches.into_iter().take(self.before_loss);
        before_loss.filter(move |(_, epoch)| Some(*epoch) != committed).map(|(offsets, _)| offsets)
    }
}
