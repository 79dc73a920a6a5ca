//! Loads a partition's batches from a restore point, before its leader leads.

use tidelog_types::{BatchHeader, LeaderEpoch, transaction_messages::EndTxnMarker};

use super::{Replica, Role, follower_role::has_valid_offsets};

impl<P, F> Replica<P, F> {
    /// Returns whether the batches continue this log: their offsets increase, with gaps allowed,
    /// and their leader epochs never decrease and stay below `leader_epoch`.
    #[must_use]
    pub fn can_restore(&self, batches: &[BatchHeader], leader_epoch: LeaderEpoch) -> bool {
        let (mut end, mut least) = (self.log_end_offset, self.last_batch_epoch());
        batches.iter().all(|batch| {
            let is_next = has_valid_offsets(batch)
                && batch.base_offset >= end
                && (least.max(LeaderEpoch(0))..leader_epoch).contains(&batch.leader_epoch);
            if is_next {
                (end, least) = (batch.next_offset(), batch.leader_epoch);
            }
            is_next
        })
    }

    /// Records a restored batch that was appended with its original offsets and leader epoch.
    pub fn on_restored(&mut self, batch: &BatchHeader, marker: Option<EndTxnMarker>, now_ms: i64) {
        assert!(matches!(self.role, Role::Inactive), "a replica that serves restored a batch");
        self.leader_epochs.truncate_from_end(self.log_end_offset);
        self.leader_epochs.assign(batch.leader_epoch, batch.base_offset);
        self.track_appended_batch(batch, marker, now_ms);
    }
}
