//! The state of a partition's idempotent producers, used to detect duplicate and out-of-order
//! batches (KIP-98, KIP-360).

mod earlier_batches;

use std::collections::BTreeMap;

use tidelog_types::{
    BatchHeader, LeaderEpoch, Offset, ProducerEpoch, ProducerId, batch_header::NO_TIMESTAMP,
    transaction_messages::EndTxnMarker,
};

use self::earlier_batches::EarlierBatches;
use crate::{error::ProducerError, transactions::Transactions};

/// The number of batches retained for each producer, which equals the maximum that a client may
/// have in flight.
pub const BATCHES_PER_PRODUCER: usize = 5;
/// The default of `producer.id.expiration.ms`.
pub const EXPIRATION_MS: i64 = 86_400_000;
/// Milliseconds after its last write from which a producer may be evicted. An evicted producer's
/// retry would be stored twice, but clients give up on a batch much sooner.
pub const EVICTABLE_AFTER_MS: i64 = 15 * 60_000;
/// The memory of one producer in one partition. Ids arrive in ascending order, which leaves the
/// map's nodes half empty.
pub const PRODUCER_BYTES: usize = 2 * size_of::<(ProducerId, ProducerEntry)>();

/// The state of the idempotent producers of one partition.
///
/// Invariant: it equals the result of replaying the partition's batches in order, minus expired and
/// evicted producers. A producer with an open transaction is never evicted, and never expires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProducerState {
    producers: BTreeMap<ProducerId, ProducerEntry>,
    /// Milliseconds after its last write at which a producer expires. `producer.id.expiration.ms`
    pub(crate) expiration_ms: i64,
    /// The unreadable part of the log, if any. Not stored in snapshots, because recovery detects it
    /// again.
    lost: Option<LostBatches>,
}

/// A range of unreadable batches whose producers are unknown, so the producer state may be
/// incomplete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LostBatches {
    /// All unreadable batches are below this offset.
    below: Offset,
    /// The time of the recovery that found them, from which their producers count as idle.
    found_ms: i64,
}

/// The state of one producer. Its batches are consecutive, in one epoch, and ordered oldest first.
/// It has none if a marker began the epoch, or if a coordinator writes for it without sequences.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProducerEntry {
    pub(crate) epoch: ProducerEpoch,
    pub(crate) last_write_ms: i64,
    batches: [BatchMetadata; BATCHES_PER_PRODUCER],
    len: u8,
    pub(crate) last_marker: Option<MarkerMetadata>,
    /// Whether the producer has an open transaction.
    is_pinned: bool,
    /// What precedes `batches`. Not stored in snapshots.
    earlier: EarlierBatches,
}

/// The metadata of a producer's last marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MarkerMetadata {
    pub(crate) coordinator_epoch: LeaderEpoch,
    pub(crate) offset: Offset,
    pub(crate) timestamp: i64,
}

/// The metadata of one batch that is retained for duplicate detection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct BatchMetadata {
    pub(crate) base_sequence: i32,
    pub(crate) last_offset_delta: i32,
    pub(crate) base_offset: Offset,
    pub(crate) timestamp: i64,
}

/// An active producer, as DescribeProducers reports it (KIP-664).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ActiveProducer {
    /// The producer's id.
    pub producer_id: ProducerId,
    /// The producer's current epoch.
    pub producer_epoch: ProducerEpoch,
    /// The sequence number of the producer's last record in this epoch, or -1.
    pub last_sequence: i32,
    /// The max timestamp of the producer's last batch or marker, in milliseconds since 1970.
    pub last_timestamp: i64,
    /// The coordinator epoch of the producer's last marker, or [`LeaderEpoch::NONE`].
    pub coordinator_epoch: LeaderEpoch,
    /// The first offset of the producer's open transaction.
    pub transaction_start: Option<Offset>,
}

