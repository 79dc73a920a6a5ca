//! A partition's leader side: serves followers, tracks their progress and proposes ISR changes.

use std::{ops::Range, sync::atomic::Ordering, time::Duration};

use tidelog_replica::Leader;
use tidelog_types::{
    BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset,
    replication_messages::{DurableOffsets, FetchOutcome, FetchPosition, IsrRequest, IsrResponse},
};
use tidelog_wal::{ReadError, ReadOutcome};

use super::{Partition, wake_all};

/// The replication status of a partition that this broker leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicationStatus {
    /// The size of the ISR, including the leader.
    pub in_sync: usize,
    /// Whether the ISR is too small for writes with `acks=all`.
    pub is_under_min_isr: bool,
    /// Whether the ISR has exactly its minimum size.
    pub is_at_min_isr: bool,
    /// Each follower, with the number of records that it has not synced yet.
    pub lags: Vec<(BrokerId, i64)>,
}

/// The state of a partition that the leader's periodic ISR check needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IsrStatus {
    /// The longest lag among the followers that the high watermark waits for.
    pub lag: Duration,
    /// Whether the ISR is too small for writes with `acks=all`.
    pub is_under_min_isr: bool,
}

/// The priority with which a leader serves a follower's fetch of one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FetchPriority {
    /// Producers may wait for the follower, or there are no records to send.
    Immediate,
    /// The follower is catching up, and writes are rejected until a replica has caught up.
    UnderMinIsr,
    /// The follower is catching up, and no producer waits for it.
    CatchUp,
}

impl Partition {
    /// Returns the priority for a follower that fetches from `fetch_offset`.
    #[must_use]
    pub fn fetch_priority(&self, follower: BrokerId, fetch_offset: Offset) -> FetchPriority {
        let state = self.shared.lock();
        let has_records = fetch_offset < state.replica.log_end_offset();
        match state.replica.leader().filter(|leader| has_records && !leader.waits_for(follower)) {
            None => FetchPriority::Immediate,
            Some(leader) if leader.is_out_for_slow_disk(follower) => FetchPriority::Immediate,
            Some(leader) if leader.is_under_min_isr() => FetchPriority::UnderMinIsr,
            Some(_) => FetchPriority::CatchUp,
        }
    }

    /// Records the Raft id of a follower's data directory. A restored directory has a new one.
    pub fn on_follower_directory(&self, follower: BrokerId, raft_id: Option<u64>) {
        self.shared.lock().replica.on_follower_directory(follower, raft_id);
    }

    /// Validates a follower's fetch position against this log.
    ///
    /// # Errors
    /// Returns the outcome to send to the follower instead of records.
    pub fn check_position(
        &self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        position: &FetchPosition,
    ) -> Result<(), FetchOutcome> {
        let now = self.shared.clock.elapsed();
        let mut state = self.shared.lock();
        let log_start = self.log.log_start_offset();
        let checked =
            state.replica.check_position(follower, broker_epoch, position, log_start, now);
        state.schedule_isr_check();
        checked
    }

    /// Returns whether the first response to a follower must have no records.
    #[must_use]
    pub fn must_confirm_position(&self, follower: BrokerId, fetch_offset: Offset) -> bool {
        let state = self.shared.lock();
        state.replica.leader().is_some_and(|it| it.must_confirm_position(follower, fetch_offset))
    }

    /// Reads whole batches, from the one that contains `from` to the log end, whether synced or
    /// not.
    ///
    /// # Errors
    /// Returns the log's read error.
    pub fn read_for_follower(
        &self,
        from: Offset,
        bytes_max: usize,
    ) -> Result<ReadOutcome, ReadError> {
        self.log.read(from, Offset(i64::MAX), bytes_max, true)
    }

    /// Returns the leader epoch of the record before this offset, even if the last deletion has
    /// removed that record.
    #[must_use]
    pub fn epoch_before(&self, offset: Offset) -> Option<LeaderEpoch> {
        self.shared.lock().replica.epoch_before(offset)
    }

