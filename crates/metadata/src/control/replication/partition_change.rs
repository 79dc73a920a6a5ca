//! Recomputes a partition's leader, ISR and ELR after a broker or replica changes (KIP-966). Every
//! plan that changes a partition goes through this module.

use tidelog_types::{BrokerId, LeaderEpoch, PartitionEpoch, TopicId};

use crate::{
    MinInsync,
    broker_connectivity::Reachability,
    image::ClusterImage,
    record::{LeaderRecoveryState, PartitionChange, PartitionRegistration},
};

/// The inputs to a topic's leader elections: its settings, and the connectivity between brokers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ElectionRules<'a> {
    /// `min.insync.replicas`
    pub min_insync_replicas: MinInsync,
    /// Whether a replica that lacks records may be elected if no other can.
    /// `unclean.leader.election.enable`
    pub may_lose_records: bool,
    /// Of equally eligible replicas, the one that the most followers reach is elected.
    pub reachability: &'a Reachability,
    /// In a tie, the broker that is replaying the fewest partitions of this topic is elected.
    pub topic_id: Option<TopicId>,
    /// Whether a replica that stays has verified its log, so that a reduction may end.
    pub is_verified: bool,
}

impl ElectionRules<'_> {
    /// Returns how many of the topic's partitions a broker is replaying.
    fn replays_on(&self, broker_id: BrokerId) -> usize {
        let replaying = self.reachability.replaying(broker_id).iter();
        replaying.filter(|replica| Some(replica.topic_id) == self.topic_id).count()
    }
}

impl PartitionRegistration {
    /// Returns the effective minimum ISR size for the `configured` value, capped at the number of
    /// replicas. Replicas that a reassignment is still adding don't count, so the partition stays
    /// writable while it gains replicas.
    #[must_use]
    pub fn min_insync_replicas(&self, configured: impl Into<MinInsync>) -> usize {
        let existing = self.replicas.len() - self.adding_replicas.len();
        let configured = configured.into().for_replicas(existing);
        usize::try_from(configured).unwrap_or(usize::MAX).clamp(1, existing.max(1))
    }

    /// Returns the members of the ISR and the ELR, which have every acknowledged record, in
    /// assignment order.
    pub fn isr_and_elr(&self) -> impl Iterator<Item = BrokerId> {
        let is_complete = |id: &BrokerId| self.isr.contains(id) || self.elr.contains(id);
        self.replicas.iter().copied().filter(is_complete)
    }

    /// Whether fewer replicas are in sync than the partition had before any reassignment (KIP-352).
    #[must_use]
    pub fn is_under_replicated(&self) -> bool {
        self.isr.len() + self.adding_replicas.len() < self.replicas.len()
    }

    /// Returns the replicas that the partition has once its reassignment, if any, is complete.
    #[must_use]
    pub fn target_replicas(&self) -> Vec<BrokerId> {
        self.replicas.iter().copied().filter(|id| !self.removing_replicas.contains(id)).collect()
    }

    /// Whether a reassignment is adding this replica, and it is not in sync yet.
    #[must_use]
    pub fn is_copying_to(&self, broker_id: BrokerId) -> bool {
        self.adding_replicas.contains(&broker_id) && !self.isr.contains(&broker_id)
    }

    /// Whether replicas are being added or removed.
    #[must_use]
    pub fn is_reassigning(&self) -> bool {
        !self.adding_replicas.is_empty() || !self.removing_replicas.is_empty()
    }
}

/// Updates a partition's leader, ISR and ELR for the given state of the brokers, and completes its
/// reassignment if possible.
///
/// On entry, `isr` and `elr` must hold only replicas with all acknowledged records. Replicas that
/// leave an ISR below the minimum join the ELR, because the high watermark doesn't advance then.
pub(crate) fn update_leader_and_isr(
    state: &mut PartitionRegistration,
    cluster: &ClusterImage,
    rules: ElectionRules,
) {
    if state.leader.is_some() {
        // Stored metadata may have a leader for a partition that is still marked as recovering.
        state.leader_recovery_state = LeaderRecoveryState::Recovered;
    }
    let mut complete: Vec<BrokerId> = state.isr_and_elr().collect();
    state.isr.retain(|id| state.replicas.contains(id) && cluster.is_active(*id));
    if finish_reassignment(state, rules) {
        complete.retain(|id| state.replicas.contains(id));
    }
    if state.isr.is_empty() && !state.awaits_best_log() {
        if let Some(candidate) = clean_candidate(state, &complete, cluster, rules.reachability) {
            state.isr.push(candidate);
        } else if rules.may_lose_records && state.replicas.iter().any(|id| cluster.is_active(*id)) {
            state.leader_recovery_state = LeaderRecoveryState::Recovering;
        }
    }
    if !state.leader.is_some_and(|leader| state.isr.contains(&leader)) {
        let in_sync = state.replicas.iter().copied().filter(|id| state.isr.contains(id));
        let mut in_sync = Vec::from_iter(in_sync);
        in_sync.sort_by_key(|id| rules.replays_on(*id));
        state.leader = rules.reachability.best_leader(in_sync.into_iter(), state, cluster);
    }
    state.last_known_elr.retain(|id| state.replicas.contains(id) && !state.isr.contains(id));
    state.elr.clear();
    if state.isr.len() < state.min_insync_replicas(rules.min_insync_replicas) {
        state.elr = complete.into_iter().filter(|id| !state.isr.contains(id)).collect();
    }
}

/// Chooses a replica that can lead without data loss when the ISR is empty. If no active replica
/// qualifies, a leader in controlled shutdown keeps leading until it stops.
fn clean_candidate(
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
    if !state.is_reassigning() || !state.adding_replicas.iter().all(|id| state.isr.contains(id)) {
        return false;
    }
    if state.is_reducing() && !rules.is_verified {
        return false; // see `finish_reductions`
    }
    let mut finished = state.clone();
    let removed = std::mem::take(&mut finished.removing_replicas);
    finished.replicas.retain(|id| !removed.contains(id));
    finished.isr.retain(|id| !removed.contains(id));
    finished.adding_replicas.clear();
    if finished.isr.len() < finished.min_insync_replicas(rules.min_insync_replicas) {
        return false;
    }
    let removes_leader =
        state.leader.is_some_and(|id| state.isr.contains(&id) && removed.contains(&id));
    if removes_leader && finished.isr.iter().all(|id| rules.replays_on(*id) > 0) {
        return false; // see `finish_waiting_moves`
    }
    *state = finished;
    true
}

/// Builds the record for the difference between two partition states, with bumped epochs. Returns
/// `None` if nothing changed.
pub(crate) fn diff_partition(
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
    // The directories of the new replicas are unknown.
    let clears_directories = replicas.is_some() && !before.directories.is_empty();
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
        directories: clears_directories.then(Vec::new),
        ..unchanged.clone()
    };
    (change != unchanged).then_some(change)
}

/// Returns the leader epoch for the partition's next leader, or for the same leader after a
/// restart.
pub(crate) fn next_leader_epoch(state: &PartitionRegistration) -> LeaderEpoch {
    LeaderEpoch(state.leader_epoch.0 + 1)
}