/// The result of the idempotence check for a valid batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendVerdict {
    /// The batch is new. Append it, then pass it to [`ProducerState::replay`].
    Append,
    /// The batch is already in the log. Respond with the original's offsets, but no earlier than
    /// for the original, which may not be durable yet.
    Duplicate {
        /// The base offset of the original batch.
        base_offset: Offset,
        /// The last offset of the original batch.
        last_offset: Offset,
        /// The max timestamp of the original batch, in milliseconds since 1970.
        timestamp: i64,
    },
}

impl Default for ProducerState {
    fn default() -> Self {
        ProducerState { producers: BTreeMap::new(), expiration_ms: EXPIRATION_MS, lost: None }
    }
}

impl ProducerState {
    /// Validates the producer epoch and sequence of a produced batch before it is assigned offsets.
    ///
    /// # Errors
    /// If the batch must be rejected. The state is unchanged.
    pub fn check(&self, batch: &BatchHeader, now_ms: i64) -> Result<AppendVerdict, ProducerError> {
        if batch.producer_id.0 < 0 {
            // not idempotent; ignore the sequence, which some clients set to 0
            return Ok(AppendVerdict::Append);
        }
        check_well_formed(batch)?;
        let known = self.get(batch.producer_id, now_ms);
        self.check_lost(known, batch, now_ms)?;
        match known {
            Some(producer) => producer.check(batch),
            // An expired or unknown producer may use any sequence: retention may have removed its
            // earlier batches.
            None => Ok(AppendVerdict::Append),
        }
    }

    /// Returns whether all of the producer's earlier batches are in the log: either this batch is a
    /// duplicate, or it directly follows the producer's last batch. A batch from before the last
    /// marker proves nothing, because the client may have reused its sequence.
    #[must_use]
    pub fn has_no_sequence_gap(&self, batch: &BatchHeader) -> bool {
        self.producers.get(&batch.producer_id).is_some_and(|producer| {
            let next = producer.next_sequence();
            let is_next = producer.epoch == batch.producer_epoch && batch.base_sequence == next;
            let proof =
                if is_next { producer.batches().last() } else { producer.original_of(batch) };
            proof.map_or(is_next, |stored| !producer.precedes_last_marker(stored))
        })
    }

    /// Records that some batches below `below` are unreadable. Until their producers would have
    /// expired, a batch is rejected if its original or one of its predecessors may be among them.
    /// There are two exceptions: a new producer epoch, and sequence 0 from an unknown producer,
    /// which is nearly always a new producer.
    pub fn mark_batches_lost(&mut self, below: Offset, now_ms: i64) {
        self.lost = Some(LostBatches { below, found_ms: now_ms });
    }

    pub(crate) fn lost_below(&self) -> Option<Offset> {
        self.lost.map(|lost| lost.below)
    }

    /// Returns whether unreadable batches may belong to unexpired producers. If so, the state must
    /// not be written to a snapshot.
    #[must_use]
    pub fn is_incomplete(&self, now_ms: i64) -> bool {
        self.lost.is_some_and(|lost| now_ms.saturating_sub(lost.found_ms) < self.expiration_ms)
    }

    /// Updates the state with a batch that has been assigned offsets. This also runs during
    /// recovery, so it does no validation.
    ///
    /// `marker` is the batch's control record, if it has one. `now_ms` is the time of the append,
    /// or of the recovery that reads the batch.
    pub fn replay(&mut self, batch: &BatchHeader, marker: Option<EndTxnMarker>, now_ms: i64) {
        // Only a mirror's source can store a negative epoch, which no snapshot could hold.
        let is_idempotent = batch.producer_id.0 >= 0 && batch.producer_epoch.0 >= 0;
        if !is_idempotent || (batch.is_control() && marker.is_none()) {
            return;
        }
        let producer = self.producers.entry(batch.producer_id);
        let producer = producer.or_insert_with(|| ProducerEntry::new(batch.producer_epoch, now_ms));
        producer.replay(batch, marker, now_ms);
    }

    /// Removes the expired producers, and returns how many.
    pub fn expire(&mut self, now_ms: i64) -> usize {
        self.remove_idle(self.expiration_ms, now_ms)
    }

