//! A partition leader's tracking of its followers: the high watermark bound, and ISR shrinks and
//! expansions.

use std::{
    collections::BTreeSet,
    ops::{Range, RangeInclusive},
    time::Duration,
};

use tidelog_types::{
    BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset, PartitionEpoch,
    replication_messages::{DurableOffsets, IsrState},
};

use crate::{
    error::{EpochError, FollowerError},
    follower_progress::{FollowerProgress, Uncommitted},
    isr::Isr,
};

/// The broker epoch sent for an ISR member that hasn't contacted the leader yet. The controller
/// skips the epoch check for it, which is safe because a broker that restarts without its records
/// has already been removed from the ISR.
const ANY_EPOCH: BrokerEpoch = BrokerEpoch(-1);
/// A lag limit that no follower reaches.
const NO_LAG_LIMIT: Duration = Duration::from_secs(u32::MAX as u64);

/// The metadata of a partition that this broker leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leadership {
    /// The epoch to lead in.
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch, which is bumped at every change, even within a leader epoch.
    pub partition_epoch: PartitionEpoch,
    /// The in-sync replicas, this broker among them.
    pub isr: Vec<BrokerId>,
    /// All replicas.
    pub replicas: Vec<BrokerId>,
    /// The topic's effective `min.insync.replicas`.
    pub min_insync_replicas: usize,
}

/// The leader of one partition in one leader epoch. Each new epoch gets a new `Leader`.
///
/// Invariant: a follower's progress is its reported durable end offset, and counts only after its
/// log has matched the leader's.
#[derive(Debug, Clone)]
pub struct Leader {
    me: BrokerId,
    leader_epoch: LeaderEpoch,
    partition_epoch: PartitionEpoch,
    start_offset: Offset,
    isr: Isr,
    /// Whether the controller rejected the last proposal as stale. No proposal is sent until newer
    /// metadata arrives.
    awaits_metadata: bool,
    /// The progress of all other replicas and of any other ISR member. It is a list, because a
    /// map's smallest node would take more memory than the rest of a partition.
    followers: Vec<(BrokerId, FollowerProgress)>,
    min_isr: usize,
    /// The offsets from the first to the last damaged range that ends above the high watermark.
    /// Followers can't fetch past them.
    pub(crate) uncommitted_damage: Option<Range<Offset>>,
}

impl Leader {
    /// Creates the leader for a new leader epoch, which starts at the log end offset.
    #[must_use]
    pub fn new(
        me: BrokerId,
        leadership: &Leadership,
        log_end_offset: Offset,
        now: Duration,
    ) -> Leader {
        let mut leader = Leader {
            me,
            leader_epoch: leadership.leader_epoch,
            partition_epoch: leadership.partition_epoch,
            start_offset: log_end_offset,
            isr: Isr::new(&leadership.isr),
            awaits_metadata: false,
            followers: Vec::new(),
            min_isr: 1,
            uncommitted_damage: None,
        };
        leader.update_replicas(leadership, log_end_offset, now);
        // The previous leader may have left the ISR only because its disk is slow.
        leader.followers.iter_mut().for_each(|(_, follower)| follower.keeps_up = true);
        leader
    }

    /// Applies a metadata update within the leader epoch: new settings, replicas or ISR. An update
    /// with the same partition epoch keeps a pending ISR change, because the controller may be
    /// about to commit that change.
    pub fn on_metadata(&mut self, leadership: &Leadership, log_end_offset: Offset, now: Duration) {
        if leadership.partition_epoch < self.partition_epoch {
            return;
        }
        if leadership.partition_epoch > self.partition_epoch {
            self.apply_committed_isr(
                leadership.partition_epoch,
                &leadership.isr,
                log_end_offset,
                now,
            );
        }
        self.update_replicas(leadership, log_end_offset, now);
    }

    /// Returns the offset up to which the high watermark may advance: the lowest durable end offset
    /// among the maximal ISR and the followers about to join. Returns `None` while the ISR is below
    /// `min.insync.replicas` (KIP-966).
    #[must_use]
    pub fn high_watermark_bound(&self, durable_end_offset: Offset) -> Option<Offset> {
        if self.is_under_min_isr() {
            return None;
        }
        let others = self.awaited_followers().map(|(_, follower)| follower.durable_end);
        // Without followers, damaged records have no other copy. Those of an earlier epoch may
        // already be committed, so they don't hold the high watermark.
        let damage = self.uncommitted_damage.as_ref().filter(|it| it.end > self.start_offset);
        let limit = others.min().or(damage.map(|it| it.start.max(self.start_offset)));
        Some(limit.map_or(durable_end_offset, |limit| limit.min(durable_end_offset)))
    }

