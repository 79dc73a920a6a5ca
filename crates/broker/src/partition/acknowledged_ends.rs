//! Carries what replicas have acknowledged with `acks=1` across a clean stop.
//!
//! A leader that stops without a successor may have to truncate those records after its restart.
//! Only it can know that they were acknowledged, and so record their loss.

use tidelog_types::{LeaderEpoch, Offset, TopicIdPartition};

use super::{Partition, replica_manager::ReplicaManager};

/// The last record that a replica has acknowledged with `acks=1`, while it is not committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AcknowledgedEnd {
    /// The partition.
    pub id: TopicIdPartition,
    /// The offset after the record.
    pub offset: Offset,
    /// The record's leader epoch, which tells it from a later record at the same offset.
    pub last_epoch: LeaderEpoch,
}

impl ReplicaManager {
    pub(crate) fn acknowledged_ends(&self) -> Vec<AcknowledgedEnd> {
        let mut ends = Vec::new();
        for topic in self.topics().iter() {
            for partition in topic.local_partitions() {
                let offset = partition.shared.lock().replica.uncommitted_acknowledged_end();
                if let Some(offset) = offset {
                    let last_epoch = partition.epoch_of(offset.plus(-1));
                    ends.push(AcknowledgedEnd { id: partition.id(), offset, last_epoch });
                }
            }
        }
        ends
    }
}

impl Partition {
    pub(super) fn restore_acknowledged_end(&self, end: &AcknowledgedEnd) {
        assert_eq!(end.id, self.id(), "the acknowledgement belongs to another partition");
        self.shared.lock().replica.restore_acknowledged_end(end.offset, end.last_epoch);
    }
}
