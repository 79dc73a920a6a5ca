//! What a replica reports to the check for missed records: its end, its elections and its size.

use tidelog_types::{Offset, replica_history::ReplicaHistory};

use super::{OffsetSnapshot, Partition};

impl Partition {
    /// Returns `None` unless this replica leads or follows.
    pub(crate) fn history(&self) -> Option<ReplicaHistory> {
        let state = self.shared.lock();
        let replica = &state.replica;
        replica.serving_epoch()?;
        let epochs = replica.leader_epochs().entries();
        let jumps =
            epochs.windows(2).filter(|it| it[1].leader_epoch.is_unclean_since(it[0].leader_epoch));
        let cuts = epochs.first().into_iter().chain(jumps.map(|it| &it[1]));
        Some(ReplicaHistory {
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
