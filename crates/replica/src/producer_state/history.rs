//! What the producer state knows beyond each producer's last batches, and what it may lack.
//!
//! All of it is in memory only. Without it, a leader falls back to counting a producer's attempts.

use tidelog_types::{BatchHeader, Offset, ProducerId};

use super::{BatchMetadata, ProducerEntry, ProducerState, is_later_sequence};

/// A mirror, a restore and a forced recovery skip at least this many ids. They may be in use.
const ID_JUMP_MIN: i64 = 1_000_000_000;

/// The producers and batches that a replica's state may lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HistoryLimits {
    /// The producer floor: the state may have forgotten producers with lower ids, but no others.
    floor: ProducerId,
    /// Below this offset, the log may once have had batches that this replica never saw.
    unseen_below: Offset,
}

/// What precedes a producer's remembered batches in its epoch: a sequence, or one of two constants.
/// With a sequence, all later ones were appended in order, and no marker has followed them.
///
/// It is no enum, so that it fits into the padding of a [`ProducerEntry`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EarlierBatches(i32);

impl HistoryLimits {
    pub(super) const UNSURE: HistoryLimits =
        HistoryLimits { floor: ProducerId(i64::MAX), unseen_below: Offset::ZERO };

    /// Returns the floor in a cluster with this first unallocated id.
    fn floor(&self, unallocated: ProducerId) -> ProducerId {
        let ids_above_floor = unallocated.0 - self.floor.0;
        if (0..ID_JUMP_MIN).contains(&ids_above_floor) { self.floor } else { unallocated }
    }

    pub(super) fn on_forgotten(&mut self, producer_id: ProducerId) {
        self.floor = self.floor.max(ProducerId(producer_id.0.saturating_add(1)));
    }

    pub(super) fn on_truncated(&mut self, log_end_offset: Offset) {
        self.unseen_below = self.unseen_below.min(log_end_offset);
    }

    pub(super) fn has_seen_all_after(&self, producer: &ProducerEntry) -> bool {
        producer.continues_from().is_some_and(|offset| offset >= self.unseen_below)
    }
}

impl EarlierBatches {
    pub(super) const UNKNOWN: EarlierBatches = EarlierBatches(-1);
    /// The replica saw a marker begin the epoch, and no batch has followed.
    pub(super) const NONE: EarlierBatches = EarlierBatches(-2);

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

impl ProducerState {
    /// Moves a floor that is unsure, or below a jump of ids, to the cluster's first unallocated id.
    /// None of the cluster's producers from that id on can have written anything yet.
    pub(crate) fn limit_floor(&mut self, unallocated: ProducerId) {
        self.limits.floor = self.limits.floor(unallocated);
    }

    /// Records that any producer may be missing, until the next [`ProducerState::limit_floor`].
    pub(crate) fn mark_any_forgotten(&mut self) {
        self.limits.floor = HistoryLimits::UNSURE.floor;
    }

    /// Records that the log may once have had other batches below this offset, of any producer.
    pub(crate) fn mark_unseen_below(&mut self, offset: Offset) {
        self.mark_any_forgotten();
        self.limits.unseen_below = self.limits.unseen_below.max(offset);
    }

    /// Replaces the producers with those rebuilt from the same log. An incomplete rebuild
    /// may have missed any producer.
    pub(crate) fn adopt_rebuilt(&mut self, rebuilt: ProducerState, is_complete: bool) {
        let floor = if is_complete { self.limits.floor } else { HistoryLimits::UNSURE.floor };
        let unseen_below = self.limits.unseen_below.max(rebuilt.limits.unseen_below);
        self.replace(ProducerState { limits: HistoryLimits { floor, unseen_below }, ..rebuilt });
    }

    /// Returns whether the partition has certainly never had a batch of this producer epoch,
    /// which must therefore start at sequence 0. The state must not remember such a batch.
    ///
    /// An id from `unallocated` on is another cluster's, and may continue its sequence there.
    pub(crate) fn is_unused_epoch(
        &self,
        batch: &BatchHeader,
        unallocated: ProducerId,
        now_ms: i64,
    ) -> bool {
        let floor = self.limits.floor(unallocated);
        let was_never_forgotten = (floor..unallocated).contains(&batch.producer_id);
        let Some(producer) = self.producers.get(&batch.producer_id) else {
            return was_never_forgotten;
        };
        if producer.is_idle_for(self.expiration_ms, now_ms) {
            return false;
        }
        let saw_epoch_begin =
            batch.producer_epoch > producer.epoch || producer.earlier == EarlierBatches::NONE;
        was_never_forgotten || (saw_epoch_begin && self.limits.has_seen_all_after(producer))
    }

    /// Returns whether batches that followed the producer's last known one may be lost.
    /// `lost_below` is the offset of the log's last unclean election or damage.
    pub(crate) fn may_have_lost_batches_of(
        &self,
        producer_id: ProducerId,
        lost_below: Offset,
    ) -> bool {
        let last = self.producers.get(&producer_id).and_then(ProducerEntry::continues_from);
        last.is_some_and(|offset| offset < lost_below.max(self.limits.unseen_below))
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

    /// Returns the offset of the epoch's last batch, or else that of the last marker.
    fn continues_from(&self) -> Option<Offset> {
        match self.batches().last() {
            Some(last) => Some(last.last_offset()),
            None => self.last_marker.map(|marker| marker.offset),
        }
    }
}
