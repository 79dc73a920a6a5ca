//! The rules of a partition that is or was mirrored from another cluster.
//!
//! Copied batches keep their producer ids, but get this cluster's leader epochs.

use std::time::Duration;

use tidelog_types::{
    BatchHeader, BrokerId, LeaderEpoch, Offset,
    mirror::{MirrorPhase, PartitionMirror},
    transaction_messages::EndTxnMarker,
};

use super::{Replica, Role};
use crate::{
    delayed_requests::{DelayedProduce, FetchWatcher},
    leader_epoch_cache::EpochEnd,
};

impl<P, F> Replica<P, F> {
    /// Applies the partition's state in the metadata.
    pub fn set_mirror(&mut self, mirror: PartitionMirror) {
        if self.mirror.as_deref() != Some(&mirror) {
            self.mirror = Some(Box::new(mirror));
            self.forget_deleted_transactions(self.durable_log_start);
            self.forget_source_producers();
        }
    }

    /// Returns the phase, if the partition is or was mirrored.
    #[must_use]
    pub fn mirror_phase(&self) -> Option<MirrorPhase> {
        self.mirror.as_ref().map(|mirror| mirror.phase)
    }

    /// Returns whether a task that began in this leader epoch and phase may still append. So no
    /// fetch that returns from the source after the promotion has begun reaches the log.
    #[must_use]
    pub fn accepts_mirror_append(&self, leader_epoch: LeaderEpoch, phase: MirrorPhase) -> bool {
        let Some(leader) = self.leader() else { return false };
        leader.check_leader_epoch(leader_epoch).is_ok() && self.mirror_phase() == Some(phase)
    }

    /// Returns whether the partition is mirrored and not promoted yet, so that clients can't write.
    #[must_use]
    pub fn is_mirrored(&self) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| mirror.cut_over().is_none())
    }

    /// Returns the end offset of a leader epoch for a consumer. All of the source's epochs end
    /// where the copy ends, so a consumer that has moved continues, or steps back to there. The
    /// epoch of copied offsets never ends, because sarama commits it with all later offsets.
    #[must_use]
    pub fn epoch_end_for_consumer(&self, requested: LeaderEpoch) -> EpochEnd {
        if self.mirror.as_ref().is_some_and(|mirror| mirror.is_source_epoch(requested)) {
            let end_offset = self.cut_over_offset().unwrap_or(self.log_end_offset);
            return EpochEnd { leader_epoch: requested, end_offset };
        }
        if self.mirror.as_ref().is_some_and(|mirror| mirror.copied_offset_epoch() == requested) {
            return EpochEnd { leader_epoch: requested, end_offset: self.log_end_offset };
        }
        self.leader_epochs.end_offset_for(requested, self.log_end_offset)
    }

    /// Forgets the open transactions of a copy whose records are all below its log start. Their
    /// markers may be among the offsets that the source has deleted, and would then never arrive.
    /// After the promotion, a restart may still load such a transaction from an old snapshot.
    pub(super) fn forget_deleted_transactions(&mut self, log_start_offset: Offset) {
        if self.mirror.is_none() {
            return;
        }
        let copied_end = self.cut_over_offset().unwrap_or(Offset(i64::MAX));
        let (start, producers) =
            (self.lowest_start(log_start_offset).min(copied_end), &self.producers);
        let last_batch =
            |id| producers.get(id, i64::MIN)?.batches().last().map(|it| it.last_offset());
        if self.transactions.forget_open(|id| last_batch(id).is_some_and(|last| last < start)) {
            self.producers.pin(&self.transactions);
        }
    }

    /// Returns whether a follower has all committed records of a mirrored log. The gaps above them
    /// are the source's, and the follower misses no tombstone that the leader has had.
    /// After the promotion, all gaps are committed.
    pub(super) fn follows_source_gaps(&self, follower: BrokerId, fetch_offset: Offset) -> bool {
        // Below the minimum ISR, the follower may be in the ELR, and be elected without its log.
        let may_be_elected = self
            .leader()
            .is_some_and(|it| it.isr().maximal_contains(follower) || it.is_under_min_isr());
        self.is_mirrored()
            && fetch_offset >= self.high_watermark
            && (may_be_elected || self.is_high_watermark_current())
    }

    /// Lets a follower's full copy of a mirrored log last until it is in sync. The gaps that the
    /// leader has appended since would otherwise make it start again.
    pub(super) fn extend_full_copy(&mut self, follower: BrokerId) {
        if let Role::Leader(leader) = &mut self.role
            && self.mirror.is_some()
            && !leader.isr().confirmed().contains(&follower)
        {
            leader.extend_full_copy(follower, self.log_end_offset.plus(1));
        }
    }

    /// Returns the offset of the first own record. An unclean election may have lowered it.
    pub(super) fn cut_over_offset(&self) -> Option<Offset> {
        let cut_over = self.mirror.as_ref()?.cut_over()?;
        Some(match self.leader_epochs.end_offset_for(cut_over.leader_epoch, self.log_end_offset) {
            EpochEnd::UNDEFINED => cut_over.offset,
            end => end.end_offset.min(cut_over.offset),
        })
    }
}

impl<P: DelayedProduce, F: FetchWatcher> Replica<P, F> {
    /// Like [`Replica::on_append`], for a batch of any kind that a mirror has appended. It may
    /// follow a gap, unless it is the first of its epoch.
    #[must_use]
    pub fn on_mirrored_append(
        &mut self,
        (batch, marker): (&BatchHeader, Option<EndTxnMarker>),
        bytes: u64,
        written_ms: i64,
        now: Duration,
    ) -> Vec<F> {
        let epoch_start = self.leader().map(|leader| leader.start_offset());
        assert!(
            batch.base_offset == self.log_end_offset
                || (batch.base_offset > self.log_end_offset
                    && epoch_start != Some(self.log_end_offset)),
            "the mirrored batch at offset {} doesn't continue the log at offset {}",
            batch.base_offset,
            self.log_end_offset
        );
        self.log_end_offset = batch.base_offset;
        self.track_leader_append(batch, marker, bytes, (written_ms, now))
    }
}