    /// Checks that the batches just read at `offsets` may go to this follower. Returns
    /// the offset below which every assigned replica has all records.
    ///
    /// # Errors
    /// The response for a follower that may have missed removed tombstones.
    pub fn check_tombstones(
        &self,
        follower: BrokerId,
        offsets: Range<Offset>,
    ) -> Result<Offset, FetchOutcome> {
        let removed_below = self.log.tombstones_removed_below();
        let mut state = self.shared.lock();
        state.replica.on_sent(follower, offsets.end);
        let (replica, now) = (&state.replica, self.shared.clock.elapsed());
        // A tiered topic is not compacted any more, and its new replicas don't copy the whole log.
        if state.tier.is_some()
            || !replica.has_missed_tombstones(follower, offsets.start, removed_below, now)
        {
            return Ok(replica.min_replica_offset());
        }
        Err(match (replica.leader(), self.log.damage()) {
            (None, _) => FetchOutcome::Rejected(ErrorCode::NotLeaderOrFollower),
            // The follower may have the last good copy of the damaged records.
            (Some(_), Some(_)) => FetchOutcome::Rejected(ErrorCode::KafkaStorageError),
            (Some(_), None) => FetchOutcome::DISCARD_LOG,
        })
    }

    /// Returns the high watermark, log start offset and log end offset for a follower in this
    /// leader epoch. With tiering, that start is the remote one: followers have their own local
    /// retention.
    ///
    /// # Errors
    /// Returns the error code for the follower if this broker doesn't lead in that epoch.
    pub fn offsets_for_follower(
        &self,
        leader_epoch: LeaderEpoch,
    ) -> Result<(Offset, Offset, Offset), ErrorCode> {
        let offsets = self.offsets(leader_epoch).map_err(|error| error.error_code())?;
        Ok((offsets.high_watermark, offsets.log_start_offset, offsets.log_end_offset))
    }

    /// Handles a follower's report of its durable offsets. Returns the high watermark.
    ///
    /// # Errors
    /// Returns the error code for the follower. `FETCH_SESSION_ID_NOT_FOUND` means that its fetch
    /// position was never validated in this leader epoch.
    pub fn on_durable_offsets(
        &self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        offsets: &DurableOffsets,
    ) -> Result<Offset, ErrorCode> {
        let now = self.shared.clock.elapsed();
        let mut state = self.shared.lock();
        let wakes = state.replica.on_durable_offsets(follower, broker_epoch, offsets, now);
        let high_watermark = state.replica.high_watermark();
        state.raise_start_to_followers(&self.log);
        state.schedule_isr_check();
        drop(state);
        wake_all(wakes.map_err(|error| error.error_code())?);
        Ok(high_watermark)
    }

    /// Returns the ISR change to propose to the controller, if any. `eligible` returns the broker
    /// epoch of a broker that may be in the ISR. Don't call this while an earlier proposal is in
    /// flight.
    pub fn propose_isr_change(
        &self,
        now: Duration,
        lag_max: Duration,
        eligible: &dyn Fn(BrokerId) -> Option<BrokerEpoch>,
    ) -> Option<IsrRequest> {
        let mut state = self.shared.lock();
        state.update_follower_progress(now);
        state.replica.on_damage(&self.damaged_ranges());
        let lag_max = state.replica.leader().map_or(lag_max, |leader| leader.lag_limit(lag_max));
        let (request, wakes) =
            state.replica.propose_isr_change(self.id(), (now, lag_max), eligible);
        let is_lagging = state.replica.isr_lag(now).is_some_and(|lag| lag > lag_max);
        let is_throttling = is_lagging && request.is_none();
        self.shared.is_throttling.store(is_throttling, Ordering::Relaxed);
        if is_throttling {
            state.record_throttling(now);
        }
        state.throttled_above = lag_max;
        state.schedule_isr_check(); // only the lag check repeats a proposal that was lost
        drop(state);
        wake_all(wakes);
        request
    }

