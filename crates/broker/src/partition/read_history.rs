//! Keeps a partition's history of fetches and log starts, for the coordinators of its groups.

use std::ops::Range;

use tidelog_base::lock;
use tidelog_types::{
    Offset,
    read_history::{LogStart, ReplicaHistory},
};

use super::{OffsetSnapshot, Partition, PartitionInner};

impl Partition {
    /// Notes that a consumer receives these offsets.
    pub(crate) fn note_delivered(&self, offsets: Range<Offset>) {
        lock(&self.shared.reads).get_or_insert_default().on_delivered(offsets);
    }

    /// Notes that a consumer has requested these offsets, which end at the log start.
    pub(crate) fn note_refused(&self, offsets: Range<Offset>) {
        lock(&self.shared.reads).get_or_insert_default().on_refused(offsets);
    }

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
            reads: lock(&self.shared.reads).as_deref().cloned().unwrap_or_default(),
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
        let mut reads = lock(&self.reads);
        // A history without a start means offset 0.
        if offset > Offset::ZERO || reads.is_some() {
            reads.get_or_insert_default().on_log_start(LogStart { offset, since_us });
        }
    }
}
