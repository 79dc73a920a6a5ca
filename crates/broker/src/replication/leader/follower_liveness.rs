//! Tracks which followers still fetch from this leader and which have gone silent.
//!
//! A follower sends a request about every [`MAX_WAIT`] or sooner, however slow its disk is. So a
//! lagging follower is slow, and a silent one is dead or can't reach the leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tidelog_metadata::{MetadataImage, record::PartitionRegistration};
use tidelog_types::{BrokerEpoch, BrokerId};

use crate::replication::follower::fetcher::MAX_WAIT;

/// A follower is overdue after this time without a request.
const OVERDUE_AFTER: Duration = MAX_WAIT.saturating_add(Duration::from_millis(250));
/// A follower has stopped fetching after this time. A pause of under a second doesn't reach it.
const SILENT_AFTER: Duration = OVERDUE_AFTER.saturating_add(Duration::from_secs(1));

/// The active brokers that have a replica of a partition that this broker leads.
#[derive(Debug, Default)]
pub(crate) struct FetchActivity {
    /// The index of the image that `followers` was computed from.
    image_index: Option<u64>,
    followers: BTreeMap<BrokerId, FollowerActivity>,
}

#[derive(Debug, Clone, Copy)]
struct FollowerActivity {
    broker_epoch: BrokerEpoch,
    /// Since when the broker has a reason to fetch here. Earlier silence doesn't count.
    expected_since: Duration,
    status: FetchStatus,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FetchStatus {
    Fetching,
    Overdue,
    Silent,
}

impl FetchActivity {
    /// Recomputes the brokers that should fetch from `leader`.
    pub fn on_metadata(&mut self, image: &MetadataImage, leader: BrokerId, now: Duration) {
        if self.image_index.replace(image.index()) == Some(image.index()) {
            return;
        }
        let before = std::mem::take(&mut self.followers);
        let partitions = image.topics().iter().flat_map(|topic| topic.partitions());
        let led = partitions.filter(|(_, state)| state.leader == Some(leader));
        let mut replicas = BTreeSet::<BrokerId>::new();
        led.for_each(|(_, state)| replicas.extend(&state.replicas));
        for id in replicas.iter().filter(|id| **id != leader) {
            let broker = image.cluster().broker(*id).filter(|broker| broker.is_active());
            let Some(broker_epoch) = broker.map(|broker| broker.broker_epoch) else { continue };
            let known = before.get(id).filter(|known| known.broker_epoch == broker_epoch);
            let status = FetchStatus::Overdue;
            let new = FollowerActivity { broker_epoch, expected_since: now, status };
            self.followers.insert(*id, known.copied().unwrap_or(new));
        }
    }

    /// Updates each follower's status. `has_fetched` says whether a broker sent a request within
    /// the given time.
    pub fn update(&mut self, now: Duration, has_fetched: impl Fn(BrokerId, Duration) -> bool) {
        for (id, follower) in &mut self.followers {
            let is_new = now.saturating_sub(follower.expected_since) <= SILENT_AFTER;
            follower.status = if has_fetched(*id, OVERDUE_AFTER) {
                FetchStatus::Fetching
            } else if is_new || has_fetched(*id, SILENT_AFTER) {
                FetchStatus::Overdue
            } else {
                FetchStatus::Silent
            };
        }
    }

    /// Returns the followers that have stopped fetching.
    pub fn silent(&self) -> Vec<BrokerId> {
        let silent = self.followers.iter().filter(|(_, it)| it.status == FetchStatus::Silent);
        silent.map(|(id, _)| *id).collect()
    }

    /// Returns whether all followers of a partition may be about to count as silent. The leader
    /// then delays shrinking the ISR, because a follower that has left it may not be eligible to
    /// take over.
    pub fn may_become_isolated(&self, state: &PartitionRegistration) -> bool {
        let statuses = || self.statuses(&state.replicas);
        statuses().count() >= 2
            && statuses().all(|status| status != FetchStatus::Fetching)
            && statuses().any(|status| status == FetchStatus::Overdue)
    }

    /// Returns whether the controller may be able to elect a silent member of the partition's ELR.
    pub fn has_silent_candidate(&self, state: &PartitionRegistration) -> bool {
        self.statuses(&state.replicas).count() >= 2
            && self.statuses(&state.elr).any(|status| status == FetchStatus::Silent)
    }

    fn statuses(&self, ids: &[BrokerId]) -> impl Iterator<Item = FetchStatus> {
        ids.iter().filter_map(|id| Some(self.followers.get(id)?.status))
    }
}
