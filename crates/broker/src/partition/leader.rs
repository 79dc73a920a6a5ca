//! A partition that leads, as its followers and the controller see it.

use std::time::Duration;

use tidelog_types::{
    BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset,
    replication::{Held, IsrAnswer, IsrRequest, News, Position},
};
use tidelog_wal::{ReadError, ReadOutcome};

use super::{Partition, tell};

/// How well a partition that is led here is replicated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replication {
    /// How many replicas are in sync, this one included.
    pub in_sync: usize,
    /// Too few are in sync for `acks=all`.
    pub is_under_min_isr: bool,
    /// Each other replica, and how many records it has yet to put on its disk.
    pub lags: Vec<(BrokerId, i64)>,
}

/// What the leader's periodic ISR check needs to know of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IsrStatus {
    /// The longest lag among the followers that the high watermark waits for.
    pub lag: Duration,
    /// Too few replicas are in sync for `acks=all`.
    pub is_under_min_isr: bool,
}

/// How soon a leader serves a follower's fetch of one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FetchPriority {
    /// Producers wait for the follower, or there are no records to send.
    Immediate,
    /// The follower is catching up, and writes are refused until a replica has.
    UnderMinIsr,
    /// The follower is catching up, and no producer waits for it.
    CatchUp,
}

impl Partition {
    /// How soon to serve a follower that fetches from `fetch_offset`.
    #[must_use]
    pub fn fetch_priority(&self, follower: BrokerId, fetch_offset: Offset) -> FetchPriority {
        let state = self.shared.lock();
        let has_records = fetch_offset < state.replica.log_end_offset();
        match state.replica.leader().filter(|leader| has_records && !leader.waits_for(follower)) {
            None => FetchPriority::Immediate,
            Some(leader) if leader.is_under_min_isr() => FetchPriority::UnderMinIsr,
            Some(_) => FetchPriority::CatchUp,
        }
    }

    /// Compares a follower's log with this one, by where it reads on.
    ///
    /// # Errors
    /// What the follower is to be told instead of records.
    pub fn check_position(
        &self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        position: &Position,
    ) -> Result<(), News> {
        let now = self.shared.clock.elapsed();
        let mut state = self.shared.lock();
        let log_start = self.log.log_start_offset();
        state.replica.check_position(follower, broker_epoch, position, log_start, now)
    }

    /// Whole batches from the one that holds `from` up to the log's end, synced or not.
    ///
    /// # Errors
    /// As the log says.
    pub fn read_for_follower(
        &self,
        from: Offset,
        bytes_max: usize,
    ) -> Result<ReadOutcome, ReadError> {
        self.log.read(from, Offset(i64::MAX), bytes_max, true)
    }

    /// Checks that batches just read from `fetch_offset` may go to this follower. Returns
    /// the offset below which every assigned replica has all records.
    ///
    /// # Errors
    /// The response for a follower that may have missed removed tombstones.
    pub fn check_tombstones(
        &self,
        follower: BrokerId,
        fetch_offset: Offset,
    ) -> Result<Offset, News> {
        let removed_below = self.log.tombstones_removed_below();
        let state = self.shared.lock();
        let (replica, now) = (&state.replica, self.shared.clock.elapsed());
        if !replica.has_missed_tombstones(follower, fetch_offset, removed_below, now) {
            return Ok(replica.min_replica_offset());
        }
        Err(match (replica.leader(), self.log.damage()) {
            (None, _) => News::Refused(ErrorCode::NotLeaderOrFollower),
            // The follower may have the last good copy of the damaged records.
            (Some(_), Some(_)) => News::Refused(ErrorCode::KafkaStorageError),
            (Some(_), None) => News::DISCARD_LOG,
        })
    }

    /// High watermark, log start and log end, for a follower of this leader epoch.
    ///
    /// # Errors
    /// What the follower is to be told where this broker doesn't lead in that epoch.
    pub fn follower_view(
        &self,
        leader_epoch: LeaderEpoch,
    ) -> Result<(Offset, Offset, Offset), ErrorCode> {
        let view = self.view(leader_epoch).map_err(|error| error.error_code())?;
        Ok((view.high_watermark, view.log_start_offset, view.log_end_offset))
    }

    /// A follower says what it has on disk. Returns the high watermark.
    ///
    /// # Errors
    /// What the follower is to be told. FETCH_SESSION_ID_NOT_FOUND: its position was never checked
    /// in this leader epoch.
    pub fn on_held(
        &self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        held: &Held,
    ) -> Result<Offset, ErrorCode> {
        let now = self.shared.clock.elapsed();
        let mut state = self.shared.lock();
        let told = state.replica.on_held(follower, broker_epoch, held, now);
        let high_watermark = state.replica.high_watermark();
        drop(state);
        tell(told.map_err(|error| error.error_code())?);
        Ok(high_watermark)
    }

    /// What the controller is to be asked for now, if anything. `eligible` gives the registration
    /// of whoever may be in sync. Not to be called while an earlier wish is under way.
    pub fn isr_wish(
        &self,
        now: Duration,
        lag_max: Duration,
        eligible: &dyn Fn(BrokerId) -> Option<BrokerEpoch>,
    ) -> Option<IsrRequest> {
        let mut state = self.shared.lock();
        let (wish, wakes) = state.replica.isr_wish(self.id(), (now, lag_max), eligible);
        drop(state);
        tell(wakes);
        wish
    }

    /// The state of the ISR; `None` unless this broker leads.
    #[must_use]
    pub fn isr_status(&self, now: Duration) -> Option<IsrStatus> {
        let state = self.shared.lock();
        let is_under_min_isr = state.replica.leader()?.is_under_min_isr();
        Some(IsrStatus { lag: state.replica.isr_lag(now)?, is_under_min_isr })
    }

    /// Whether a follower could join the in-sync replicas, if the controller were asked at once.
    #[must_use]
    pub fn has_joiner(&self) -> bool {
        self.shared.lock().replica.has_joiner()
    }

    /// The controller's answer to the last wish.
    pub fn on_isr_answer(&self, answer: &IsrAnswer) {
        let now = self.shared.clock.elapsed();
        let wakes = self.shared.lock().replica.on_isr_answer(answer, now);
        tell(wakes);
    }

    /// Nobody knows what became of the last wish. It is wished for again, until it is answered or
    /// metadata says more.
    pub fn on_isr_unanswered(&self) {
        self.shared.lock().replica.on_isr_unanswered();
    }

    /// How well it is replicated; `None` where this broker does not lead.
    #[must_use]
    pub fn replication(&self) -> Option<Replication> {
        let state = self.shared.lock();
        let leader = state.replica.leader()?;
        let log_end_offset = state.replica.log_end_offset();
        let lag = |held: Offset| (log_end_offset.0 - held.0).max(0);
        Some(Replication {
            in_sync: leader.isr().confirmed().len(),
            is_under_min_isr: leader.is_under_min_isr(),
            lags: leader.followers().map(|(id, held)| (id, lag(held))).collect(),
        })
    }

    /// Everybody who must have a record on disk before it is acknowledged; `None` where nothing is
    /// acknowledged, for this broker doesn't lead or too few are in sync.
    #[must_use]
    pub fn waits_for(&self) -> Option<Vec<BrokerId>> {
        let state = self.shared.lock();
        let leader = state.replica.leader().filter(|leader| !leader.is_under_min_isr())?;
        let isr = leader.isr();
        let members = isr.confirmed().iter().chain(isr.proposed().into_iter().flatten());
        Some(members.copied().collect())
    }
}
