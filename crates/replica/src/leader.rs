//! What a partition's leader knows about its followers and who is in sync.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use tidelog_types::{
    BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset, PartitionEpoch,
    replication::{Held, IsrState},
};

use crate::{
    error::{EpochError, FollowerError},
    isr::Isr,
    progress::{Progress, Uncommitted},
};

/// Stands for the registration of a member that hasn't spoken yet. The controller doesn't compare
/// it: a member that comes back without its records has left the ISR before.
const ANY_EPOCH: BrokerEpoch = BrokerEpoch(-1);

/// What metadata says of a partition that this broker leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leadership {
    /// The epoch to lead in.
    pub leader_epoch: LeaderEpoch,
    /// Raised at each change of the partition, those inside a leader epoch included.
    pub partition_epoch: PartitionEpoch,
    /// The in-sync replicas, this broker among them.
    pub isr: Vec<BrokerId>,
    /// All replicas.
    pub replicas: Vec<BrokerId>,
    /// How many must be in sync for a record to be safe.
    pub min_insync_replicas: usize,
}

/// The leader of one partition in one leader epoch. A new epoch is a new `Leader`.
///
/// Invariant: a follower counts by what it says it has on disk, and only after its log was found
/// to be a part of this one.
#[derive(Debug, Clone)]
pub struct Leader {
    me: BrokerId,
    leader_epoch: LeaderEpoch,
    partition_epoch: PartitionEpoch,
    start_offset: Offset,
    isr: Isr,
    /// The controller has answered that the ISR is another by now: metadata will say which.
    awaits_metadata: bool,
    /// All other replicas, and whoever else is in sync.
    followers: BTreeMap<BrokerId, Progress>,
    min_isr: usize,
}

impl Leader {
    /// A leader at the start of its epoch, which starts at the log's end.
    #[must_use]
    pub fn new(me: BrokerId, to: &Leadership, log_end_offset: Offset, now: Duration) -> Leader {
        let mut leader = Leader {
            me,
            leader_epoch: to.leader_epoch,
            partition_epoch: to.partition_epoch,
            start_offset: log_end_offset,
            isr: Isr::new(&to.isr),
            awaits_metadata: false,
            followers: BTreeMap::new(),
            min_isr: 1,
        };
        leader.take_members(to, log_end_offset, now);
        leader
    }

    /// Metadata's word inside the leader epoch: other settings, replicas or members. News that is
    /// no newer says nothing of a change under way: the controller may just be agreeing to it.
    pub fn on_metadata(&mut self, to: &Leadership, log_end_offset: Offset, now: Duration) {
        if to.partition_epoch < self.partition_epoch {
            return;
        }
        if to.partition_epoch > self.partition_epoch {
            self.commit(to.partition_epoch, &to.isr, log_end_offset, now);
        }
        self.take_members(to, log_end_offset, now);
    }

    /// How far the high watermark may rise: the least that anybody has on disk who is in sync, may
    /// be in sync by now, or is about to be. `None` while too few are in sync (KIP-966).
    #[must_use]
    pub fn held_by_all(&self, durable_end_offset: Offset) -> Option<Offset> {
        if self.is_under_min_isr() {
            return None;
        }
        let others = self.awaited().map(|(_, follower)| follower.held);
        Some(others.fold(durable_end_offset, Offset::min))
    }

    /// Whether the high watermark waits for this follower.
    #[must_use]
    pub fn waits_for(&self, follower: BrokerId) -> bool {
        self.awaited().any(|(id, _)| *id == follower)
    }

    /// The longest lag among the followers that the high watermark waits for.
    pub(crate) fn longest_lag(&self, uncommitted: &Uncommitted<'_>, now: Duration) -> Duration {
        let lags = self.awaited().filter_map(|(_, follower)| follower.lag(uncommitted, now));
        lags.max().unwrap_or_default()
    }

    /// Everything below is deleted, here as on whoever is in sync or may be by now.
    #[must_use]
    pub fn deleted_by_all(&self, log_start: Offset) -> Offset {
        let others = self.followers.iter().filter(|(id, _)| self.isr.may_have(**id));
        others.map(|(_, follower)| follower.log_start).fold(log_start, Offset::min)
    }

    /// A follower reads on at `fetch_offset`: up to there its log is a part of this one.
    pub(crate) fn on_match(&mut self, follower: BrokerId, fetch_offset: Offset) {
        let known = self.followers.get_mut(&follower).expect("it was registered before");
        known.is_matched = true;
        known.held = known.held.min(fetch_offset);
    }

    /// A follower that has no record of the log starts to copy it.
    pub(crate) fn begin_full_copy(&mut self, follower: BrokerId, log_end: Offset, now: Duration) {
        let known = self.followers.get_mut(&follower).expect("it was registered before");
        known.begin_full_copy(log_end, now);
    }

