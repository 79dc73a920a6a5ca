//! Replicas as leaders and followers: rules one by one, then whole clusters of them.

mod cluster;
mod comparing;
mod following;
mod in_sync;

use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, BrokerId, LeaderEpoch, Offset, PartitionEpoch, ProducerEpoch,
    ProducerId,
};

use crate::{Heard, Leadership, waiting};

/// A produce that waits, by the value that it wrote.
impl waiting::Produce for u64 {
    fn gives_up(&self) -> bool {
        true
    }
}

/// A fetch that needs to know nothing.
impl waiting::Fetch for () {
    fn on_readable(&self, _: u64) -> Heard {
        Heard::TooLittle
    }

    fn on_change(&self) {}
}

/// What metadata says where every broker of `replicas` has a replica.
pub(crate) fn led(
    epochs: (i32, i32),
    isr: &[i32],
    replicas: &[i32],
    min_insync_replicas: usize,
) -> Leadership {
    let ids = |ids: &[i32]| ids.iter().copied().map(BrokerId).collect();
    Leadership {
        leader_epoch: LeaderEpoch(epochs.0),
        partition_epoch: PartitionEpoch(epochs.1),
        isr: ids(isr),
        replicas: ids(replicas),
        min_insync_replicas,
    }
}

/// A batch of nobody's in its place.
pub(crate) fn batch(base_offset: Offset, count: i32, leader_epoch: LeaderEpoch) -> BatchHeader {
    BatchHeader {
        base_offset,
        last_offset_delta: count - 1,
        leader_epoch,
        producer_id: ProducerId::NONE,
        producer_epoch: ProducerEpoch::NONE,
        base_sequence: -1,
        ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
    }
}