    /// Returns whether the replica has been notified that all its records are synced.
    #[cfg(test)]
    pub(crate) fn has_synced_all(&self) -> bool {
        let state = self.shared.lock();
        state.replica.durable_end_offset() == state.replica.log_end_offset()
    }

    pub(super) fn damaged_ranges(&self) -> Vec<Range<Offset>> {
        self.log.damage().map(|damage| damage.ranges).unwrap_or_default()
    }

    /// Returns whether producers should wait, because a follower that stays in the ISR lags by more
    /// than `replica.lag.time.max.ms`.
    #[must_use]
    pub fn is_overloaded(&self) -> bool {
        self.shared.is_throttling.load(Ordering::Relaxed) && {
            let (now, state) = (self.shared.clock.elapsed(), self.shared.lock());
            state.replica.isr_lag(now).is_some_and(|lag| lag > state.throttled_above)
        }
    }

    /// Returns whether a follower is outside the ISR only because its disk is or was slow.
    #[must_use]
    pub fn is_out_for_slow_disk(&self, follower: BrokerId) -> bool {
        self.shared.lock().replica.leader().is_some_and(|it| it.is_out_for_slow_disk(follower))
    }

    /// Returns the state of the ISR, or `None` unless this broker is the leader.
    #[must_use]
    pub fn isr_status(&self, now: Duration) -> Option<IsrStatus> {
        let state = self.shared.lock();
        let is_under_min_isr = state.replica.leader()?.is_under_min_isr();
        Some(IsrStatus { lag: state.replica.isr_lag(now)?, is_under_min_isr })
    }

    /// Returns whether this broker is the leader and its ISR is too small for `acks=all`.
    #[must_use]
    pub fn is_under_min_isr(&self) -> bool {
        self.shared.lock().replica.leader().is_some_and(Leader::is_under_min_isr)
    }

    /// Returns whether a follower has caught up and could join the ISR now.
    #[must_use]
    pub fn can_expand_isr(&self) -> bool {
        self.shared.lock().replica.can_expand_isr()
    }

    /// Returns whether a follower has caught up, and the controller has not added it to the ISR.
    #[must_use]
    pub fn awaits_isr_expansion(&self) -> bool {
        let replica = &self.shared.lock().replica;
        replica.leader().is_some_and(|leader| leader.awaits_isr_expansion(replica.high_watermark()))
    }

    /// Handles the controller's response to an ISR change.
    pub fn on_isr_response(&self, response: &IsrResponse) {
        let now = self.shared.clock.elapsed();
        let wakes = self.shared.lock().replica.on_isr_response(response, now);
        wake_all(wakes);
    }

    /// Handles an ISR change whose outcome is unknown. It is proposed again until the controller
    /// responds or newer metadata arrives.
    pub fn on_isr_request_failed(&self) {
        self.shared.lock().replica.on_isr_response_lost();
    }

    /// Returns the replication status, or `None` unless this broker is the leader.
    #[must_use]
    pub fn replication_status(&self) -> Option<ReplicationStatus> {
        let state = self.shared.lock();
        let leader = state.replica.leader()?;
        let log_end_offset = state.replica.log_end_offset();
        let lag = |durable_end: Offset| (log_end_offset.0 - durable_end.0).max(0);
        Some(ReplicationStatus {
            in_sync: leader.isr().confirmed().len(),
            is_under_min_isr: leader.is_under_min_isr(),
            is_at_min_isr: leader.is_at_min_isr(),
            lags: leader.followers().map(|(id, durable_end)| (id, lag(durable_end))).collect(),
        })
    }

    /// Returns the maximal ISR: the replicas that must sync a record before it is acknowledged.
    /// Returns `None` if this broker isn't the leader or the ISR is too small.
    #[must_use]
    pub fn maximal_isr(&self) -> Option<Vec<BrokerId>> {
        let state = self.shared.lock();
        let leader = state.replica.leader().filter(|leader| !leader.is_under_min_isr())?;
        let isr = leader.isr();
        let members = isr.confirmed().iter().chain(isr.proposed().into_iter().flatten());
        Some(members.copied().collect())
    }
}
