//! A partition's state for consumer reads, on the leader or on a follower.

use std::ops::RangeInclusive;

use tidelog_replica::{EpochError, StableRange, UnknownTransactions};
use tidelog_types::{BrokerId, LeaderEpoch, Offset};

use super::{LeaderError, OffsetSnapshot, Partition};

impl Partition {
    /// Returns whether this broker leads the partition.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.shared.lock().replica.leader().is_some()
    }

    /// Returns the undamaged followers, each with its range from log start to log end. Empty unless
    /// this broker is the leader.
    #[must_use]
    pub fn readable_followers(&self) -> Vec<(BrokerId, RangeInclusive<Offset>)> {
        let state = self.shared.lock();
        state.replica.leader().into_iter().flat_map(|leader| leader.readable_followers()).collect()
    }

    /// Returns whether records may be missing at the end of the log. A consumer that got this log's
    /// end offset would assume a truncation, and skip or repeat records.
    #[must_use]
    pub fn is_end_unknown(&self) -> bool {
        self.log.damage().is_some_and(|damage| damage.is_suspect)
    }

    /// Returns the highest offset that an earlier leader may have reported as its high watermark.
    #[must_use]
    pub fn inherited_end_offset(&self) -> Offset {
        self.shared.lock().replica.inherited_end_offset()
    }

    /// Like [`Partition::offsets`], but also on a follower. A follower returns its own high
    /// watermark, which is never reported as the latest offset.
    ///
    /// # Errors
    /// Fails if the epochs differ, or if this broker neither leads nor follows.
    pub fn local_offsets(&self, client_epoch: LeaderEpoch) -> Result<OffsetSnapshot, LeaderError> {
        let state = self.shared.lock();
        let leader_epoch = state.replica.serving_epoch().ok_or(LeaderError::NotLeader)?;
        EpochError::check(client_epoch, leader_epoch)?;
        Ok(self.offset_snapshot(&state))
    }

    /// Returns how far a `read_committed` fetch from `from` may read, and which transactions the
    /// consumer must skip. `upper` is the last stable offset that the response reports.
    ///
    /// Call this before reading the records: an abort is forgotten when its marker is deleted, and
    /// the read then fails.
    ///
    /// # Errors
    /// If the outcome of the record at `from` is unknown.
    pub fn stable_range(
        &self,
        from: Offset,
        upper: Offset,
    ) -> Result<StableRange, UnknownTransactions> {
        self.shared.lock().replica.stable_range(from, upper)
    }

    /// Checks that a last stable offset of this partition may be reported to a consumer.
    ///
    /// # Errors
    /// If a transaction may be open below it.
    pub fn check_stable(&self, view: &OffsetSnapshot) -> Result<(), UnknownTransactions> {
        let is_known = self.shared.lock().replica.transactions().is_known_from(view.log_end_offset);
        if is_known { Ok(()) } else { Err(UnknownTransactions) }
    }
}