    /// Returns the lag limit that applies now. Followers that this leader's damage blocks stay in
    /// the ISR or rejoin it, so that the controller can elect one of them.
    #[must_use]
    pub fn lag_limit(&self, configured: Duration) -> Duration {
        if self.uncommitted_damage.is_some() { NO_LAG_LIMIT } else { configured }
    }

    /// Returns whether a follower needs a response without records. It reports its durable offsets
    /// only after a successful fetch, which this leader's damage may prevent.
    #[must_use]
    pub fn must_confirm_position(&self, follower: BrokerId, fetch_offset: Offset) -> bool {
        self.uncommitted_damage.is_some()
            && self.progress(follower).is_some_and(|it| it.durable_end < fetch_offset)
    }

    /// Whether the high watermark waits for this follower.
    #[must_use]
    pub fn waits_for(&self, follower: BrokerId) -> bool {
        self.awaited_followers().any(|(id, _)| *id == follower)
    }

    /// Returns whether a follower is outside the ISR only because its disk is or was slow.
    #[must_use]
    pub fn is_out_for_slow_disk(&self, follower: BrokerId) -> bool {
        self.progress(follower).is_some_and(|it| it.was_slow && it.keeps_up)
    }

    /// Records which broker is slow. If that keeps it out of this ISR, returns the bytes that it
    /// lacks.
    pub(crate) fn track_slow(&mut self, slow: BrokerId) -> Option<u64> {
        let is_member = self.isr.confirmed().contains(&slow);
        let follower = self.progress_mut(slow)?;
        follower.was_slow = !is_member;
        (!is_member && follower.keeps_up).then_some(follower.missing_bytes)
    }

    /// Records that the followers lack one more batch.
    pub(crate) fn on_append(&mut self, bytes: u64) {
        self.followers.iter_mut().for_each(|(_, follower)| follower.missing_bytes += bytes);
    }

    /// Returns the follower that is furthest behind, of those that the high watermark waits for.
    #[must_use]
    pub fn slowest_follower(&self) -> Option<BrokerId> {
        self.awaited_followers().min_by_key(|(_, follower)| follower.durable_end).map(|(id, _)| *id)
    }

    /// The longest lag among the followers that the high watermark waits for.
    pub(crate) fn longest_lag(&self, uncommitted: &Uncommitted<'_>, now: Duration) -> Duration {
        let lags =
            self.awaited_followers().filter_map(|(_, follower)| follower.lag(uncommitted, now));
        lags.max().unwrap_or_default()
    }

    /// Returns the low watermark: the lowest log start offset among the leader and the maximal ISR.
    #[must_use]
    pub fn low_watermark(&self, log_start: Offset) -> Offset {
        let others = self.followers.iter().filter(|(id, _)| self.isr.maximal_contains(*id));
        others.map(|(_, follower)| follower.log_start).fold(log_start, Offset::min)
    }

    /// Returns the highest log start offset that a follower has reported, in sync or not.
    pub(crate) fn highest_follower_start(&self) -> Offset {
        self.followers.iter().map(|(_, follower)| follower.log_start).max().unwrap_or_default()
    }

    /// Records that a follower's log matches the leader's up to `fetch_offset`.
    pub(crate) fn on_match(&mut self, follower: BrokerId, fetch_offset: Offset) {
        let progress =
            self.progress_mut(follower).expect("the leader must have state for each follower");
        if !progress.is_matched {
            progress.resume_full_copy(fetch_offset);
        }
        progress.is_retrying = std::mem::replace(&mut progress.is_matched, true);
        progress.durable_end = progress.durable_end.min(fetch_offset);
    }

    /// Records that a follower with an empty log starts to replicate the whole log.
    pub(crate) fn begin_full_copy(
        &mut self,
        follower: BrokerId,
        offsets: Range<Offset>,
        now: Duration,
    ) {
        let progress =
            self.progress_mut(follower).expect("the leader must have state for each follower");
        progress.begin_full_copy(offsets, now);
    }

    /// Moves the end of a follower's full copy, if it has one.
    pub(crate) fn extend_full_copy(&mut self, follower: BrokerId, end_offset: Offset) {
        self.progress_mut(follower).into_iter().for_each(|it| it.extend_full_copy(end_offset));
    }

