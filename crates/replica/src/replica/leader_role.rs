//! The leader side of `Replica`: appending produced batches, validating follower fetches and
//! maintaining the ISR.

use std::time::Duration;

use tidelog_types::{
    Acks, BatchHeader, BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset,
    replication_messages::{DurableOffsets, FetchOutcome, FetchPosition, IsrRequest, IsrResponse},
    transaction_messages::{
        EndTxnMarker, ProducerIdAndEpoch, TransactionResult, TransactionVersion,
    },
};

use super::{ReadableBytes, Replica, Role, notify_readable, push_or_merge};
use crate::{
    delayed_requests::{DelayedProduce, FetchWatcher, Wakes},
    error::{AppendRejection, FollowerError, ProducerError},
    follower_progress::{Uncommitted, UncommittedBatch},
    leader_epoch_cache::EpochEnd,
    leader_isr_tracking::Leader,
    producer_state::AppendVerdict,
};

impl<P, F> Replica<P, F> {
    /// Checks that this replica accepts writes with these `acks`. Returns the leader epoch to write
    /// in. A write with `acks=1` waits for the ISR before this check. If the ISR has shrunk since,
    /// the write waits again after its append.
    ///
    /// # Errors
    /// If it is not the leader, or its ISR is too small.
    pub fn check_writable(&self, acks: Acks) -> Result<LeaderEpoch, AppendRejection> {
        let leader = self.leader().ok_or(AppendRejection::NotLeader)?;
        if acks == Acks::All && leader.is_under_min_isr() {
            return Err(AppendRejection::NotEnoughReplicas);
        }
        Ok(leader.leader_epoch())
    }

    pub(super) fn uncommitted_records(&self, leader: &Leader) -> Uncommitted<'_> {
        Uncommitted {
            start_offset: self.high_watermark.max(leader.start_offset()),
            log_end_offset: self.log_end_offset,
            batches: &self.uncommitted,
        }
    }
}

impl<P: DelayedProduce, F: FetchWatcher> Replica<P, F> {
    /// Validates a produced batch. Returns the leader epoch to write it in, and whether it is a
    /// duplicate.
    ///
    /// # Errors
    /// If the batch must be rejected. The state is unchanged.
    pub fn check_append(
        &self,
        batch: &BatchHeader,
        acks: Acks,
        now_ms: i64,
    ) -> Result<(LeaderEpoch, AppendVerdict), AppendRejection> {
        let leader_epoch = self.check_writable(acks)?;
        let verdict = self.producers.check(batch, now_ms)?;
        match verdict {
            AppendVerdict::Append => self.check_transaction(batch, now_ms)?,
            AppendVerdict::Duplicate { timestamp, .. } => {
                if self.recent_aborts.is_false_duplicate(batch, timestamp) {
                    let BatchHeader { producer_id, base_sequence, .. } = *batch;
                    return Err(ProducerError::ReusedSequence { producer_id, base_sequence }.into());
                }
            }
        }
        Ok((leader_epoch, verdict))
    }

    /// Records a batch that was appended with its offsets assigned. Returns the follower fetches to
    /// wake. `now_ms` is the wall-clock time, and `now` is the monotonic time used to measure
    /// follower lag.
    #[must_use]
    pub fn on_append(
        &mut self,
        batch: &BatchHeader,
        bytes: u64,
        now_ms: i64,
        now: Duration,
    ) -> Vec<F> {
        assert!(
            !batch.is_control(),
            "the control batch at offset {} was appended as a data batch",
            batch.base_offset
        );
        self.requested_retries.on_append(batch.producer_id);
        self.track_leader_append(batch, None, bytes, (now_ms, now))
    }

    /// Like [`Replica::on_append`], for a marker that ends a transaction of this version.
    #[must_use]
    pub fn on_marker_append(
        &mut self,
        batch: &BatchHeader,
        (marker, version): (EndTxnMarker, TransactionVersion),
        bytes: u64,
        now_ms: i64,
        now: Duration,
    ) -> Vec<F> {
        let producer = ProducerIdAndEpoch { id: batch.producer_id, epoch: batch.producer_epoch };
        self.verifications.on_marker(producer, version);
        if (marker.result, version) == (TransactionResult::Abort, TransactionVersion::V1) {
            self.recent_aborts.on_marker(batch);
        }
        self.track_leader_append(batch, Some(marker), bytes, (now_ms, now))
    }

