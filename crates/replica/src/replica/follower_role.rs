//! The follower side of `Replica`: appending fetched batches and truncating a diverging log.
//!
//! A follower also serves fetches from nearby consumers, up to its own high watermark (KIP-392).

use std::ops::Range;

use tidelog_types::{
    BatchHeader, LeaderEpoch, Offset, TopicIdPartition,
    replication_messages::{DurableOffsets, FetchOutcome, FetchPosition, FetchedPartition},
    transaction_messages::EndTxnMarker,
};

use super::{ReadableBytes, Replica, Role, notify_readable};
use crate::{
    delayed_requests::FetchWatcher,
    error::FollowerAppendError,
    follower_fetch_state::{FollowerStep, LocalLog},
    leader_epoch_cache::LeaderEpochCache,
    producer_state::ProducerState,
    transactions::Transactions,
};

/// A byte count above any fetch's `min_bytes`. A follower doesn't track how many bytes became
/// readable, so it wakes all waiting fetches.
const ENOUGH_BYTES: u64 = 1 << 32;

impl<P, F> Replica<P, F> {
    /// Returns the position to fetch from next, or `None` if this replica is not a follower.
    #[must_use]
    pub fn fetch_position(&self, id: TopicIdPartition) -> Option<FetchPosition> {
        let Role::Follower(follower) = &self.role else { return None };
        Some(FetchPosition {
            id,
            leader_epoch: follower.leader_epoch,
            fetch_offset: self.log_end_offset,
            last_fetched_epoch: self.last_batch_epoch(),
        })
    }

    /// Returns the durable offsets to report to the leader. Returns `None` until the log has
    /// matched the leader's, because the leader would otherwise count diverging records. The caller
    /// sets `is_damaged` from the log.
    #[must_use]
    pub fn durable_offsets(&self, id: TopicIdPartition) -> Option<DurableOffsets> {
        let Role::Follower(follower) = &self.role else { return None };
        follower.is_matched.then_some(DurableOffsets {
            id,
            leader_epoch: follower.leader_epoch,
            durable_end_offset: self.durable_end_offset,
            log_start_offset: self.durable_log_start,
            is_damaged: false,
        })
    }

    /// Returns the number of records by which this follower's log end trails the leader's last
    /// reported high watermark.
    #[must_use]
    pub fn lag(&self) -> i64 {
        let Role::Follower(follower) = &self.role else { return 0 };
        (follower.leader_high_watermark.0 - self.log_end_offset.0).max(0)
    }

    /// Decides how the follower handles a fetch response. Before a truncation, it also lowers the
    /// high watermark.
    pub fn plan(&mut self, fetched: &FetchedPartition, log_start_offset: Offset) -> FollowerStep {
        let step = self.checked_step(fetched, log_start_offset);
        if let FollowerStep::TruncateTo(to) | FollowerStep::TruncateFully(to) = step {
            self.prepare_truncation(to);
        }
        step
    }

    /// Returns the step for a response, or a conflict if it would truncate committed records.
    pub(super) fn checked_step(
        &self,
        fetched: &FetchedPartition,
        log_start_offset: Offset,
    ) -> FollowerStep {
        let step = self.step(fetched, log_start_offset);
        // A damaged log may have lost leader epochs, so its divergence doesn't prove a conflict.
        let is_protected = !self.accepts_loss() && self.damaged_below.is_none();
        let high_watermark = self.high_watermark;
        if let Some(from) = step.truncates_from(log_start_offset, self.log_end_offset)
            && from < high_watermark
            && is_protected
        {
            return FollowerStep::Conflict { from, high_watermark };
        }
        step
    }

    fn step(&self, fetched: &FetchedPartition, log_start_offset: Offset) -> FollowerStep {
        let own = LocalLog {
            log_start_offset,
            log_end_offset: self.log_end_offset,
            leader_epochs: &self.leader_epochs,
        };
        match &self.role {
            Role::Follower(follower) if follower.leader_epoch == fetched.leader_epoch => {
                match self.may_differ_below(log_start_offset, &fetched.outcome) {
                    true => FollowerStep::Restart(self.log_end_offset),
                    false => own.step(&fetched.outcome),
                }
            }
            Role::Inactive | Role::Elected(_) | Role::Leader(_) | Role::Follower(_) => {
                FollowerStep::Ignore
            }
        }
    }

