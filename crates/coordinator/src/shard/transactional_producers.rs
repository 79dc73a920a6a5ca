//! The producers that commit offsets to a group shard in transactions: their epochs, and the
//! offsets that each one's marker will decide.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidelog_types::producer_fence::ProducerFence;
use tidelog_types::transaction_messages::{
    CoordinatorPosition, OpenTransaction, ProducerIdAndEpoch,
};
use tidelog_types::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};

use crate::memory_estimate::{OFFSET_KEY_BYTES, OPEN_TRANSACTION_BYTES};

/// The number of producers without an open transaction that a shard remembers. A forgotten producer
/// is still fenced, because its next write must be verified.
pub(crate) const IDLE_PRODUCERS_MAX: usize = 1_000;

/// The key of an offset record: group id, topic and partition.
pub(super) type OffsetKey = (Arc<str>, Arc<str>, i32);

/// All producers with an open transaction, and those with the most recent markers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TransactionalProducers {
    producers: BTreeMap<ProducerId, Producer>,
    /// The producers without an open transaction, by the offset of their last marker.
    idle: BTreeSet<(Offset, ProducerId)>,
    /// The offset of the newest marker whose producer was forgotten.
    forgotten_marker: Option<Offset>,
    /// A transaction that starts below this offset was open at an unclean election.
    pub(super) unclean_election_offset: Offset,
    /// The estimated memory of the open transactions. Idle producers have their own bound.
    memory_bytes: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Producer {
    epoch: ProducerEpoch,
    coordinator_epoch: LeaderEpoch,
    verified_at: Option<CoordinatorPosition>,
    last_marker: Option<Offset>,
    open: Option<Transaction>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Transaction {
    first_offset: Offset,
    /// The keys of the transaction's records. A tombstone may have deleted the pending offset.
    keys: BTreeSet<OffsetKey>,
}

impl TransactionalProducers {
    /// Returns the state that a producer's writes and markers are checked against.
    pub(super) fn fence(&self, id: ProducerId) -> ProducerFence {
        self.producers.get(&id).map_or(ProducerFence::NONE, |producer| ProducerFence {
            epoch: producer.epoch,
            coordinator_epoch: producer.coordinator_epoch,
            is_open: producer.open.is_some(),
            verified_at: producer.verified_at,
        })
    }

    pub(super) fn open_transaction(&self, id: ProducerId) -> Option<OpenTransaction> {
        let producer = self.producers.get(&id)?;
        let first_offset = producer.open.as_ref()?.first_offset;
        let producer = ProducerIdAndEpoch { id, epoch: producer.epoch };
        Some(OpenTransaction { producer, first_offset })
    }

    /// Returns whether the producer's transaction in this epoch was open at an unclean election.
    pub(super) fn is_interrupted(&self, producer: ProducerIdAndEpoch) -> bool {
        let open = self.open_transaction(producer.id).filter(|open| open.producer == producer);
        open.is_some_and(|open| open.first_offset < self.unclean_election_offset)
    }

    /// Returns whether the producer's last marker is at or after `offset`.
    pub(super) fn has_marker_since(&self, id: ProducerId, offset: Offset) -> bool {
        self.producers.get(&id).is_some_and(|producer| producer.last_marker >= Some(offset))
    }

    /// Returns whether a marker at or after `offset` was forgotten.
    pub(super) fn has_forgotten_since(&self, offset: Offset) -> bool {
        self.forgotten_marker >= Some(offset)
    }

    /// Iterates over the producers that this leader has verified, each with its last position.
    pub(super) fn verifications(&self) -> impl Iterator<Item = (ProducerId, CoordinatorPosition)> {
        self.producers.iter().filter_map(|(id, producer)| Some((*id, producer.verified_at?)))
    }

    /// Iterates over the keys of a producer's open transaction.
    pub(super) fn open_keys(&self, id: ProducerId) -> impl Iterator<Item = &OffsetKey> {
        self.producers.get(&id).into_iter().flat_map(|it| &it.open).flat_map(|open| &open.keys)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Applies a transactional record, which opens the producer's transaction if necessary.
    pub(super) fn replay_record(&mut self, writer: ProducerIdAndEpoch, key: OffsetKey, at: Offset) {
        self.activate(writer);
        let producer = self
            .producers
            .get_mut(&writer.id)
            .expect("the group coordinator must know the transactional producer");
        let open = producer.open.get_or_insert_with(|| {
            self.memory_bytes += OPEN_TRANSACTION_BYTES;
            Transaction { first_offset: at, keys: BTreeSet::new() }
        });
        let bytes = key_bytes(&key.0, &key.1);
        if open.keys.insert(key) {
            self.memory_bytes += bytes;
        }
    }

    /// Notes the verification that opened a producer's transaction. After a reload the producer may
    /// be unknown, because its records were never appended.
    pub(super) fn replay_verification(&mut self, id: ProducerId, at: CoordinatorPosition) {
        if let Some(producer) = self.producers.get_mut(&id) {
            producer.verified_at = producer.verified_at.max(Some(at));
        }
    }

    /// Applies a marker. Returns the keys of the transaction that it ends.
    pub(super) fn replay_marker(
        &mut self,
        writer: ProducerIdAndEpoch,
        coordinator_epoch: LeaderEpoch,
        at: Offset,
    ) -> BTreeSet<OffsetKey> {
        self.activate(writer);
        let producer = self
            .producers
            .get_mut(&writer.id)
            .expect("the group coordinator must know the transactional producer");
        producer.coordinator_epoch = producer.coordinator_epoch.max(coordinator_epoch);
        producer.last_marker = Some(at);
        let ended = producer.open.take();
        self.idle.insert((at, writer.id));
        if self.idle.len() > IDLE_PRODUCERS_MAX {
            let (marker, oldest) =
                self.idle.pop_first().expect("there is no idle producer to evict");
            let forgotten = self
                .producers
                .remove(&oldest)
                .expect("an idle producer must be in the group coordinator's producer map");
            assert_eq!(forgotten.open, None, "evicted a producer with an open transaction");
            self.forgotten_marker = Some(marker);
        }
        let Some(Transaction { keys, .. }) = ended else { return BTreeSet::new() };
        let bytes: usize = keys.iter().map(|(group_id, topic, _)| key_bytes(group_id, topic)).sum();
        self.memory_bytes -= OPEN_TRANSACTION_BYTES + bytes;
        keys
    }

    /// Adds a producer or raises its epoch, and removes it from the idle ones.
    fn activate(&mut self, ProducerIdAndEpoch { id, epoch }: ProducerIdAndEpoch) {
        let producer = self.producers.entry(id).or_insert(Producer {
            epoch,
            coordinator_epoch: LeaderEpoch::NONE,
            verified_at: None,
            last_marker: None,
            open: None,
        });
        producer.epoch = producer.epoch.max(epoch);
        if let Some(marker) = producer.last_marker {
            self.idle.remove(&(marker, id));
        }
    }
}

/// Returns the estimated memory of one key in an open transaction.
pub(super) fn key_bytes(group_id: &str, topic: &str) -> usize {
    OFFSET_KEY_BYTES + group_id.len() + topic.len()
}
