//! What a replica reports to the check for missed records: its log starts, markers and size.

use tidelog_base::lock;
use tidelog_types::{
    Offset,
    replica_history::{LogStart, ReplicaHistory},
};

use super::{OffsetSnapshot, Partition, PartitionInner};

impl Partition {
    /// Returns `None` unless this replica leads or follows.
    pub(crate) fn history(&self) -> Option<ReplicaHistory> {
        let state = self.shared.lock();
        let replica = &state.replica;
        replica.serving_epoch()?;
        self.shared.note_log_start(state.log_start_offset(&self.log));
        let epochs = replica.leader_epochs().entries();
        let jumps =
            epochs.windows(2).filter(|it| it[1].leader_epoch.is_unclean_since(it[0].leader_epoch));
        let cuts = epochs.first().into_iter().chain(jumps.map(|it| &it[1]));
        Some(ReplicaHistory {
            // Without this, 0.4.0 would page for each late commit of a group that isn't named.
            delivered: Vec::from_iter(
                state.hold.is_none().then_some(Offset::ZERO..replica.log_end_offset()),
            ),
            refused: Vec::new(),
            starts: lock(&self.shared.log_starts).clone(),
            without_records: replica.deleted_without_records(),
            now_us: self.shared.clock.elapsed().as_micros() as i64,
            markers: replica.marker_runs().clone(),
            leader_end: replica.leader().map(|_| replica.log_end_offset()),
            cuts: cuts.map(|it| (it.leader_epoch, it.start_offset)).collect(),
        })
    }

    /// Estimates the size of the records in both tiers.
    pub(crate) fn retained_bytes(&self, view: &OffsetSnapshot) -> u64 {
        let local_bytes = self.log.size_bytes();
        let remote = view.remote_end_offset.and_then(|_| self.shared.lock().remote_log()?.records);
        let Some(remote) = remote else { return local_bytes };
        let count_from = |from: Offset| (view.log_end_offset.0 - from.0).max(0) as f64;
        let only_local = count_from(remote.end) / count_from(view.local_start_offset).max(1.0);
        remote.bytes + (local_bytes as f64 * only_local) as u64
    }
}

impl PartitionInner {
    /// Call it under the lock of the replica state, so that the starts arrive in order.
    pub(super) fn note_log_start(&self, offset: Offset) {
        let since_us = self.clock.elapsed().as_micros() as i64;
        LogStart { offset, since_us }.add_to(&mut lock(&self.log_starts));
    }
}