    /// Returns whether this follower may truncate committed records, after an unclean election.
    #[must_use]
    pub fn accepts_loss(&self) -> bool {
        matches!(&self.role, Role::Follower(follower) if follower.accepts_loss)
    }

    /// Returns whether a truncation after an election with loss may remove what the compaction of
    /// these offsets has relied on: a later value of a key, or the commit of such a value.
    #[must_use]
    pub fn may_undo_compaction(&self, to: Offset, compacted: Range<Offset>) -> bool {
        let may_reopen = !compacted.is_empty() && self.transactions.extends_beyond(to);
        self.accepts_loss() && (to < compacted.end || may_reopen)
    }

    /// Prepares for a truncation by lowering the high watermark first, so that no checkpoint stores
    /// one above the new log end.
    pub fn prepare_truncation(&mut self, to: Offset) {
        let Role::Follower(follower) = &mut self.role else { return };
        follower.is_matched = false;
        follower.leader_high_watermark = follower.leader_high_watermark.min(to);
        self.high_watermark = self.high_watermark.min(to);
    }

    /// Validates that fetched batches can be appended: their offsets increase, with gaps allowed,
    /// and their leader epochs never decrease.
    ///
    /// # Errors
    /// If the batches don't belong to this log's fetch position, or the leader sent invalid
    /// batches.
    pub fn plan_follower_append(
        &self,
        batches: &[BatchHeader],
        log_start_offset: Offset,
        leader_log_start: Offset,
    ) -> Result<FollowerAppendPlan, FollowerAppendError> {
        let log_end_offset = self.log_end_offset;
        let invalid_offsets = |batch: &BatchHeader, end| {
            let BatchHeader { base_offset, last_offset_delta, .. } = *batch;
            FollowerAppendError::InvalidOffsets { base_offset, last_offset_delta, end }
        };
        if let Some(batch) = batches.iter().find(|batch| !has_valid_offsets(batch)) {
            return Err(invalid_offsets(batch, log_end_offset));
        }
        let skip = batches.iter().take_while(|batch| batch.next_offset() <= log_end_offset).count();
        let first = batches.get(skip).map_or(log_end_offset, |batch| batch.base_offset);
        let is_empty = log_end_offset <= leader_log_start.max(log_start_offset);
        let restart_at = (is_empty && first < log_end_offset).then_some(first);
        let (mut end, mut least) = match restart_at {
            Some(at) => (at, LeaderEpoch::NONE),
            None => (log_end_offset, self.last_batch_epoch()),
        };
        let most = self.leader_epoch();
        for batch in &batches[skip..] {
            let BatchHeader { base_offset, leader_epoch: found, .. } = *batch;
            if base_offset < end {
                return Err(invalid_offsets(batch, end));
            }
            if found < least.max(LeaderEpoch(0)) || found > most {
                return Err(FollowerAppendError::LeaderEpoch { base_offset, found, least, most });
            }
            (end, least) = (batch.next_offset(), found);
        }
        Ok(FollowerAppendPlan { skip, restart_at })
    }

    /// Returns whether the log ends at the leader's start, with records that the leader may never
    /// have had. The leader has deleted its leader epochs there, so it accepts any records. They
    /// would expire at once, but their producers' sequences and open transactions would stay.
    fn may_differ_below(&self, log_start_offset: Offset, outcome: &FetchOutcome) -> bool {
        let FetchOutcome::Records { log_start_offset: leader_start, last_deleted_epoch, .. } =
            *outcome
        else {
            return false;
        };
        let confirmed_end = match self.accepts_loss() {
            true => log_start_offset,
            false => self.high_watermark.max(log_start_offset),
        };
        !self.is_matched_follower()
            && confirmed_end < self.log_end_offset
            && self.log_end_offset <= self.lowest_start(leader_start)
            && last_deleted_epoch != Some(self.last_batch_epoch())
    }

