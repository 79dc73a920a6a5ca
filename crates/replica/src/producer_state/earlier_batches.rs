//! What the producer state knows of the batches before a producer's last five, in memory only.

use tidelog_types::BatchHeader;

use super::{BatchMetadata, ProducerEntry, is_later_sequence};

/// The sequence from which all of a producer's batches were appended in order, up to the remembered
/// ones, and with no marker after them.
///
/// It is no `Option`, so that it fits into the padding of a [`ProducerEntry`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EarlierBatches(i32);

impl EarlierBatches {
    pub(super) const UNKNOWN: EarlierBatches = EarlierBatches(-1);

    /// Adds the batch that the producer no longer remembers.
    pub(super) fn add(&mut self, base_sequence: i32) {
        // A lower sequence has wrapped.
        if self.first_sequence().is_none_or(|first| base_sequence < first) {
            *self = EarlierBatches(base_sequence);
        }
    }

    fn first_sequence(self) -> Option<i32> {
        (self.0 >= 0).then_some(self.0)
    }
}

impl ProducerEntry {
    /// If the batch is older than the remembered ones, and all its sequences were appended, returns
    /// the oldest remembered batch. The original precedes that one in the log.
    pub(crate) fn batch_after_original_of(&self, batch: &BatchHeader) -> Option<&BatchMetadata> {
        let first_sequence = self.earlier.first_sequence()?;
        let oldest = self.batches().first()?;
        let last_sequence = i64::from(batch.base_sequence) + i64::from(batch.last_offset_delta);
        let was_appended = batch.producer_epoch == self.epoch
            && batch.base_sequence >= first_sequence
            && last_sequence < i64::from(oldest.base_sequence)
            && is_later_sequence(self.next_sequence(), batch.base_sequence);
        was_appended.then_some(oldest)
    }
}