    pub(super) fn track_leader_append(
        &mut self,
        batch: &BatchHeader,
        marker: Option<EndTxnMarker>,
        bytes: u64,
        (now_ms, now): (i64, Duration),
    ) -> Vec<F> {
        let Role::Leader(leader) = &mut self.role else {
            panic!("a leader append ran on a replica that is not the leader");
        };
        leader.on_append(bytes);
        assert_eq!(
            batch.base_offset, self.log_end_offset,
            "the appended batch doesn't start at the log end offset"
        );
        self.track_appended_batch(batch, marker, now_ms);
        self.startup_check = None;
        let appended =
            UncommittedBatch { end_offset: self.log_end_offset, bytes, appended_at: now };
        push_or_merge(&mut self.uncommitted, appended);
        notify_readable(&mut self.purgatory.follower_fetches, ReadableBytes::both(bytes))
    }

    /// Parks a produce until the high watermark reaches `end_offset`, unless it has `acks=0`.
    /// Returns the produce if it can complete immediately.
    pub fn wait(&mut self, acks: Acks, end_offset: Offset, produce: P) -> Option<P> {
        assert!(self.leader().is_some(), "a leader append ran on a replica that is not the leader");
        if acks == Acks::None || end_offset <= self.high_watermark {
            return Some(produce);
        }
        self.purgatory.replicated.add(end_offset, produce);
        None
    }

    /// Parks a deletion until all in-sync replicas have deleted the records below `log_start`.
    /// Returns the request if it can complete immediately.
    pub fn wait_until_deleted(&mut self, log_start: Offset, produce: P) -> Option<P> {
        let leader = self.leader().expect("DeleteRecords must run on the leader");
        if log_start <= self.lowest_start(leader.low_watermark(self.durable_log_start)) {
            return Some(produce);
        }
        self.purgatory.deleted.add(log_start, produce);
        None
    }

    /// Validates a follower's fetch offset and last fetched epoch against the leader's log. A
    /// follower is rejected instead of told to truncate if it may have records that the leader has
    /// lost.
    ///
    /// # Errors
    /// The outcome to send to the follower instead of records.
    pub fn check_position(
        &mut self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        position: &FetchPosition,
        log_start_offset: Offset,
        now: Duration,
    ) -> Result<(), FetchOutcome> {
        let (log_end_offset, is_suspect) = (self.log_end_offset, self.is_suspect());
        let Role::Leader(leader) = &mut self.role else {
            return Err(FetchOutcome::Rejected(ErrorCode::NotLeaderOrFollower));
        };
        let rejected = |error: FollowerError| FetchOutcome::Rejected(error.error_code());
        leader.check_leader_epoch(position.leader_epoch).map_err(|error| rejected(error.into()))?;
        leader.register(follower, broker_epoch, log_end_offset, now).map_err(rejected)?;
        if is_suspect {
            return Err(FetchOutcome::Rejected(ErrorCode::KafkaStorageError));
        }
        if self.compare_follower(follower, position) {
            return Err(FetchOutcome::Rejected(ErrorCode::OffsetNotAvailable));
        }
        let FetchPosition { fetch_offset, last_fetched_epoch, .. } = *position;
        if fetch_offset < log_start_offset {
            return Err(FetchOutcome::OutOfRange { log_start_offset, log_end_offset });
        }
        if last_fetched_epoch != LeaderEpoch::NONE {
            let end = self.leader_epochs.end_offset_for(last_fetched_epoch, log_end_offset);
            if end == EpochEnd::UNDEFINED {
                return Err(FetchOutcome::Rejected(ErrorCode::UnknownLeaderEpoch));
            }
            if end.leader_epoch < last_fetched_epoch || end.end_offset < fetch_offset {
                let EpochEnd { leader_epoch, end_offset } = end;
                if self.damaged_below.is_some_and(|below| end_offset <= below) {
                    return Err(FetchOutcome::Rejected(ErrorCode::KafkaStorageError));
                }
                return Err(FetchOutcome::Diverging { epoch: leader_epoch, end_offset });
            }
            // A log can start with a compacted range whose leader epoch is unknown, because the
            // epoch's first batch was deleted. The follower may have other records there.
            if (log_start_offset.plus(1)..self.high_watermark).contains(&fetch_offset)
                && self.leader_epochs.epoch_of(fetch_offset.plus(-1)).is_none()
                && self.damaged_below.is_none()
            {
                return Err(FetchOutcome::DISCARD_LOG);
            }
        }
        if fetch_offset > log_end_offset {
            return Err(FetchOutcome::OutOfRange { log_start_offset, log_end_offset });
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.on_match(follower, fetch_offset);
            if fetch_offset == log_start_offset && fetch_offset < log_end_offset {
                leader.begin_full_copy(follower, fetch_offset..log_end_offset, now);
            }
        }
        Ok(())
    }