    /// Removes the producers that have expired or are evictable, and returns how many.
    pub fn evict(&mut self, now_ms: i64) -> usize {
        self.remove_idle(self.expiration_ms.min(EVICTABLE_AFTER_MS), now_ms)
    }

    /// Evicts the batch's producer if compaction may have removed its latest batches before this
    /// replica copied the log, which happens once the leader has evicted it. `holes_below` is
    /// the end of the compacted range.
    pub(crate) fn evict_if_outdated(
        &mut self,
        batch: &BatchHeader,
        holes_below: Offset,
        now_ms: i64,
    ) {
        let is_outdated = self.producers.get(&batch.producer_id).is_some_and(|producer| {
            producer.is_idle_for(EVICTABLE_AFTER_MS, now_ms)
                && producer.batches().last().is_some_and(|last| last.last_offset() < holes_below)
                && (batch.producer_epoch, batch.base_sequence)
                    > (producer.epoch, producer.next_sequence())
        });
        if is_outdated {
            self.producers.remove(&batch.producer_id);
        }
    }

    /// Returns whether appending the batch would add a producer.
    #[must_use]
    pub fn is_new(&self, batch: &BatchHeader) -> bool {
        batch.producer_id.0 >= 0 && !self.producers.contains_key(&batch.producer_id)
    }

    /// Replaces the producers with those of `other`, and keeps the expiration setting.
    pub(crate) fn replace(&mut self, other: ProducerState) {
        *self = ProducerState { expiration_ms: self.expiration_ms, ..other };
    }

    /// Takes from `other` the producers of which it knows later batches or markers.
    pub(crate) fn merge(&mut self, other: ProducerState) {
        for (producer_id, theirs) in other.producers {
            let own = self.producers.get(&producer_id);
            if own.is_none_or(|own| own.last_offset() < theirs.last_offset()) {
                self.producers.insert(producer_id, theirs);
            }
        }
    }

    /// Removes the batches at or after the new log end offset. Returns the number of producers that
    /// lose all their batches. If it is not zero, their earlier batches are only in the log, and
    /// the state must be rebuilt from a snapshot and the batches after it. The same holds if a
    /// marker is truncated, which [`Transactions`] detects.
    #[must_use]
    pub fn truncate_from_end(&mut self, log_end_offset: Offset) -> usize {
        let before = self.producers.len();
        self.producers.retain(|_, producer| {
            let had_batches = producer.len > 0;
            producer.truncate_from_end(log_end_offset);
            producer.len > 0 || !had_batches
        });
        before - self.producers.len()
    }

    /// Returns the producers with only their batches and markers below this offset.
    pub(crate) fn below(&self, offset: Offset) -> ProducerState {
        let mut producers = self.producers.clone();
        producers.retain(|_, producer| {
            producer.truncate_from_end(offset);
            producer.last_marker.take_if(|marker| marker.offset >= offset);
            producer.last_offset().is_some()
        });
        ProducerState { producers, ..ProducerState::default() }
    }

    /// Returns the base offset of a producer's newest tracked batch.
    pub(crate) fn last_batch_offset(&self, producer_id: ProducerId) -> Option<Offset> {
        Some(self.producers.get(&producer_id)?.batches().last()?.base_offset)
    }

    /// Returns the offset of the newest marker of any producer.
    pub(crate) fn last_marker_offset(&self) -> Option<Offset> {
        self.producers.values().filter_map(|producer| Some(producer.last_marker?.offset)).max()
    }

    /// Forgets the batches and markers below this offset, and the producers that have no others.
    pub(crate) fn forget_below(&mut self, offset: Offset) {
        self.producers.retain(|_, producer| {
            let before = *producer;
            producer.truncate_from_end(Offset::ZERO);
            let kept = before.batches().iter().filter(|batch| batch.last_offset() >= offset);
            kept.for_each(|batch| producer.push(*batch));
            producer.last_marker.take_if(|marker| marker.offset < offset);
            producer.earlier = EarlierBatches::UNKNOWN;
            producer.last_offset().is_some() || producer.is_pinned
        });
    }

