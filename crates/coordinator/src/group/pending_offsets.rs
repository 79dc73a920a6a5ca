//! A group's transactional offsets, which wait for their transactions' markers.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidelog_types::{Offset, ProducerId};

use crate::memory_estimate::PENDING_OFFSET_BYTES;
use crate::record::OffsetCommitValue;

/// The pending offsets of one group.
///
/// Of two committed offsets for a partition, the later record wins, whatever the order of their
/// markers. Compaction keeps that record, so any other rule would give a different result after a
/// reload.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PendingOffsets {
    /// For each topic and partition, at most one offset per producer, in log order. Never empty.
    partitions: BTreeMap<(Arc<str>, i32), Vec<PendingOffset>>,
    memory_bytes: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PendingOffset {
    producer_id: ProducerId,
    value: OffsetCommitValue,
    /// Whether a later record for the partition is already committed.
    is_superseded: bool,
}

impl PendingOffsets {
    /// Adds a producer's offset, which replaces its earlier one.
    pub(crate) fn add(
        &mut self,
        producer_id: ProducerId,
        topic: &Arc<str>,
        partition: i32,
        value: &OffsetCommitValue,
    ) {
        self.abort(producer_id, topic, partition);
        let pending = PendingOffset { producer_id, value: value.clone(), is_superseded: false };
        self.partitions.entry((topic.clone(), partition)).or_default().push(pending);
        self.memory_bytes += pending_bytes(topic, value);
    }

    /// Removes a producer's offset. Returns it if it becomes the committed offset.
    pub(crate) fn commit(
        &mut self,
        producer_id: ProducerId,
        topic: &Arc<str>,
        partition: i32,
    ) -> Option<OffsetCommitValue> {
        let offsets = self.partitions.get_mut(&(topic.clone(), partition))?;
        let index = offsets.iter().position(|offset| offset.producer_id == producer_id)?;
        offsets[..index].iter_mut().for_each(|earlier| earlier.is_superseded = true);
        let committed = self.take(producer_id, topic, partition)?;
        (!committed.is_superseded).then_some(committed.value)
    }

    /// Returns the offset that [`PendingOffsets::commit`] would return.
    pub(crate) fn winning(
        &self,
        producer_id: ProducerId,
        topic: &Arc<str>,
        partition: i32,
    ) -> Option<&OffsetCommitValue> {
        let mut offsets = self.partitions.get(&(topic.clone(), partition))?.iter();
        offsets.find(|it| it.producer_id == producer_id && !it.is_superseded).map(|it| &it.value)
    }

    /// Returns the highest offset that an open transaction would commit in a partition.
    pub(crate) fn highest(&self, topic: &str, partition: i32) -> Option<Offset> {
        self.partitions.first_key_value()?; // most groups have none, and the key needs memory
        let offsets = self.partitions.get(&(topic.into(), partition))?.iter();
        offsets.filter(|it| !it.is_superseded).map(|it| it.value.offset).max()
    }

    /// Removes a producer's offset.
    pub(crate) fn abort(&mut self, producer_id: ProducerId, topic: &Arc<str>, partition: i32) {
        self.take(producer_id, topic, partition);
    }

    /// Notes a commit outside a transaction, which wins over all of the partition's offsets here.
    pub(crate) fn supersede(&mut self, topic: &Arc<str>, partition: i32) {
        let offsets = self.partitions.get_mut(&(topic.clone(), partition));
        offsets.into_iter().flatten().for_each(|offset| offset.is_superseded = true);
    }

    /// Removes all producers' offsets for a partition.
    pub(crate) fn delete(&mut self, topic: &Arc<str>, partition: i32) {
        for offset in self.partitions.remove(&(topic.clone(), partition)).into_iter().flatten() {
            self.memory_bytes -= pending_bytes(topic, &offset.value);
        }
    }

    pub(crate) fn contains(&self, topic: &str, partition: i32) -> bool {
        !self.is_empty() && self.partitions.contains_key(&(topic.into(), partition))
    }

    /// Returns the lowest offset that a partition can have after its open transactions.
    pub(crate) fn lowest(&self, topic: &Arc<str>, partition: i32, committed: Offset) -> Offset {
        let offsets = self.partitions.get(&(topic.clone(), partition)).into_iter().flatten();
        offsets.filter(|it| !it.is_superseded).map(|it| it.value.offset).fold(committed, Ord::min)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Iterates over the partitions, each with its newest offset.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Arc<str>, i32, &OffsetCommitValue)> {
        self.partitions.iter().map(|((topic, partition), offsets)| {
            let newest = offsets
                .last()
                .expect("a partition's list of pending offset commits must not be empty");
            (topic, *partition, &newest.value)
        })
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    fn take(
        &mut self,
        producer_id: ProducerId,
        topic: &Arc<str>,
        partition: i32,
    ) -> Option<PendingOffset> {
        let key = (topic.clone(), partition);
        let offsets = self.partitions.get_mut(&key)?;
        let index = offsets.iter().position(|offset| offset.producer_id == producer_id)?;
        let taken = offsets.remove(index);
        if offsets.is_empty() {
            self.partitions.remove(&key);
        }
        self.memory_bytes -= pending_bytes(topic, &taken.value);
        Some(taken)
    }
}

/// Returns the estimated memory of one pending offset.
pub(crate) fn pending_bytes(topic: &str, value: &OffsetCommitValue) -> usize {
    PENDING_OFFSET_BYTES + topic.len() + value.metadata.len()
}
