//! Replaces a leader that reaches the controller, but from which its followers can't fetch.

use tidelog_types::BrokerId;

use super::partition_change::ElectionRules;
use crate::{controller::Controller, record::PartitionRegistration};

/// The controller's information on whether followers can fetch from a leader that requests ISR
/// changes. The default value means that all followers fetch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaderIsolation {
    /// The brokers that have stopped fetching from the leader, by the leader's report.
    pub silent: Vec<BrokerId>,
    /// The brokers that the controller has recently received a heartbeat from. A silent follower
    /// that isn't among them may have crashed, so it must not take over.
    pub responsive: Vec<BrokerId>,
    /// The brokers that recently lost a leadership because they were isolated. They take over only
    /// partitions whose ISR they have rejoined, so that leadership doesn't go back and forth.
    pub recently_isolated: Vec<BrokerId>,
}

impl Controller {
    /// Returns the next leader and its ISR if too few followers fetch from the present leader, and
    /// enough of the other replicas can reach a complete one.
    ///
    /// The old leader leaves the ISR. So the successor's writes don't wait for it, and it is not
    /// elected as preferred leader before it has fetched from the successor.
    pub(super) fn successor_of_isolated(
        &self,
        state: &PartitionRegistration,
        rules: ElectionRules,
        isolation: &LeaderIsolation,
    ) -> Option<(BrokerId, Vec<BrokerId>)> {
        let LeaderIsolation { silent, responsive, recently_isolated } = isolation;
        // With a minimum of one, two connected replicas are still better than one.
        let followers_needed = state.min_insync_replicas(rules.min_insync_replicas).max(2) - 1;
        let is_follower =
            |id: &BrokerId| state.leader != Some(*id) && self.image.cluster().is_active(*id);
        let followers = || state.replicas.iter().copied().filter(is_follower);
        if followers().filter(|id| !silent.contains(id)).count() >= followers_needed {
            return None;
        }
        let is_usable = |id: &BrokerId| is_follower(id) && responsive.contains(id);
        let can_follow = |id: BrokerId, leader: BrokerId| {
            id != leader && is_usable(&id) && self.reachability.reaches(id, leader)
        };
        let has_enough_followers = |leader: &BrokerId| {
            followers().filter(|id| can_follow(*id, *leader)).count() >= followers_needed
        };
        let candidates = state
            .isr_and_elr()
            .filter(is_usable)
            .filter(|id| state.isr.contains(id) || !recently_isolated.contains(id));
        let mut candidates: Vec<_> = candidates.filter(has_enough_followers).collect();
        candidates.sort_by_key(|id| !state.isr.contains(id));
        let successor =
            self.reachability.best_leader(candidates.into_iter(), state, self.image.cluster())?;
        let in_sync = state.isr.iter().copied().filter(|id| can_follow(*id, successor));
        Some((successor, [successor].into_iter().chain(in_sync).collect()))
    }
}