    /// Records a replicated batch that was appended with the leader's offsets. There may be an
    /// offset gap before it. `marker` is the batch's control record, if it has one.
    pub fn on_follower_append(
        &mut self,
        batch: &BatchHeader,
        marker: Option<EndTxnMarker>,
        now_ms: i64,
    ) {
        assert!(
            matches!(self.role, Role::Follower(_)),
            "a replica that is not a follower appended fetched records"
        );
        assert!(
            batch.base_offset >= self.log_end_offset,
            "a fetched batch starts at offset {}, below log end offset {}",
            batch.base_offset,
            self.log_end_offset
        );
        // Drop a trailing epoch without records (never written to, or fully deleted). The next
        // batch may have an older epoch.
        self.leader_epochs.truncate_from_end(self.log_end_offset);
        // An epoch never starts in a gap, because compaction keeps the first batch of each epoch.
        self.leader_epochs.assign(batch.leader_epoch, batch.base_offset);
        self.track_appended_batch(batch, marker, now_ms);
    }

    /// Records that a fetch response was applied, which confirms that the log is a prefix of the
    /// leader's. Returns true if the log has just become matched, so the caller must report the
    /// durable offsets.
    pub fn on_fetch_applied(&mut self, leader_high_watermark: Offset) -> bool {
        let Role::Follower(follower) = &mut self.role else { return false };
        follower.leader_high_watermark = leader_high_watermark;
        let is_newly_matched = !std::mem::replace(&mut follower.is_matched, true);
        follower.accepts_loss = false;
        self.startup_check = None;
        self.update_follower_high_watermark();
        is_newly_matched
    }

    /// Updates the state after a truncation to `log_end_offset`. Returns whether it must be rebuilt
    /// from the log, because a producer lost all of its tracked batches, or a transactional batch
    /// or marker was truncated.
    #[must_use]
    pub fn on_truncated(&mut self, log_end_offset: Offset, durable_end_offset: Offset) -> bool {
        if !self.is_suspect() {
            self.damaged_below = self.damaged_below.map(|below| below.min(log_end_offset));
        }
        self.set_end_offsets(log_end_offset, durable_end_offset);
        self.leader_epochs.truncate_from_end(log_end_offset);
        self.needs_state_rebuild |= self.producers.truncate_from_end(log_end_offset) > 0;
        if self.transactions.extends_beyond(log_end_offset) {
            self.invalidate_transactions();
        }
        self.needs_state_rebuild
    }

    /// Clears producer state, transactions and leader epochs after the log was fully truncated and
    /// restarted at `start`.
    pub fn on_reset(&mut self, start: Offset, durable_end_offset: Offset) {
        self.set_end_offsets(start, durable_end_offset);
        self.durable_log_start = start;
        self.leader_epochs = LeaderEpochCache::default();
        self.last_deleted = None;
        self.producers.replace(ProducerState::default());
        self.transactions = Transactions::default();
        self.needs_state_rebuild = false;
        self.lacks_state_at = (start > Offset::ZERO).then_some(start);
        self.damaged_below = None;
    }

    /// Replaces producer state, transactions and leader epochs with those rebuilt by reading the
    /// log up to its current end. Producers whose batches are all below the log start offset stay,
    /// because a truncation may have dropped the only snapshot that had them.
    pub fn adopt_rebuilt_state(&mut self, mut rebuilt: Replica<P, F>) {
        assert_eq!(
            rebuilt.log_end_offset, self.log_end_offset,
            "the log end offset changed while the producer state was rebuilt"
        );
        rebuilt.producers.merge(self.producers.below(rebuilt.durable_log_start));
        self.producers.replace(rebuilt.producers);
        self.transactions = rebuilt.transactions;
        self.leader_epochs = rebuilt.leader_epochs;
        self.needs_state_rebuild = rebuilt.needs_state_rebuild;
        self.damaged_below = rebuilt.damaged_below;
    }