    /// The producers that have not expired, by id, without their open transactions.
    pub(crate) fn active(&self, now_ms: i64) -> impl Iterator<Item = ActiveProducer> {
        let active = self
            .producers
            .iter()
            .filter(move |(_, known)| !known.is_idle_for(self.expiration_ms, now_ms));
        active.map(|(producer_id, known)| ActiveProducer {
            producer_id: *producer_id,
            producer_epoch: known.epoch,
            last_sequence: known.batches().last().map_or(-1, BatchMetadata::last_sequence),
            last_timestamp: known.last_timestamp(),
            coordinator_epoch: known.coordinator_epoch(),
            transaction_start: None,
        })
    }

    /// Returns the last offsets of all tracked batches and markers. These must stay in the log, or
    /// a state rebuilt from the log would miss a producer, an epoch or a duplicate.
    pub fn last_offsets(&self) -> impl Iterator<Item = Offset> {
        self.producers.values().flat_map(|producer| {
            let batches = producer.batches().iter().map(BatchMetadata::last_offset);
            batches.chain(producer.last_marker.map(|marker| marker.offset))
        })
    }

    /// Returns the number of tracked producers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.producers.len()
    }

    /// Returns whether no producer is tracked.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.producers.is_empty()
    }

    pub(crate) fn producers(&self) -> impl Iterator<Item = (&ProducerId, &ProducerEntry)> {
        self.producers.iter()
    }

    /// Returns a producer, unless it is unknown or has expired.
    pub(crate) fn get(&self, producer_id: ProducerId, now_ms: i64) -> Option<&ProducerEntry> {
        self.producers
            .get(&producer_id)
            .filter(|producer| !producer.is_idle_for(self.expiration_ms, now_ms))
    }

    /// Adds a producer from a snapshot. Returns false if it already exists.
    pub(crate) fn restore(&mut self, producer_id: ProducerId, producer: ProducerEntry) -> bool {
        self.producers.insert(producer_id, producer).is_none()
    }

    /// Exempts exactly the producers of these open transactions from expiry and eviction.
    pub(crate) fn pin(&mut self, transactions: &Transactions) {
        for (producer_id, producer) in &mut self.producers {
            producer.is_pinned = transactions.open_of(*producer_id).is_some();
        }
    }

    fn remove_idle(&mut self, idle_ms: i64, now_ms: i64) -> usize {
        let before = self.producers.len();
        self.producers.retain(|_, producer| !producer.is_idle_for(idle_ms, now_ms));
        before - self.producers.len()
    }

    fn check_lost(
        &self,
        known: Option<&ProducerEntry>,
        batch: &BatchHeader,
        now_ms: i64,
    ) -> Result<(), ProducerError> {
        let Some(lost) = self.lost.filter(|_| self.is_incomplete(now_ms)) else { return Ok(()) };
        let BatchHeader { producer_id, producer_epoch: epoch, base_sequence, .. } = *batch;
        let is_certain = match known {
            None => base_sequence == 0,
            Some(producer) => {
                let last = producer.batches().last();
                last.map_or(base_sequence == 0, |last| last.last_offset() >= lost.below)
                    || producer.original_of(batch).is_some()
                    || epoch > producer.epoch
            }
        };
        if is_certain {
            Ok(())
        } else {
            Err(ProducerError::HistoryLost { producer_id, base_sequence })
        }
    }
}

impl ProducerEntry {
    fn new(epoch: ProducerEpoch, last_write_ms: i64) -> ProducerEntry {
        let batches = [BatchMetadata::default(); BATCHES_PER_PRODUCER];
        ProducerEntry {
            epoch,
            last_write_ms,
            batches,
            len: 0,
            last_marker: None,
            is_pinned: false,
            earlier: EarlierBatches::UNKNOWN,
        }
    }