    /// The followers that are copying the whole log, and how far each has synced it.
    pub(crate) fn full_copies(&self, now: Duration) -> impl Iterator<Item = (BrokerId, Offset)> {
        let copying = self.followers.iter().filter(move |(_, it)| it.is_in_full_copy(now));
        copying.map(|(id, follower)| (*id, follower.held))
    }

    /// Notes under which registration a follower speaks.
    ///
    /// # Errors
    /// Where it is no replica, or a newer process speaks for it.
    pub(crate) fn register(
        &mut self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        log_end_offset: Offset,
        now: Duration,
    ) -> Result<&mut Progress, FollowerError> {
        let known =
            self.followers.get_mut(&follower).ok_or(FollowerError::NotAFollower { follower })?;
        match known.broker_epoch {
            Some(current) if current > broker_epoch => {
                return Err(FollowerError::StaleBroker { follower, broker_epoch, current });
            }
            Some(current) if current == broker_epoch => {}
            Some(_) | None => known.register(broker_epoch, log_end_offset, now),
        }
        Ok(known)
    }

    /// A follower says what it has on its disk.
    ///
    /// # Errors
    /// A peer's mistake changes nothing here.
    pub(crate) fn on_held(
        &mut self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        held: &Held,
        log_end_offset: Offset,
        now: Duration,
    ) -> Result<(), FollowerError> {
        let Held { durable_end_offset: held, log_start_offset, is_damaged, .. } = *held;
        let known = self.register(follower, broker_epoch, log_end_offset, now)?;
        if !known.is_matched {
            return Err(FollowerError::NoPosition { follower });
        }
        if held > log_end_offset {
            return Err(FollowerError::PastTheEnd { follower, held, log_end_offset });
        }
        known.advance_full_copy(held, now);
        (known.held, known.log_start) = (held, log_start_offset);
        known.is_damaged = is_damaged;
        known.look(log_end_offset, now);
        Ok(())
    }

    /// Looks who has to leave the ISR and who can join it. Returns the members to ask the
    /// controller for, each with its registration; the same ones again where nobody knows what
    /// became of the last question.
    pub(crate) fn wish(
        &mut self,
        uncommitted: &Uncommitted<'_>,
        (now, lag_max): (Duration, Duration),
        eligible: &dyn Fn(BrokerId) -> Option<BrokerEpoch>,
    ) -> Option<Vec<(BrokerId, BrokerEpoch)>> {
        let Uncommitted { start_offset: floor, log_end_offset, .. } = *uncommitted;
        let (mut joining, mut leaving) = (Vec::new(), Vec::new());
        for (id, follower) in &mut self.followers {
            follower.look(log_end_offset, now);
            let is_caught_up = follower.lag(uncommitted, now).is_some_and(|lag| lag <= lag_max);
            if self.isr.confirmed().contains(id) {
                follower.is_joining = false;
                if !is_caught_up {
                    follower.stalled_at = Some(follower.held);
                    leaving.push(*id);
                }
                continue;
            }
            let registered = eligible(*id);
            let may_join =
                follower.is_matched && registered.is_some() && registered == follower.broker_epoch;
            // The high watermark may stand where it does because it waited for this one, or because
            // too few replicas are in sync without it.
            let is_stalled = follower.stalled_at == Some(follower.held);
            let has_stopped = (follower.is_joining || is_stalled) && !is_caught_up;
            follower.is_joining = may_join && is_caught_up;
            if may_join && follower.held >= floor && !has_stopped {
                joining.push(*id);
            }
        }
        if self.isr.propose(&joining, &leaving) {
            for id in &joining {
                self.followers.get_mut(id).expect("it was just looked at").on_join(now);
            }
        }
        let proposed = self.isr.proposed().filter(|_| !self.awaits_metadata)?;
        let registration = |id: &BrokerId| match self.followers.get(id) {
            Some(follower) => follower.broker_epoch,
            None => eligible(*id),
        };
        Some(proposed.iter().map(|id| (*id, registration(id).unwrap_or(ANY_EPOCH))).collect())
    }

    /// Whether a follower could join the ISR now, if the controller were asked.
    #[must_use]
    pub fn has_joiner(&self, high_watermark: Offset) -> bool {
        let floor = high_watermark.max(self.start_offset);
        let may_join = |follower: &Progress| follower.is_matched && follower.held >= floor;
        self.isr.proposed().is_none()
            && self.followers.iter().any(|(id, f)| may_join(f) && !self.isr.may_have(*id))
    }