    /// Applies a follower's report of its durable offsets, and advances the watermarks.
    ///
    /// # Errors
    /// If the report is invalid. It is then ignored: a peer's mistake must not stop this broker.
    pub fn on_durable_offsets(
        &mut self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        offsets: &DurableOffsets,
        now: Duration,
    ) -> Result<Wakes<P, F>, FollowerError> {
        self.extend_full_copy(follower);
        let Role::Leader(leader) = &mut self.role else { return Err(FollowerError::NotLeader) };
        leader.check_leader_epoch(offsets.leader_epoch)?;
        leader.on_durable_offsets(follower, broker_epoch, offsets, self.log_end_offset, now)?;
        Ok(self.advance_watermarks())
    }

    /// Updates when each follower last made progress. `reported_at` returns when a broker last
    /// reported durable offsets, of any partition, because all of them share its WAL. A follower
    /// that keeps pace with the leader's own disk delays no write, which counts as progress too.
    pub fn update_follower_progress(
        &mut self,
        reported_at: impl Fn(BrokerId) -> Option<Duration>,
        now: Duration,
    ) {
        let Role::Leader(leader) = &mut self.role else { return };
        let unsynced = self.durable_end_offset..self.log_end_offset;
        leader.update_progress(|id, durable_end| {
            if unsynced.contains(&durable_end) { Some(now) } else { reported_at(id) }
        });
    }

    /// Records which broker is slow. If that keeps it out of the ISR, returns the bytes that it
    /// lacks. Producers don't wait for a follower that has stopped or is far behind.
    pub fn track_slow_follower(&mut self, slow: BrokerId) -> Option<u64> {
        let Role::Leader(leader) = &mut self.role else { return None };
        leader.track_slow(slow)
    }

    /// Returns the ISR change to send to the controller, if any. Followers leave if they have
    /// neither caught up nor made progress for `lag_max`, and join when they have reached the high
    /// watermark. `eligible` returns the broker epoch of each broker that may be in the ISR.
    ///
    /// Must not be called while an earlier request is in flight, because a response is matched to
    /// the latest request. A suspect leader proposes nothing, since it rejects its followers'
    /// fetches itself.
    ///
    /// The high watermark may advance, because it stops waiting for a joining follower that has
    /// stalled.
    pub fn propose_isr_change(
        &mut self,
        id: tidelog_types::TopicIdPartition,
        (now, lag_max): (Duration, Duration),
        eligible: &dyn Fn(BrokerId) -> Option<BrokerEpoch>,
    ) -> (Option<IsrRequest>, Wakes<P, F>) {
        let is_suspect = self.is_suspect();
        let Role::Leader(leader) = &mut self.role else { return (None, Wakes::NONE) };
        if is_suspect {
            return (None, Wakes::NONE);
        }
        let uncommitted = Uncommitted {
            start_offset: self.high_watermark.max(leader.start_offset()),
            log_end_offset: self.log_end_offset,
            batches: &self.uncommitted,
        };
        let request =
            leader.propose_isr(&uncommitted, (now, lag_max), eligible).map(|isr| IsrRequest {
                id,
                leader_epoch: leader.leader_epoch(),
                partition_epoch: leader.partition_epoch(),
                isr,
            });
        self.isr_request_epoch = request.as_ref().map(|request| request.leader_epoch);
        (request, self.advance_watermarks())
    }

