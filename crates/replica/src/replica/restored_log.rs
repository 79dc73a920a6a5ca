//! Loads a partition's batches from a restore point, and keeps them apart from later ones.

use tidelog_types::{BatchHeader, LeaderEpoch, Offset, transaction_messages::EndTxnMarker};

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
        assert!(
            matches!(self.role, Role::Inactive | Role::Elected(_)),
            "a replica that serves restored a batch"
        );
        self.leader_epochs.truncate_from_end(self.log_end_offset);
        self.leader_epochs.assign(batch.leader_epoch, batch.base_offset);
        self.track_appended_batch(batch, marker, now_ms);
    }

    /// Applies the topic's state in the metadata, before the replica gets its role.
    pub fn set_recently_restored(&mut self, is_recently_restored: bool) {
        self.is_recently_restored = is_recently_restored;
    }

    /// Returns the offset after the batches that a mirror or a restore has copied.
    #[must_use]
    pub fn copied_end_offset(&self) -> Option<Offset> {
        self.cut_over_offset().max(self.restored_end_offset())
    }

    /// Returns the offset after the restored batches, if this replica serves a restored topic.
    fn restored_end_offset(&self) -> Option<Offset> {
        let first_own = self.leader_epoch().last_restore().max(self.epoch_after_last_jump())?;
        let own = self.leader_epochs.entries().iter().find(|it| it.leader_epoch >= first_own);
        Some(own.map_or(self.log_end_offset, |it| it.start_offset))
    }

    /// A controller of 0.2.0 marks a restore only by a jump of the epoch, as `lead-alone` does too.
    /// The markers that end the restored transactions have the epoch before the first own one.
    fn epoch_after_last_jump(&self) -> Option<LeaderEpoch> {
        let epochs = self.leader_epochs.entries().windows(2).filter(|_| self.is_recently_restored);
        let mut pairs = epochs.map(|pair| (pair[0].leader_epoch, pair[1].leader_epoch));
        let jump = pairs.rfind(|(before, after)| after.0 - before.0 >= LeaderEpoch::JUMP - 1);
        jump.map(|(_, after)| after)
    }

    /// Batches that a mirror or a restore has copied can have the ids and sequences of this
    /// partition's own producers. So a leader never compares a new batch with a copied one.
    pub(super) fn forget_source_producers(&mut self) {
        if let Some(offset) = self.copied_end_offset().filter(|_| self.leader().is_some()) {
            self.producers.forget_below(offset);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tidelog_types::{Acks, BrokerId, ProducerEpoch, ProducerId};

    use super::*;
    use crate::{
        AppendVerdict,
        tests::{batch, leader_metadata},
    };

    #[test]
    fn a_leader_compares_new_batches_only_with_those_since_the_last_restore() {
        const STEP: i32 = LeaderEpoch::RESTORE_STEP;
        for (written_in, led_in, is_recent, restored_end, is_duplicate) in [
            (3, 4, false, None, true),
            (3, 1_000_003, false, None, true), // after lead-alone
            (3, 1_000_003, true, Some(1), false), // restored by 0.2.0
            (1_000_003, 1_000_004, true, None, true),
            (STEP + 1, STEP + 1_000_001, true, Some(1), false),
            (3, STEP, true, Some(1), false),
            (3, STEP + 10_002, false, Some(1), false),
            (STEP, STEP + 1, true, Some(0), true),
            (STEP + 1, 2 * STEP, false, Some(1), false),
        ] {
            let sent = BatchHeader {
                producer_id: ProducerId(7),
                producer_epoch: ProducerEpoch(0),
                base_sequence: 0,
                ..batch(Offset::ZERO, 1, LeaderEpoch(written_in))
            };
            let mut replica: Replica<u64, ()> = Replica::default();
            replica.on_restored(&sent, None, 0);
            replica.set_recently_restored(is_recent);
            let leadership = leader_metadata((led_in, 0), &[1], &[1], 1);
            let _ = replica.lead(BrokerId(1), &leadership, Duration::ZERO);
            let (_, verdict) = replica.check_append(&sent, Acks::All, 0).unwrap();
            let found = (replica.restored_end_offset(), verdict != AppendVerdict::Append);
            assert_eq!(found, (restored_end.map(Offset), is_duplicate), "{written_in} {led_in}");
        }
    }
}