    /// What the controller made of the last wish.
    pub(crate) fn on_answer(
        &mut self,
        result: &Result<IsrState, ErrorCode>,
        log_end_offset: Offset,
        now: Duration,
    ) {
        let Some(proposed) = self.isr.proposed() else { return }; // metadata was quicker
        match result {
            Ok(state) if state.leader_epoch != self.leader_epoch => {}
            Ok(state) if state.partition_epoch > self.partition_epoch => {
                self.commit(state.partition_epoch, &state.isr, log_end_offset, now);
            }
            // It was so already.
            Ok(state) if Isr::new(&state.isr).confirmed() == proposed => {
                self.commit(self.partition_epoch, &state.isr, log_end_offset, now);
            }
            Ok(_) => self.awaits_metadata = true,
            // Only these say that no controller ever agreed to it.
            Err(ErrorCode::IneligibleReplica | ErrorCode::OperationNotAttempted) => {
                self.isr.withdraw();
                self.followers.values_mut().for_each(|follower| follower.is_joining = false);
            }
            Err(
                ErrorCode::FencedLeaderEpoch
                | ErrorCode::InvalidUpdateVersion
                | ErrorCode::InvalidRequest
                | ErrorCode::NewLeaderElected
                | ErrorCode::UnknownTopicId
                | ErrorCode::UnknownTopicOrPartition,
            ) => self.awaits_metadata = true,
            Err(_) => {} // it is asked again
        }
    }

    /// Whether a sender's leader epoch is this leader's; [`LeaderEpoch::NONE`] always is.
    ///
    /// # Errors
    /// Says whether the sender or this broker is behind.
    pub fn check_leader_epoch(&self, requested: LeaderEpoch) -> Result<(), EpochError> {
        EpochError::check(requested, self.leader_epoch)
    }

    /// Whether too few replicas are in sync for `acks=all`: NOT_ENOUGH_REPLICAS.
    #[must_use]
    pub fn is_under_min_isr(&self) -> bool {
        self.isr.confirmed().len() < self.min_isr
    }

    /// The epoch it leads in.
    #[must_use]
    pub fn leader_epoch(&self) -> LeaderEpoch {
        self.leader_epoch
    }

    /// The partition's epoch as it was last told.
    #[must_use]
    pub fn partition_epoch(&self) -> PartitionEpoch {
        self.partition_epoch
    }

    /// Where its epoch starts: the log's end at its election.
    #[must_use]
    pub fn start_offset(&self) -> Offset {
        self.start_offset
    }

    /// The in-sync replicas, settled or about to change.
    #[must_use]
    pub fn isr(&self) -> &Isr {
        &self.isr
    }

    /// The other replicas, and the offset below which each has everything on disk.
    pub fn followers(&self) -> impl Iterator<Item = (BrokerId, Offset)> {
        self.followers.iter().map(|(id, follower)| (*id, follower.held))
    }

    /// The other replicas that can be read, each up to an offset.
    pub fn whole_followers(&self) -> impl Iterator<Item = (BrokerId, RangeInclusive<Offset>)> {
        let whole = self.followers.iter().filter(|(_, follower)| !follower.is_damaged);
        whole.map(|(id, follower)| (*id, follower.log_start..=follower.held))
    }

    /// The followers that are in the ISR, may be in it by now, or are about to join it.
    fn awaited(&self) -> impl Iterator<Item = (&BrokerId, &Progress)> {
        self.followers
            .iter()
            .filter(|(id, follower)| follower.is_joining || self.isr.may_have(**id))
    }

    fn commit(
        &mut self,
        partition_epoch: PartitionEpoch,
        isr: &[BrokerId],
        log_end_offset: Offset,
        now: Duration,
    ) {
        assert!(isr.contains(&self.me), "the controller took the leader out of the ISR");
        self.partition_epoch = partition_epoch;
        self.isr = Isr::new(isr);
        self.awaits_metadata = false;
        for id in isr.iter().filter(|id| **id != self.me) {
            let new = || Progress::new(true, log_end_offset, now);
            self.followers.entry(*id).or_insert_with(new).is_joining = false;
        }
    }

    /// No more than there are replicas have to be in sync, as with Kafka, so that a topic of one
    /// replica can be written whatever the setting says.
    fn take_members(&mut self, to: &Leadership, log_end_offset: Offset, now: Duration) {
        assert!(to.isr.contains(&self.me), "broker {} leads without being in sync", self.me);
        self.min_isr = to.min_insync_replicas.min(to.replicas.len()).max(1);
        let others = to.replicas.iter().chain(&to.isr).filter(|id| **id != self.me);
        let known = std::mem::take(&mut self.followers);
        self.followers = others
            .map(|id| {
                let new = || Progress::new(to.isr.contains(id), log_end_offset, now);
                (*id, known.get(id).copied().unwrap_or_else(new))
            })
            .collect();
    }
}