    /// Returns the followers that are replicating the whole log, each with its durable end offset.
    pub(crate) fn full_copies(&self, now: Duration) -> impl Iterator<Item = (BrokerId, Offset)> {
        let copying = self.followers.iter().filter(move |(_, it)| it.is_in_full_copy(now));
        copying.map(|(id, follower)| (*id, follower.durable_end))
    }

    /// Records the broker epoch of a follower's request, and returns the follower's progress.
    ///
    /// # Errors
    /// If the sender is not a replica, or a newer broker epoch has already been seen for it.
    pub(crate) fn register(
        &mut self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        log_end_offset: Offset,
        now: Duration,
    ) -> Result<&mut FollowerProgress, FollowerError> {
        let progress =
            self.progress_mut(follower).ok_or(FollowerError::NotAFollower { follower })?;
        match progress.broker_epoch {
            Some(current) if current > broker_epoch => {
                return Err(FollowerError::StaleBroker { follower, broker_epoch, current });
            }
            Some(current) if current == broker_epoch => {}
            Some(_) | None => progress.register(broker_epoch, log_end_offset, now),
        }
        Ok(progress)
    }

    /// Applies a follower's report of its durable offsets.
    ///
    /// # Errors
    /// If the report is invalid. It is then ignored.
    pub(crate) fn on_durable_offsets(
        &mut self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        held: &DurableOffsets,
        log_end_offset: Offset,
        now: Duration,
    ) -> Result<(), FollowerError> {
        let DurableOffsets { durable_end_offset: held, log_start_offset, is_damaged, .. } = *held;
        let start_offset = self.start_offset;
        let progress = self.register(follower, broker_epoch, log_end_offset, now)?;
        if !progress.is_matched {
            return Err(FollowerError::NoPosition { follower });
        }
        if held > log_end_offset {
            return Err(FollowerError::BeyondLogEnd { follower, held, log_end_offset });
        }
        progress.advance_full_copy(held, now);
        let missing_records = |from: Offset| log_end_offset.0 - from.max(start_offset).0;
        let share =
            missing_records(held) as f64 / missing_records(progress.durable_end).max(1) as f64;
        progress.missing_bytes = (progress.missing_bytes as f64 * share.min(1.0)) as u64;
        progress.is_retrying &= held <= progress.durable_end && held < log_end_offset;
        (progress.durable_end, progress.log_start) = (held, log_start_offset);
        progress.is_damaged = is_damaged;
        progress.update_caught_up(log_end_offset, now);
        Ok(())
    }

    /// Updates when each follower last made progress. `progressed_at` gets a follower's id and its
    /// durable end offset.
    pub(crate) fn update_progress(
        &mut self,
        progressed_at: impl Fn(BrokerId, Offset) -> Option<Duration>,
    ) {
        for (id, follower) in &mut self.followers {
            let latest = progressed_at(*id, follower.durable_end);
            follower.progressed_at = follower.progressed_at.max(latest);
        }
    }

    /// Decides which followers must leave the ISR and which can join it. Returns the ISR to propose
    /// to the controller, with each member's broker epoch. If the outcome of the last proposal is
    /// unknown, returns that proposal again.
    pub(crate) fn propose_isr(
        &mut self,
        uncommitted: &Uncommitted<'_>,
        (now, lag_max): (Duration, Duration),
        eligible: &dyn Fn(BrokerId) -> Option<BrokerEpoch>,
    ) -> Option<Vec<(BrokerId, BrokerEpoch)>> {
        let Uncommitted { start_offset: floor, log_end_offset, .. } = *uncommitted;
        let (mut joining, mut leaving) = (Vec::new(), Vec::new());
        for (id, follower) in &mut self.followers {
            follower.update_caught_up(log_end_offset, now);
            let lag = follower.lag(uncommitted, now);
            let is_caught_up = lag.is_some_and(|lag| lag <= lag_max);
            let keeps_up =
                is_caught_up || lag.is_some_and(|lag| follower.is_progressing(lag, now, lag_max));
            // One sync of a slow disk can exceed the limit, and its backlog must stay bounded.
            let is_copying = lag.is_some_and(|lag| follower.is_progressing(lag, now, 3 * lag_max));
            follower.keeps_up = keeps_up || is_copying || follower.keeps_up && follower.is_new(now);
            if self.isr.confirmed().contains(id) {
                follower.is_joining = false;
                if !keeps_up {
                    follower.stalled_at = Some(follower.durable_end);
                    leaving.push(*id);
                }
                continue;
            }
            let registered = eligible(*id);
            let may_join =
                follower.is_matched && registered.is_some() && registered == follower.broker_epoch;
            // Being at the high watermark doesn't prove progress: the high watermark may have
            // stalled waiting for this follower, or because the ISR is below its minimum without
            // it.
            let is_stalled = follower.stalled_at == Some(follower.durable_end);
            let has_stopped = (follower.is_joining || is_stalled) && !is_caught_up;
            // A slow disk catches up only if producers wait for it.
            follower.is_joining = may_join && (is_caught_up || follower.was_slow && keeps_up);
            if may_join && follower.durable_end >= floor && !has_stopped {
                joining.push(*id);
            }
        }
        if self.isr.propose(&joining, &leaving) {
            for id in &joining {
                self.progress_mut(*id)
                    .expect("the leader must have state for each follower")
                    .on_join(now);
            }
        }
        let proposed = self.isr.proposed().filter(|_| !self.awaits_metadata)?;
        let registration = |id: &BrokerId| match self.progress(*id) {
            Some(follower) => follower.broker_epoch,
            None => eligible(*id),
        };
        Some(proposed.iter().map(|id| (*id, registration(id).unwrap_or(ANY_EPOCH))).collect())
    }

