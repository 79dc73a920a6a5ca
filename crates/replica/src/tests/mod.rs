//! Tests of replicas as leaders and followers: individual rules, and randomized cluster
//! simulations.

mod batch_order;
mod cluster;
mod copied_logs;
mod follower_log;
mod isr_membership;
mod leader_transactions;
mod records_to_save;
mod startup_log_comparison;
mod transactions;
mod waiting_requests;

use std::collections::BTreeMap;

use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, BrokerId, LeaderEpoch, Offset, PartitionEpoch, ProducerEpoch,
    ProducerId, transaction_messages::EndTxnMarker,
};

use crate::{Leadership, WatchAction, delayed_requests};

pub(crate) static NO_MARKERS: BTreeMap<Offset, EndTxnMarker> = BTreeMap::new();

/// In tests, a delayed produce is a number that identifies the write.
impl delayed_requests::DelayedProduce for u64 {
    fn is_abortable(&self) -> bool {
        true
    }
}

/// In tests, a fetch watcher ignores all notifications.
impl delayed_requests::FetchWatcher for () {
    fn is_read_committed(&self) -> bool {
        false
    }

    fn on_readable(&self, _: u64) -> WatchAction {
        WatchAction::KeepWaiting
    }

    fn on_change(&self) {}
}

/// Builds leader metadata from (leader epoch, partition epoch), the ISR and the replicas.
pub(crate) fn leader_metadata(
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

/// Builds a batch header without a producer id, at the given offset and leader epoch.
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
