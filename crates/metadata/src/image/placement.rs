//! Which brokers take new replicas, and the image as the balancer sees it.

use tidelog_balancer::{Broker, Layout, Partition, Placement};
use tidelog_types::{BrokerId, TopicIdPartition};

use super::{BrokerRegistration, MetadataImage, TopicImage};
use crate::record::{ConfigResource, PartitionRegistration};

/// The key of the broker setting that keeps new replicas off a broker (KIP-1066).
pub const CORDONED_LOG_DIRS: &str = "cordoned.log.dirs";
/// The key of the broker setting that makes the controller remove a broker from the cluster.
pub const DECOMMISSION: &str = "broker.decommission.enable";

impl MetadataImage {
    /// Returns whether a broker takes new replicas and keeps its own.
    #[must_use]
    pub fn placement(&self, broker_id: BrokerId) -> Placement {
        let own = self.configs.get(&ConfigResource::Broker(Some(broker_id)));
        let value = |key: &str| own.and_then(|own| own.get(key)).map_or("", String::as_str);
        if value(DECOMMISSION) == "true" {
            Placement::Draining
        } else if value(CORDONED_LOG_DIRS).is_empty() {
            Placement::Open
        } else {
            // A broker has one log directory, so any entry cordons the whole broker.
            Placement::Cordoned
        }
    }

    /// Describes the cluster to the balancer. A partition that is being reassigned appears with its
    /// target replicas, and may not move.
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
        let brokers = self.cluster.brokers().map(|broker| describe(broker)).collect();
        let mut partitions = Vec::new();
        for topic in self.topics.iter() {
            partitions.extend(topic.partitions().map(|(partition, state)| {
                let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
                describe_partition(topic, partition, state, size_bytes(id))
            }));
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
    let mut replicas = state.replicas.clone();
    replicas.retain(|id| !state.removing_replicas.contains(id));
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
