//! Gives some transactional ids an epoch close to the highest, as after days of transactions.

use tidelog_broker::partition::Partition;
use tidelog_coordinator::{
    partition_for,
    transaction::{TransactionMetadata, TransactionRecord, request::TransactionState},
};
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{
    Acks, Offset, ProducerEpoch,
    transaction_messages::{ProducerIdAndEpoch, TransactionVersion},
};

use super::{CopierId, STATE_TOPIC};
use crate::{libc_overrides, logging, node::Running, scenario_config::TransactionPlan};

const FIRST_EPOCH: ProducerEpoch = ProducerEpoch(32_760);

/// Writes the first record of these ids into the empty partitions of `__transaction_state` that a
/// node has just begun to lead. Call it before the node's coordinator can load them.
pub fn seed(running: &Running, plan: &TransactionPlan) {
    let topics = running.broker.replicas().topics();
    let Ok(topic) = topics.named(STATE_TOPIC) else { return };
    for partition in topic.local_partitions() {
        if partition.is_leader() && partition.log().log_end_offset() == Offset::ZERO {
            let is_here = |copier: &CopierId| {
                let shard = partition_for(&copier.transactional_id(), plan.state_partitions);
                plan.starts_exhausted[copier.0] && shard == partition.id().partition
            };
            CopierId::all().filter(is_here).for_each(|copier| append(running, partition, copier));
        }
    }
}

fn append(running: &Running, partition: &Partition, copier: CopierId) {
    let now_ms = libc_overrides::date_ms(logging::now());
    let metadata = TransactionMetadata {
        producer: ProducerIdAndEpoch { id: copier.first_producer_id(), epoch: FIRST_EPOCH },
        last_producer: None,
        next_producer_id: None,
        timeout_ms: 1000,
        state: TransactionState::Empty,
        partitions: [].into(),
        unclean_elections: None,
        start_time_ms: -1,
        update_time_ms: now_ms,
        version: TransactionVersion::V1,
    };
    let transactional_id = copier.transactional_id().into();
    let (key, value) = TransactionRecord { transactional_id, value: Some(metadata) }.encode();
    let entry = BatchBuilder::new(now_ms).record(now_ms, Some(&key), value.as_deref()).entry();
    if let Ok(Some(mut reservation)) = running.wal.wal().try_reserve(entry.memory_bytes()) {
        // If the append fails, the id starts at epoch 0.
        let _ = partition.append(entry, Acks::Leader, None, &mut reservation);
    }
}