    /// Returns whether the passing of time alone can't change the ISR: its members are enough and
    /// have synced the whole log, no other follower is eligible, and no change is in flight.
    pub(crate) fn is_isr_stable(
        &self,
        log_end_offset: Offset,
        is_eligible: impl Fn(BrokerId) -> bool,
    ) -> bool {
        let is_stable =
            |(id, follower): &(BrokerId, FollowerProgress)| match self.isr.confirmed().contains(id)
            {
                true => follower.is_matched && follower.durable_end == log_end_offset,
                false => {
                    let has_backlog =
                        self.is_out_for_slow_disk(*id) && follower.durable_end < log_end_offset;
                    !follower.is_joining && !has_backlog && !is_eligible(*id)
                }
            };
        self.isr.proposed().is_none()
            && !self.is_under_min_isr()
            && self.uncommitted_damage.is_none()
            && self.followers.iter().all(is_stable)
    }

    /// Returns whether a follower is ready to join the ISR and no ISR change is in flight.
    #[must_use]
    pub fn can_expand_isr(&self, high_watermark: Offset) -> bool {
        self.isr.proposed().is_none() && self.awaits_isr_expansion(high_watermark)
    }

    /// Returns whether a follower has caught up, and the controller has not added it to the ISR.
    #[must_use]
    pub fn awaits_isr_expansion(&self, high_watermark: Offset) -> bool {
        let floor = high_watermark.max(self.start_offset);
        let may_join =
            |follower: &FollowerProgress| follower.is_matched && follower.durable_end >= floor;
        self.followers.iter().any(|(id, f)| may_join(f) && !self.isr.confirmed().contains(id))
    }

    /// Handles the controller's response to an ISR change.
    pub(crate) fn on_isr_response(
        &mut self,
        result: &Result<IsrState, ErrorCode>,
        log_end_offset: Offset,
        now: Duration,
    ) {
        // the metadata update arrived first
        let Some(proposed) = self.isr.proposed() else { return };
        match result {
            Ok(state) if state.leader_epoch != self.leader_epoch => {}
            Ok(state) if state.partition_epoch > self.partition_epoch => {
                self.apply_committed_isr(state.partition_epoch, &state.isr, log_end_offset, now);
            }
            // The committed ISR already equals the proposal.
            Ok(state) if Isr::new(&state.isr).confirmed() == proposed => {
                self.apply_committed_isr(self.partition_epoch, &state.isr, log_end_offset, now);
            }
            Ok(_) => self.awaits_metadata = true,
            // Only these errors prove that no controller has committed the proposal.
            Err(ErrorCode::IneligibleReplica | ErrorCode::OperationNotAttempted) => {
                self.isr.withdraw();
                self.followers.iter_mut().for_each(|(_, follower)| follower.is_joining = false);
            }
            Err(
                ErrorCode::FencedLeaderEpoch
                | ErrorCode::InvalidUpdateVersion
                | ErrorCode::InvalidRequest
                | ErrorCode::NewLeaderElected
                | ErrorCode::UnknownTopicId
                | ErrorCode::UnknownTopicOrPartition,
            ) => self.awaits_metadata = true,
            Err(_) => {} // the proposal will be sent again
        }
    }