    /// Builds a producer entry from snapshot fields. Returns `None` if they violate an invariant.
    pub(crate) fn from_parts(
        epoch: ProducerEpoch,
        last_write_ms: i64,
        stored: &[BatchMetadata],
    ) -> Option<ProducerEntry> {
        let follows = |a: &BatchMetadata, b: &BatchMetadata| {
            a.last_offset() < b.base_offset && next_sequence(a.last_sequence()) == b.base_sequence
        };
        let is_valid = stored.len() <= BATCHES_PER_PRODUCER
            && stored.iter().all(BatchMetadata::is_valid)
            && stored.is_sorted_by(follows);
        if epoch.0 < 0 || !is_valid {
            return None;
        }
        let mut producer = ProducerEntry::new(epoch, last_write_ms);
        stored.iter().for_each(|batch| producer.push(*batch));
        Some(producer)
    }

    pub(crate) fn batches(&self) -> &[BatchMetadata] {
        &self.batches[..usize::from(self.len)]
    }

    pub(crate) fn coordinator_epoch(&self) -> LeaderEpoch {
        self.last_marker.map_or(LeaderEpoch::NONE, |marker| marker.coordinator_epoch)
    }

    pub(crate) fn next_sequence(&self) -> i32 {
        self.batches().last().map_or(0, |last| next_sequence(last.last_sequence()))
    }

    fn last_offset(&self) -> Option<Offset> {
        let batch = self.batches().last().map(BatchMetadata::last_offset);
        batch.max(self.last_marker.map(|marker| marker.offset))
    }

    fn last_timestamp(&self) -> i64 {
        let batch = self.batches().last().map(|batch| (batch.base_offset, batch.timestamp));
        let marker = self.last_marker.map(|marker| (marker.offset, marker.timestamp));
        batch.max(marker).map_or(NO_TIMESTAMP, |(_, timestamp)| timestamp)
    }

    fn is_idle_for(&self, idle_ms: i64, now_ms: i64) -> bool {
        !self.is_pinned && now_ms.saturating_sub(self.last_write_ms) >= idle_ms
    }

    fn check(&self, batch: &BatchHeader) -> Result<AppendVerdict, ProducerError> {
        let BatchHeader { producer_id, producer_epoch: epoch, base_sequence, .. } = *batch;
        if self.reuses_sequence(batch) {
            return Err(ProducerError::ReusedSequence { producer_id, base_sequence });
        }
        if let Some(original) = self.original_of(batch) {
            return Ok(original.duplicate());
        }
        if epoch < self.epoch {
            return Err(ProducerError::InvalidEpoch { producer_id, epoch, current: self.epoch });
        }
        // Only a marker is known. The batches before it may have been deleted before this replica
        // copied the log, so any sequence may follow, as for an unknown producer.
        if epoch == self.epoch && self.batches().is_empty() {
            return Ok(AppendVerdict::Append);
        }
        let expected = if epoch > self.epoch { 0 } else { self.next_sequence() };
        if base_sequence != expected {
            return Err(ProducerError::OutOfOrderSequence { producer_id, base_sequence, expected });
        }
        Ok(AppendVerdict::Append)
    }

    /// Returns whether an ended transaction has used the batch's first sequence.
    fn reuses_sequence(&self, batch: &BatchHeader) -> bool {
        if !batch.is_transactional() || batch.producer_epoch != self.epoch {
            return false;
        }
        let last_ended = self.batches().iter().rfind(|stored| self.precedes_last_marker(stored));
        last_ended.is_some_and(|last| !is_later_sequence(batch.base_sequence, last.last_sequence()))
    }

    fn precedes_last_marker(&self, batch: &BatchMetadata) -> bool {
        self.last_marker.is_some_and(|marker| batch.base_offset < marker.offset)
    }

    fn original_of(&self, batch: &BatchHeader) -> Option<&BatchMetadata> {
        if batch.producer_epoch != self.epoch {
            return None;
        }
        self.batches().iter().find(|known| {
            known.base_sequence == batch.base_sequence
                && known.last_offset_delta == batch.last_offset_delta
        })
    }

