//! What follows for a partition once somebody's standing has changed: who leads it, who is in sync,
//! and who else has every acknowledged record (KIP-966). All plans about partitions end here.

use tidelog_types::{BrokerId, LeaderEpoch, PartitionEpoch, TopicId};

use crate::{
    MinInsync,
    image::ClusterImage,
    reachability::Reachability,
    record::{LeaderRecoveryState, PartitionChange, PartitionRegistration},
};

/// What decides about a topic's leaders: its settings, and the links between brokers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ElectionRules<'a> {
    /// `min.insync.replicas`
    pub min_insync_replicas: MinInsync,
    /// Whether a replica that lacks records may lead where nobody else can.
    /// `unclean.leader.election.enable`
    pub may_lose_records: bool,
    /// Of equally eligible replicas, the one that the most followers reach is elected.
    pub reachability: &'a Reachability,
}

impl PartitionRegistration {
    /// Replicas that must be in sync before the high watermark moves, where the topic asks for
    /// `configured` ones. Those that a reassignment adds do not count before it is done: a
    /// partition can be written to while it gets more replicas.
    #[must_use]
    pub fn min_insync_replicas(&self, configured: impl Into<MinInsync>) -> usize {
        let settled = self.replicas.len() - self.adding_replicas.len();
        let configured = configured.into().for_replicas(settled);
        usize::try_from(configured).unwrap_or(usize::MAX).clamp(1, settled.max(1))
    }

    /// The replicas that have every acknowledged record, the preferred ones first.
    pub fn complete(&self) -> impl Iterator<Item = BrokerId> {
        let is_complete = |id: &BrokerId| self.isr.contains(id) || self.elr.contains(id);
        self.replicas.iter().copied().filter(is_complete)
    }

    /// Whether fewer replicas are in sync than the partition had before any reassignment (KIP-352).
    #[must_use]
    pub fn is_under_replicated(&self) -> bool {
        self.isr.len() + self.adding_replicas.len() < self.replicas.len()
    }

    /// Whether replicas are being added or removed.
    #[must_use]
    pub fn is_reassigned(&self) -> bool {
        !self.adding_replicas.is_empty() || !self.removing_replicas.is_empty()
    }
}

/// Brings a partition in line with the brokers as they are from now on.
///
/// `isr` and `elr` hold whoever is complete; whoever lost records was taken out before. While too
/// few replicas are in sync the high watermark stands, so that those who leave stay complete.
pub(crate) fn settle(
    state: &mut PartitionRegistration,
    cluster: &ClusterImage,
    rules: ElectionRules,
) {
    if state.leader.is_some() {
        // A controller of an older release elects a leader without resetting this.
        state.leader_recovery_state = LeaderRecoveryState::Recovered;
    }
    let mut complete: Vec<BrokerId> = state.complete().collect();
    state.isr.retain(|id| state.replicas.contains(id) && cluster.is_active(*id));
    if finish_reassignment(state, rules) {
        complete.retain(|id| state.replicas.contains(id));
    }
    if state.isr.is_empty() && !state.awaits_best_log() {
        if let Some(heir) = heir(state, &complete, cluster, rules.reachability) {
            state.isr.push(heir);
        } else if rules.may_lose_records && state.replicas.iter().any(|id| cluster.is_active(*id)) {
            state.leader_recovery_state = LeaderRecoveryState::Recovering;
        }
    }
    if !state.leader.is_some_and(|leader| state.isr.contains(&leader)) {
        let in_sync = state.replicas.iter().copied().filter(|id| state.isr.contains(id));
        state.leader = rules.reachability.best_leader(in_sync, state, cluster);
    }
    state.last_known_elr.retain(|id| state.replicas.contains(id) && !state.isr.contains(id));
    state.elr.clear();
    if state.isr.len() < state.min_insync_replicas(rules.min_insync_replicas) {
        state.elr = complete.into_iter().filter(|id| !state.isr.contains(id)).collect();
    }
}

/// Who can lead without a loss where nobody in sync can. A leader that is about to stop goes on
/// until then if nobody takes over.
fn heir(
    state: &PartitionRegistration,
    complete: &[BrokerId],
    cluster: &ClusterImage,
    reachability: &Reachability,
) -> Option<BrokerId> {
    let is_alive = |id: BrokerId| cluster.broker(id).is_some_and(|broker| !broker.fenced);
    let active = complete.iter().copied().filter(|id| cluster.is_active(*id));
    let active = reachability.best_leader(active, state, cluster);
    active.or(state.leader.filter(|leader| complete.contains(leader) && is_alive(*leader)))
}

/// Ends a reassignment once all new replicas are in sync, if that leaves `min.insync.replicas` in
/// sync. A replica that stays may be down. Returns whether it ended.
fn finish_reassignment(state: &mut PartitionRegistration, rules: ElectionRules) -> bool {
    if !state.is_reassigned() || !state.adding_replicas.iter().all(|id| state.isr.contains(id)) {
        return false;
    }
    let mut finished = state.clone();
    let removed = std::mem::take(&mut finished.removing_replicas);
    finished.replicas.retain(|id| !removed.contains(id));
    finished.isr.retain(|id| !removed.contains(id));
    finished.adding_replicas.clear();
    if finished.isr.len() < finished.min_insync_replicas(rules.min_insync_replicas) {
        return false;
    }
    *state = finished;
    true
}

/// What changed of a partition, with the epochs that follow; `None` where nothing did.
pub(crate) fn change(
    topic_id: TopicId,
    partition: i32,
    before: &PartitionRegistration,
    after: &PartitionRegistration,
) -> Option<PartitionChange> {
    let next = PartitionEpoch(before.partition_epoch.0 + 1);
    let unchanged = PartitionChange::new(topic_id, partition, next);
    let lists = |of: fn(&PartitionRegistration) -> &Vec<BrokerId>| {
        (of(before) != of(after)).then(|| of(after).clone())
    };
    let is_gone = |id: &BrokerId| !after.replicas.contains(id);
    let is_new_epoch = before.leader != after.leader || before.replicas.iter().any(is_gone);
    let replicas = lists(|state| &state.replicas);
    // Nobody has said where the new replicas lie.
    let forgets_directories = replicas.is_some() && !before.directories.is_empty();
    let change = PartitionChange {
        leader_epoch: is_new_epoch.then(|| next_leader_epoch(before)),
        leader: (before.leader != after.leader).then_some(after.leader),
        replicas,
        isr: lists(|state| &state.isr),
        elr: lists(|state| &state.elr),
        last_known_elr: lists(|state| &state.last_known_elr),
        adding_replicas: lists(|state| &state.adding_replicas),
        removing_replicas: lists(|state| &state.removing_replicas),
        leader_recovery_state: Some(after.leader_recovery_state)
            .filter(|state| *state != before.leader_recovery_state),
        directories: forgets_directories.then(Vec::new),
        ..unchanged.clone()
    };
    (change != unchanged).then_some(change)
}

/// The epoch of the next leader, or of the same one that began anew.
pub(crate) fn next_leader_epoch(state: &PartitionRegistration) -> LeaderEpoch {
    LeaderEpoch(state.leader_epoch.0 + 1)
}