    /// Validates a request's leader epoch against this leader's. [`LeaderEpoch::NONE`] is always
    /// accepted.
    ///
    /// # Errors
    /// If the epochs differ. The variant shows whether the sender or this broker is behind.
    pub fn check_leader_epoch(&self, requested: LeaderEpoch) -> Result<(), EpochError> {
        EpochError::check(requested, self.leader_epoch)
    }

    /// Whether too few replicas are in sync for `acks=all`: NOT_ENOUGH_REPLICAS.
    #[must_use]
    pub fn is_under_min_isr(&self) -> bool {
        self.isr.confirmed().len() < self.min_isr
    }

    /// Whether the ISR has exactly its minimum size, so that it can't lose another replica.
    #[must_use]
    pub fn is_at_min_isr(&self) -> bool {
        self.isr.confirmed().len() == self.min_isr
    }

    /// Returns this leader's epoch.
    #[must_use]
    pub fn leader_epoch(&self) -> LeaderEpoch {
        self.leader_epoch
    }

    /// Returns the latest partition epoch received from the controller.
    #[must_use]
    pub fn partition_epoch(&self) -> PartitionEpoch {
        self.partition_epoch
    }

    /// Returns the start offset of the leader epoch, which is the log end offset at the election.
    #[must_use]
    pub fn start_offset(&self) -> Offset {
        self.start_offset
    }

    /// Returns the ISR, including any pending change.
    #[must_use]
    pub fn isr(&self) -> &Isr {
        &self.isr
    }

    /// Returns the followers, each with its durable end offset.
    pub fn followers(&self) -> impl Iterator<Item = (BrokerId, Offset)> {
        self.followers.iter().map(|(id, follower)| (*id, follower.durable_end))
    }

    /// Returns the undamaged followers, each with the range of offsets that consumers can fetch
    /// from it.
    pub fn readable_followers(&self) -> impl Iterator<Item = (BrokerId, RangeInclusive<Offset>)> {
        let undamaged = self.followers.iter().filter(|(_, follower)| !follower.is_damaged);
        undamaged.map(|(id, follower)| (*id, follower.log_start..=follower.durable_end))
    }

    /// Returns the followers that the high watermark waits for: the maximal ISR and those about to
    /// join.
    fn awaited_followers(&self) -> impl Iterator<Item = &(BrokerId, FollowerProgress)> {
        self.followers
            .iter()
            .filter(|(id, follower)| follower.is_joining || self.isr.maximal_contains(*id))
    }

    pub(crate) fn progress(&self, follower: BrokerId) -> Option<&FollowerProgress> {
        self.followers.iter().find(|(id, _)| *id == follower).map(|(_, progress)| progress)
    }

    pub(crate) fn progress_mut(&mut self, follower: BrokerId) -> Option<&mut FollowerProgress> {
        self.followers.iter_mut().find(|(id, _)| *id == follower).map(|(_, progress)| progress)
    }

    fn apply_committed_isr(
        &mut self,
        partition_epoch: PartitionEpoch,
        isr: &[BrokerId],
        log_end_offset: Offset,
        now: Duration,
    ) {
        assert!(
            isr.contains(&self.me),
            "the controller removed leader {} from the ISR {isr:?}",
            self.me
        );
        self.partition_epoch = partition_epoch;
        self.isr = Isr::new(isr);
        self.awaits_metadata = false;
        let me = self.me;
        for id in isr.iter().filter(|id| **id != me) {
            match self.progress_mut(*id) {
                Some(follower) => (follower.is_joining, follower.was_slow) = (false, false),
                None => {
                    self.followers.push((*id, FollowerProgress::new(true, log_end_offset, now)))
                }
            }
        }
    }

    /// Updates the set of followers and the minimum ISR size. As in Kafka, the minimum is capped at
    /// the number of replicas, so a single-replica topic is always writable.
    fn update_replicas(&mut self, leadership: &Leadership, log_end_offset: Offset, now: Duration) {
        assert!(leadership.isr.contains(&self.me), "leader {} is not in the ISR", self.me);
        self.min_isr = leadership.min_insync_replicas.min(leadership.replicas.len()).max(1);
        let others = leadership.replicas.iter().chain(&leadership.isr).filter(|id| **id != self.me);
        let others: BTreeSet<&BrokerId> = others.collect();
        self.followers = others
            .into_iter()
            .map(|id| {
                let new =
                    || FollowerProgress::new(leadership.isr.contains(id), log_end_offset, now);
                (*id, self.progress(*id).copied().unwrap_or_else(new))
            })
            .collect();
        self.followers.shrink_to_fit();
    }
}