    fn replay(&mut self, batch: &BatchHeader, marker: Option<EndTxnMarker>, now_ms: i64) {
        let is_in_order = |last: &BatchMetadata| batch.base_offset > last.last_offset();
        assert!(
            self.batches().last().is_none_or(is_in_order),
            "a producer's batch was replayed out of order, after {:?}",
            self.batches().last()
        );
        let continues = batch.producer_epoch == self.epoch
            && (marker.is_some() || batch.base_sequence == self.next_sequence());
        if !continues {
            // a newer epoch, or the old state had expired
            let ProducerEntry { last_marker, is_pinned, .. } = *self;
            let restarted = ProducerEntry::new(batch.producer_epoch, now_ms);
            *self = ProducerEntry { last_marker, is_pinned, ..restarted };
        }
        self.last_write_ms = self.last_write_ms.max(now_ms);
        if let Some(EndTxnMarker { coordinator_epoch, .. }) = marker {
            let (offset, timestamp) = (batch.base_offset, batch.max_timestamp);
            self.last_marker = Some(MarkerMetadata { coordinator_epoch, offset, timestamp });
            self.is_pinned = false;
            self.earlier = EarlierBatches::UNKNOWN; // the client may reuse their sequences
            return;
        }
        self.is_pinned |= batch.is_transactional();
        if batch.base_sequence >= 0 {
            self.push(BatchMetadata::of(batch));
        }
    }

    fn push(&mut self, batch: BatchMetadata) {
        if usize::from(self.len) == BATCHES_PER_PRODUCER {
            let oldest = self.batches[0];
            if !self.precedes_last_marker(&oldest) {
                self.earlier.add(oldest.base_sequence);
            }
            self.batches.rotate_left(1);
            self.len -= 1;
        }
        if self.len == 0 {
            self.earlier = EarlierBatches::UNKNOWN;
        }
        self.batches[usize::from(self.len)] = batch;
        self.len += 1;
    }

    fn truncate_from_end(&mut self, log_end_offset: Offset) {
        let cached = self.batches().iter().filter(|batch| batch.last_offset() < log_end_offset);
        let cached = cached.count();
        // Clears the unused slots, so that equal producers compare equal.
        self.batches[cached..].fill(BatchMetadata::default());
        self.len = cached as u8;
    }
}

impl BatchMetadata {
    fn of(batch: &BatchHeader) -> BatchMetadata {
        BatchMetadata {
            base_sequence: batch.base_sequence,
            last_offset_delta: batch.last_offset_delta,
            base_offset: batch.base_offset,
            timestamp: batch.max_timestamp,
        }
    }

    fn is_valid(&self) -> bool {
        let last_offset = self.base_offset.0.checked_add(i64::from(self.last_offset_delta));
        self.base_sequence >= 0
            && self.last_offset_delta >= 0
            && self.base_offset.0 >= 0
            && last_offset.is_some()
    }

    pub(crate) fn last_offset(&self) -> Offset {
        self.base_offset.plus(i64::from(self.last_offset_delta))
    }

    fn last_sequence(&self) -> i32 {
        let last = i64::from(self.base_sequence) + i64::from(self.last_offset_delta);
        (last & i64::from(i32::MAX)) as i32
    }

    fn duplicate(&self) -> AppendVerdict {
        let BatchMetadata { base_offset, timestamp, .. } = *self;
        AppendVerdict::Duplicate { base_offset, last_offset: self.last_offset(), timestamp }
    }
}

/// Returns whether `sequence` comes after `other`. Sequences wrap from `i32::MAX` to 0.
#[must_use]
pub fn is_later_sequence(sequence: i32, other: i32) -> bool {
    let distance = sequence.wrapping_sub(other) & i32::MAX;
    (1..=i32::MAX / 2).contains(&distance)
}

/// Returns the sequence after `last`, wrapping from `i32::MAX` to 0.
fn next_sequence(last: i32) -> i32 {
    last.checked_add(1).unwrap_or(0)
}

fn check_well_formed(batch: &BatchHeader) -> Result<(), ProducerError> {
    let BatchHeader { producer_id, producer_epoch: epoch, base_sequence, .. } = *batch;
    if epoch.0 < 0 || base_sequence < 0 {
        return Err(ProducerError::Malformed { producer_id, epoch, base_sequence });
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests;
