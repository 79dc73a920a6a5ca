//! Runs the balancer on a copy of the image, so that a large plan doesn't delay the controller.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidelog_balancer::{Broker, Goal, Layout, Move, Partition, Placement, Skipped};
use tidelog_types::{BrokerId, TopicIdPartition};

use super::copying;
use crate::{MetadataImage, Reassignment, image::TopicImage, record::PartitionRegistration};

/// One broker's report of its disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// The free space, if the file system reports it.
    pub free_bytes: Option<u64>,
    /// The size of each replica.
    pub replica_bytes: Vec<(TopicIdPartition, u64)>,
}

/// The states of the brokers that a plan depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PlanningRules {
    pub active: BTreeMap<BrokerId, Placement>,
    /// The brokers that must lose their replicas, because they are decommissioned or gone.
    pub leaving: BTreeSet<BrokerId>,
    /// The brokers that have been down for too long to wait for them as the target of a move.
    pub unresponsive: BTreeSet<BrokerId>,
    pub may_balance: bool,
}

/// Everything that a plan needs except the brokers' disk usage. It can run on any thread.
#[derive(Debug)]
pub struct PlanningJob {
    image: MetadataImage,
    rules: PlanningRules,
    goal: Goal,
}

/// The result of a [`PlanningJob`].
#[derive(Debug)]
pub struct MovePlan {
    pub(super) rules: PlanningRules,
    pub(super) moves: Vec<PlannedMove>,
    pub(super) skipped: Vec<Skipped>,
    /// Whether a broker didn't report its disk usage.
    pub(super) lacks_sizes: bool,
}

/// A move, and the state of its partition when it was planned.
#[derive(Debug)]
pub(super) struct PlannedMove {
    topic: Arc<TopicImage>,
    partition: i32,
    target: Vec<BrokerId>,
}

impl PlanningJob {
    pub(super) fn new(image: MetadataImage, rules: PlanningRules, goal: Goal) -> PlanningJob {
        PlanningJob { image, rules, goal }
    }

    /// Returns the brokers to request the disk usage from.
    #[must_use]
    pub fn brokers(&self) -> Vec<BrokerId> {
        self.rules.active.keys().copied().collect()
    }

    /// Plans the moves. Required moves are planned with whatever sizes are known. Balancing needs
    /// every broker's report, because a wrong size would cause moves that the next plan undoes.
    #[must_use]
    pub fn run(self, usage: &BTreeMap<BrokerId, DiskUsage>) -> MovePlan {
        let lacks_sizes = self.rules.active.keys().any(|id| !usage.contains_key(id));
        let goal = if lacks_sizes { Goal::Required } else { self.goal };
        let plan = tidelog_balancer::plan(&self.layout(usage), goal);
        let planned = |Move { topic, partition, to, .. }| {
            let topic = self.image.topics().get(&topic).expect("cannot balance an unknown topic");
            PlannedMove { topic: Arc::clone(topic), partition, target: to }
        };
        let moves = plan.moves.into_iter().map(planned).collect();
        MovePlan { rules: self.rules, moves, skipped: plan.skipped, lacks_sizes }
    }

    fn layout(&self, usage: &BTreeMap<BrokerId, DiskUsage>) -> Layout {
        let mut sizes = BTreeMap::new();
        for (id, bytes) in usage.values().flat_map(|disk| &disk.replica_bytes) {
            let largest: &mut u64 = sizes.entry(*id).or_default();
            *largest = (*largest).max(*bytes);
        }
        let size_of = |id| sizes.get(&id).copied().unwrap_or_default();
        let mut layout = self.image.layout(size_of, |id| usage.get(&id)?.free_bytes);
        for id in &self.rules.leaving {
            drain(&mut layout.brokers, *id);
        }
        // A rebuild has waited long enough, and balancing restores the racks afterwards.
        if self.rules.leaving.iter().any(|id| self.image.placement(*id) != Placement::Draining) {
            for broker in layout.brokers.iter_mut().filter(|broker| !broker.is_alive) {
                if broker.placement == Placement::Open {
                    broker.placement = Placement::Cordoned;
                }
            }
        }
        let states = self.image.topics().iter().flat_map(|topic| topic.partitions());
        for (partition, (_, state)) in layout.partitions.iter_mut().zip(states) {
            if state.is_reassigning() {
                reserve_space(&mut layout.brokers, state, partition.size_bytes);
                self.reopen_if_stuck(partition, state);
            }
        }
        layout
    }

    /// Lets the plan change a reassignment in progress, but only one that keeps a replica on a
    /// leaving broker and can't end as it is. The replication factor of its target stays.
    fn reopen_if_stuck(&self, partition: &mut Partition, state: &PartitionRegistration) {
        let PlanningRules { leaving, unresponsive, .. } = &self.rules;
        let is_lost = |id: &BrokerId| leaving.contains(id) || unresponsive.contains(id);
        let lost: Vec<_> = copying(state).filter(is_lost).collect();
        // With all copies done, it waits for `min.insync.replicas` among the replicas that stay.
        let is_stuck = !lost.is_empty() || copying(state).next().is_none();
        if is_stuck && state.replicas.iter().any(|id| leaving.contains(id)) {
            partition.is_movable = true;
            // A partition that shrinks may need no replacement. Without its leaving replica it
            // would look finished, and no move would end the reassignment.
            let staying = partition.replicas.iter().filter(|id| !leaving.contains(id)).count();
            let only_shrinks = staying >= partition.replication_factor
                && lost.iter().all(|id| leaving.contains(id));
            if !only_shrinks {
                partition.replicas.retain(|id| !lost.contains(id));
            }
        }
    }
}

impl PlannedMove {
    /// Returns the brokers that must copy the partition.
    pub fn new_replicas(&self) -> impl Iterator<Item = BrokerId> {
        let before = self.before();
        self.target.iter().copied().filter(|id| !before.replicas.contains(id))
    }

    /// Whether the partition still has a leader, and the assignment that the move was planned from.
    pub fn is_current(&self, image: &MetadataImage) -> bool {
        let id = TopicIdPartition { topic_id: self.topic.topic_id(), partition: self.partition };
        let before = self.before();
        image.topics().partition(id).is_some_and(|now| {
            now.leader.is_some()
                && now.replicas == before.replicas
                && now.removing_replicas == before.removing_replicas
        })
    }

    pub fn reassignment(&self) -> Reassignment {
        let topic = self.topic.name().to_owned();
        Reassignment { topic, partition: self.partition, replicas: Some(self.target.clone()) }
    }

    fn before(&self) -> &PartitionRegistration {
        self.topic.partition(self.partition).expect("cannot balance an unknown partition")
    }
}

/// Marks a broker as draining. It may have been unregistered while it had replicas.
fn drain(brokers: &mut Vec<Broker>, id: BrokerId) {
    let placement = Placement::Draining;
    match brokers.iter_mut().find(|broker| broker.id == id) {
        Some(broker) => broker.placement = placement,
        None => {
            brokers.push(Broker { id, rack: None, is_alive: false, placement, free_bytes: None })
        }
    }
}

/// Subtracts what a reassignment in progress may still copy from its targets' free space.
fn reserve_space(brokers: &mut [Broker], state: &PartitionRegistration, size_bytes: u64) {
    for broker in brokers.iter_mut().filter(|broker| copying(state).any(|id| id == broker.id)) {
        broker.free_bytes = broker.free_bytes.map(|free| free.saturating_sub(size_bytes));
    }
}