    /// Records the leader's log start offset. See [`Replica::log_start_to_follow`] for how far this
    /// follower may advance its own.
    pub fn on_leader_log_start(&mut self, log_start_offset: Offset) {
        if let Role::Follower(follower) = &mut self.role {
            follower.leader_log_start = log_start_offset;
        }
    }

    /// Returns the offset below which a follower may delete records: the leader's log start offset,
    /// capped at the local durable end offset.
    #[must_use]
    pub fn log_start_to_follow(&self) -> Offset {
        let Role::Follower(follower) = &self.role else { return Offset::ZERO };
        follower.leader_log_start.min(self.durable_end_offset)
    }

    fn set_end_offsets(&mut self, log_end_offset: Offset, durable_end_offset: Offset) {
        assert!(
            durable_end_offset <= log_end_offset,
            "durable offset {durable_end_offset} exceeds log end offset {log_end_offset}"
        );
        self.log_end_offset = log_end_offset;
        self.replayed_end_offset = log_end_offset;
        self.durable_end_offset = durable_end_offset;
        self.high_watermark = self.high_watermark.min(durable_end_offset);
    }

    /// Sets a follower's high watermark to the leader's, capped at the local durable end offset. It
    /// can decrease if a new leader reports a lower one than the previous leader.
    pub(super) fn update_follower_high_watermark(&mut self) {
        if let Role::Follower(follower) = &self.role {
            self.high_watermark = follower.leader_high_watermark.min(self.durable_end_offset);
            self.transactions.on_high_watermark(self.high_watermark);
        }
    }

    /// Returns the leader epoch of the last batch, or [`LeaderEpoch::NONE`] if the log is empty.
    pub(super) fn last_batch_epoch(&self) -> LeaderEpoch {
        let last = Offset(self.log_end_offset.0 - 1);
        self.leader_epochs.epoch_of(last).unwrap_or(LeaderEpoch::NONE)
    }

    /// Returns the leader epoch in which consumers may fetch from this replica, or `None` if it is
    /// neither leader nor follower.
    #[must_use]
    pub fn serving_epoch(&self) -> Option<LeaderEpoch> {
        (!matches!(self.role, Role::Inactive | Role::Elected(_))).then(|| self.leader_epoch())
    }
}

impl<P, F: FetchWatcher> Replica<P, F> {
    /// Returns the consumer fetches to wake if this follower's high watermark has changed since the
    /// last call.
    #[must_use]
    pub fn wake_consumer_fetches(&mut self) -> Vec<F> {
        let Role::Follower(follower) = &mut self.role else { return Vec::new() };
        let notified: Offset =
            std::mem::replace(&mut follower.notified_high_watermark, self.high_watermark);
        if notified == self.high_watermark {
            return Vec::new();
        }
        notify_readable(&mut self.purgatory.fetches, ReadableBytes::both(ENOUGH_BYTES))
    }
}

/// The plan for appending fetched batches to a follower's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FollowerAppendPlan {
    /// The number of leading batches to skip, because the log already has them.
    pub skip: usize,
    /// The offset at which to restart the log first, if any. After DeleteRecords the log start
    /// offset may be inside a batch, and an empty log must then begin with that whole batch.
    pub restart_at: Option<Offset>,
}

/// Returns whether a batch's offsets are non-negative and don't overflow.
pub(super) fn has_valid_offsets(batch: &BatchHeader) -> bool {
    let BatchHeader { base_offset, last_offset_delta, .. } = *batch;
    let next_offset = base_offset.0.checked_add(i64::from(last_offset_delta) + 1);
    base_offset.0 >= 0 && last_offset_delta >= 0 && next_offset.is_some()
}

/// Returns whether [`Replica::plan`] may require a truncation of a log with these offsets for this
/// outcome. Truncating reads from disk.
#[must_use]
pub fn may_truncate(outcome: &FetchOutcome, log: Range<Offset>) -> bool {
    match *outcome {
        FetchOutcome::Diverging { .. } | FetchOutcome::OutOfRange { .. } => true,
        FetchOutcome::Records { log_start_offset, .. } => {
            !log.is_empty() && log.end <= log_start_offset
        }
        FetchOutcome::Rejected(_) => false,
    }
}
