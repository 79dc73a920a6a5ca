//! Which brokers take new replicas, and the image as the balancer sees it.

use tidelog_balancer::{Broker, Layout, Partition, Placement, RackMember, Racks};
use tidelog_types::{BrokerId, TopicIdPartition};

use super::{BrokerRegistration, MetadataImage, TopicImage};
use crate::{
    MIN_INSYNC, MinInsync,
    record::{ConfigResource, PartitionRegistration, ProcessRole},
};

/// The key of the broker setting that keeps new replicas off a broker (KIP-1066).
pub const CORDONED_LOG_DIRS: &str = "cordoned.log.dirs";
/// The key of the broker setting that makes the controller remove a broker from the cluster.
pub const DECOMMISSION: &str = "broker.decommission.enable";

impl MetadataImage {
    /// Returns whether a broker takes new replicas and keeps its own.
    #[must_use]
    pub fn placement(&self, broker_id: BrokerId) -> Placement {
        let own = self.configs.get(&ConfigResource::Broker(Some(broker_id)));
        let value = |key: &str| own.and_then(|own| own.get(key)).map(String::as_str);
        // A broker has one log directory, so any entry cordons the whole broker.
        let is_cordoned = match value(CORDONED_LOG_DIRS) {
            Some(dirs) => !dirs.is_empty(),
            None => self.cluster.broker(broker_id).is_some_and(|broker| broker.is_cordoned),
        };
        let is_controller = self.cluster.only_role(broker_id) == Some(ProcessRole::Controller);
        match (value(DECOMMISSION), is_cordoned || is_controller) {
            (Some("true"), _) => Placement::Draining,
            _ if is_controller && self.has_replicas(broker_id) => Placement::Draining,
            (_, true) => Placement::Cordoned,
            (_, false) => Placement::Open,
        }
    }

    /// Returns whether a broker may get new replicas.
    #[must_use]
    pub fn is_open(&self, broker_id: BrokerId) -> bool {
        self.placement(broker_id) == Placement::Open
    }

    /// Returns whether Metadata responses list a node. A controller counts while it has replicas.
    #[must_use]
    pub fn serves_clients(&self, node: &BrokerRegistration) -> bool {
        node.has_role(ProcessRole::Broker) || self.has_replicas(node.broker_id)
    }

    pub(crate) fn has_replicas(&self, broker_id: BrokerId) -> bool {
        self.topics.replica_counts().any(|(id, _)| id == broker_id)
    }

    /// Returns the brokers that are being decommissioned, and the controllers that have replicas.
    pub fn draining_brokers(&self) -> impl Iterator<Item = BrokerId> {
        let ids = self.cluster.brokers().map(|broker| broker.broker_id);
        ids.filter(|id| self.placement(*id) == Placement::Draining)
    }

    /// Returns whether a broker is being decommissioned and has no replica left.
    #[must_use]
    pub fn is_drained(&self, broker_id: BrokerId) -> bool {
        self.placement(broker_id) == Placement::Draining && !self.has_replicas(broker_id)
    }

    /// Returns a function that counts the brokers on which a partition with the given replicas can
    /// end up: the open ones, and the cordoned ones that already have a replica.
    pub(crate) fn possible_holders(&self) -> impl Fn(&[BrokerId]) -> usize {
        let open = self.cluster.brokers().filter(|broker| self.is_open(broker.broker_id)).count();
        move |replicas: &[BrokerId]| {
            open + replicas.iter().filter(|id| self.placement(**id) == Placement::Cordoned).count()
        }
    }

    /// Returns the racks of all registered nodes.
    #[must_use]
    pub fn racks(&self) -> Racks<'_> {
        Racks::new(self.cluster.brokers().map(|node| RackMember {
            id: node.broker_id,
            rack: node.rack.as_deref(),
            is_broker: self.serves_clients(node),
        }))
    }

    /// Returns whether the loss of one rack would stop a partition that is not being reassigned.
    #[must_use]
    pub fn has_rack_risk(&self) -> bool {
        let racks = self.racks();
        self.topics.iter().any(|topic| {
            topic.partitions().any(|(_, state)| {
                let replicas = state.replicas.iter().copied();
                if state.is_reassigning() || !racks.is_suspect(replicas.clone()) {
                    return false;
                }
                let min_isr = state.min_insync_replicas(self.stored_min_insync(topic.name()));
                racks.partition_risk(replicas, min_isr).is_some()
            })
        })
    }

    /// Returns a topic's `min.insync.replicas`. A cluster of several nodes has stored its default.
    fn stored_min_insync(&self, topic: &str) -> MinInsync {
        let resources = [ConfigResource::Topic(topic.to_owned()), ConfigResource::Broker(None)];
        let value = resources.iter().find_map(|it| self.configs.get(it)?.get(MIN_INSYNC));
        self.configs.min_insync(topic, value.and_then(|value| value.parse().ok()).unwrap_or(1))
    }

    /// Describes the cluster to the balancer. A partition that is being reassigned appears with its
    /// target replicas, and may not move. Internal topics, and those that are still growing,
    /// shrink to the brokers that remain after a decommission, as they grow when brokers join.
    #[must_use]
    pub fn layout(
        &self,
        size_bytes: impl Fn(TopicIdPartition) -> u64,
        free_bytes: impl Fn(BrokerId) -> Option<u64>,
    ) -> Layout {
        let describe = |broker: &BrokerRegistration| Broker {
            id: broker.broker_id,
            rack: broker.rack.clone(),
            is_alive: broker.is_active(),
            placement: self.placement(broker.broker_id),
            free_bytes: free_bytes(broker.broker_id),
        };
        let brokers = self.cluster.brokers().filter(|node| self.serves_clients(node));
        let brokers = brokers.map(|broker| describe(broker)).collect();
        let possible_holders = self.possible_holders();
        let mut partitions = Vec::new();
        for topic in self.topics.iter() {
            for (partition, state) in topic.partitions() {
                let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
                let mut described = describe_partition(topic, partition, state, size_bytes(id));
                if self.follows_cluster_size(topic.name())
                    || self.configs.is_growing(topic.topic_id())
                {
                    let holders = possible_holders(&described.replicas).max(1);
                    described.replication_factor = described.replication_factor.min(holders);
                }
                partitions.push(described);
            }
        }
        Layout { brokers, partitions }
    }
}

fn describe_partition(
    topic: &TopicImage,
    index: i32,
    state: &PartitionRegistration,
    size_bytes: u64,
) -> Partition {
    let replicas = state.target_replicas();
    Partition {
        topic: topic.name().to_owned(),
        index,
        replication_factor: replicas.len(),
        replicas,
        isr: state.isr.clone(),
        leader: state.leader,
        size_bytes,
        is_movable: !state.is_reassigning(),
    }
}