    /// Returns whether [`Replica::propose_isr_change`] must be called periodically. If not, that
    /// stays so until an append, a metadata update, a follower's request, or until another broker
    /// becomes eligible for the ISR.
    #[must_use]
    pub fn needs_isr_check(&self, is_eligible: impl Fn(BrokerId) -> bool) -> bool {
        self.leader().is_some_and(|leader| !leader.is_isr_stable(self.log_end_offset, is_eligible))
    }

    /// The longest lag among the followers that the high watermark waits for; `None` unless this
    /// broker leads.
    #[must_use]
    pub fn isr_lag(&self, now: Duration) -> Option<Duration> {
        let leader = self.leader()?;
        Some(leader.longest_lag(&self.uncommitted_records(leader), now))
    }

    /// Returns whether a follower is ready to join the ISR and no ISR change is in flight.
    #[must_use]
    pub fn can_expand_isr(&self) -> bool {
        let leader = self.leader().filter(|_| !self.is_suspect());
        leader.is_some_and(|leader| leader.can_expand_isr(self.high_watermark))
    }

    /// Handles the controller's response to the last ISR change request.
    pub fn on_isr_response(&mut self, response: &IsrResponse, now: Duration) -> Wakes<P, F> {
        let request_epoch = self.isr_request_epoch.take();
        let log_end_offset = self.log_end_offset;
        match &mut self.role {
            Role::Leader(leader) if request_epoch == Some(leader.leader_epoch()) => {
                leader.on_isr_response(&response.result, log_end_offset, now);
            }
            Role::Inactive | Role::Elected(_) | Role::Leader(_) | Role::Follower(_) => {}
        }
        self.advance_watermarks()
    }

    /// Handles an ISR change request whose outcome is unknown. Joining and leaving replicas both
    /// stay in the maximal ISR until newer metadata arrives or a retry gets a response.
    pub fn on_isr_response_lost(&mut self) {
        self.isr_request_epoch = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        replica::{RecoveredLog, UNCOMMITTED_MAX},
        tests::{batch, leader_metadata},
    };

    #[test]
    fn a_follower_that_ends_in_a_compacted_range_of_unknown_epoch_discards_its_log() {
        for (fetch_offset, expected) in [(3, Ok(())), (4, Err(FetchOutcome::DISCARD_LOG))] {
            let [log_start_offset, log_end_offset] = [3, 9].map(Offset);
            let log = RecoveredLog { log_start_offset, log_end_offset, ..RecoveredLog::default() };
            let mut replica: Replica<u64, ()> =
                Replica::restore(RecoveredLog { high_watermark: log_end_offset, ..log });
            replica.leader_epochs.assign(LeaderEpoch(3), Offset(5));
            let leadership = leader_metadata((5, 0), &[1], &[1, 2], 1);
            let _ = replica.lead(BrokerId(1), &leadership, Duration::ZERO);
            let position = FetchPosition {
                id: tidelog_types::TopicIdPartition::default(),
                leader_epoch: LeaderEpoch(5),
                fetch_offset: Offset(fetch_offset),
                last_fetched_epoch: LeaderEpoch(0),
            };
            let (follower, now) = (BrokerId(2), Duration::ZERO);
            let checked =
                replica.check_position(follower, BrokerEpoch(1), &position, log_start_offset, now);
            assert_eq!(checked, expected, "{fetch_offset}");
        }
    }

    #[test]
    fn uncommitted_batches_are_tracked_in_a_bounded_list() {
        let (others, now) = (&[1, 2][..], Duration::ZERO);
        let mut replica: Replica<u64, ()> = Replica::default();
        let _ = replica.lead(BrokerId(1), &leader_metadata((0, 0), &[1], others, 2), now);
        for _ in 0..10_000 {
            let batch = batch(replica.log_end_offset(), 1, LeaderEpoch(0));
            let _ = replica.on_append(&batch, 3, 0, now);
        }
        assert_eq!(
            (replica.uncommitted.len(), replica.uncommitted_bytes()),
            (UNCOMMITTED_MAX, 30_000)
        );
        for (readable, left) in [(4095, 17_715), (9_999, 17_715), (10_000, 0)] {
            replica.pop_readable(Offset(readable), Offset(readable));
            assert_eq!(replica.uncommitted_bytes(), left);
        }
    }
}
