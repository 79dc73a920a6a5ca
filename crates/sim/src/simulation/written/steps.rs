//! The roles that a written scenario's faults can name, and the states that it can wait for.

use std::{sync::Arc, time::Duration};

use tidelog_broker::partition::Partition;
use tidelog_metadata::record::PartitionRegistration;
use tidelog_types::{BrokerId, TopicIdPartition};
use tracing::info;

use crate::{
    consumer::local_partition,
    fault_plan::{FOR_EVER, FaultKind},
    node::Running,
    scenario_config::TOPIC,
    simulation::{CONVERGENCE_TIMEOUT, Simulation},
    situation_coverage::{Situation, has_reached},
    violation::{Check, ensure, name},
};

pub const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Nodes are named by their indexes. Unless a topic is given, a role refers to the first partition
/// of [`TOPIC`].
impl Simulation {
    pub(super) fn controller(&self) -> usize {
        let controller = self.nodes.iter().position(|node| node.as_controller().is_some());
        controller.expect("the scenario needs a controller")
    }

    pub(super) fn leader(&self) -> usize {
        self.in_sync(TOPIC)[0]
    }

    /// The first follower in the ISR.
    pub(super) fn follower(&self) -> usize {
        self.in_sync(TOPIC)[1]
    }

    /// The ISR of a topic's first partition: the leader, if there is one, and then the followers in
    /// the order of the replicas.
    pub(super) fn in_sync(&self, topic: &str) -> Vec<usize> {
        let PartitionRegistration { replicas, isr, leader, .. } =
            self.model.state(self.first_partition(topic));
        let followers = replicas.iter().filter(|id| isr.contains(id) && Some(**id) != *leader);
        leader.iter().chain(followers).map(|BrokerId(id)| *id as usize - 1).collect()
    }

    pub(super) fn first_partition(&self, topic: &str) -> TopicIdPartition {
        let topic = self.model.metadata().topics().get(topic).expect("the topic must exist");
        TopicIdPartition { topic_id: topic.topic_id(), partition: 0 }
    }

    pub(super) fn replica(&self, node: usize) -> Arc<Partition> {
        let replica = local_partition(&self.nodes[node], self.first_partition(TOPIC));
        replica.expect("the node must run, and have a replica")
    }

    /// Lets simulated time pass, in which the clients go on.
    pub(super) fn run_for(&mut self, time: Duration) {
        self.run_to(self.now + time);
    }

    /// Steps the simulation until a condition holds.
    pub(super) fn wait_until(&mut self, what: &str, holds: impl Fn(&Simulation) -> bool) {
        self.repeat_until(what, holds, Simulation::step);
    }

    pub(super) fn wait_for(&mut self, situation: Situation) {
        self.wait_until(&format!("it reaches {}", name(&situation)), |_| has_reached(situation));
    }

    /// Repeats some steps, which must let time pass, until a condition holds.
    pub(super) fn repeat_until(
        &mut self,
        what: &str,
        holds: impl Fn(&Simulation) -> bool,
        steps: impl Fn(&mut Simulation),
    ) {
        info!("the scenario waits until {what}");
        let end = self.now + CONVERGENCE_TIMEOUT;
        while !holds(self) {
            ensure!(Check::ScenarioSteps, self.now < end, "timed out waiting until {what}");
            steps(self);
        }
    }

    pub(super) fn wait_until_in_sync(&mut self) {
        self.wait_until("three nodes vote, and all have the metadata and the records", |world| {
            let topics = world.model.metadata().topics().iter();
            let mut partitions = topics.flat_map(|topic| topic.partitions());
            let index = world.model.metadata().index();
            let is_current = |it: &Running| it.broker.published().index() == index;
            world.nodes.iter().all(|node| node.running.as_ref().is_some_and(is_current))
                && world.voters().is_ok()
                && partitions.all(|(_, state)| state.isr.len() == state.replicas.len())
        });
    }

    pub(super) fn wait_until_out_of_sync(&mut self, node: usize) {
        self.wait_until("a node has left the ISR", |world| !world.in_sync(TOPIC).contains(&node));
    }

    /// Kills a node, and waits until it is in sync again.
    pub(super) fn restart(&mut self, node: usize) {
        self.inject(FaultKind::Kill { node, down: ms(50) });
        self.wait_until_out_of_sync(node);
        self.wait_until_in_sync();
    }

    /// Keeps the follower from fetching until it has left the ISR, and lacks acknowledged records.
    /// Returns the follower.
    pub(super) fn leave_follower_behind(&mut self) -> usize {
        let (leader, follower) = (self.leader(), self.follower());
        self.inject(FaultKind::Firewall { from: Some(follower), to: leader, lasts: FOR_EVER });
        self.wait_until_out_of_sync(follower);
        self.run_for(ms(300));
        follower
    }
}
