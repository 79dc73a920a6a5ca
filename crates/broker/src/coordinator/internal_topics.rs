//! The coordinators' topics, and the requests that create them.

use tidelog_coordinator::{GroupShard, partition_for};
use tidelog_metadata::{Controller, CreateTopic, MetadataImage, MetadataRecord};
use tidelog_types::TopicIdPartition;
use tracing::{info, warn};

use super::{runtime::shard_trait::Shard as _, transaction::TRANSACTION_STATE_TOPIC};
use crate::{common::random_uuid, config::NodeSettings};

/// Kafka's default number of partitions for both topics.
const DEFAULT_PARTITIONS: i32 = 50;

/// The kinds of coordinator that clients can look for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CoordinatorKind {
    Group,
    Transaction,
}

impl CoordinatorKind {
    /// Returns the topic whose partition leaders are the coordinators of this kind.
    pub fn topic(self) -> &'static str {
        match self {
            CoordinatorKind::Group => GroupShard::TOPIC,
            CoordinatorKind::Transaction => TRANSACTION_STATE_TOPIC,
        }
    }

    /// Returns the kinds whose topics a client of this kind needs and the cluster lacks. A producer
    /// adds a group's partition to its transaction before it looks for that group's coordinator.
    pub fn missing(self, image: &MetadataImage) -> impl Iterator<Item = CoordinatorKind> {
        let needed: &[_] = match self {
            CoordinatorKind::Group => &[CoordinatorKind::Group],
            CoordinatorKind::Transaction => &[CoordinatorKind::Group, CoordinatorKind::Transaction],
        };
        needed.iter().copied().filter(|kind| image.topics().get(kind.topic()).is_none())
    }

    /// Returns the request that creates this kind's topic.
    pub fn topic_to_create(self, node: &NodeSettings, image: &MetadataImage) -> CreateTopic {
        let alive = image.cluster().alive().filter(|it| image.is_open(it.broker_id)).count();
        let settings = &node.broker;
        let (num_partitions, wanted, factor_key) = match self {
            CoordinatorKind::Group => {
                let wanted = settings.offsets_topic_replication_factor;
                (settings.offsets_topic_num_partitions, wanted, "offsets.topic.replication.factor")
            }
            CoordinatorKind::Transaction => {
                let wanted = settings.transaction_state_log_replication_factor;
                let key = "transaction.state.log.replication.factor";
                (settings.transaction_state_log_num_partitions, wanted, key)
            }
        };
        let (topic, replication_factor) = (self.topic(), replication_factor(wanted, alive));
        match (replication_factor < wanted, node.is_explicit(factor_key)) {
            (true, true) => {
                warn!(
                    topic,
                    replication_factor,
                    "too few brokers for {factor_key}={wanted}: using a lower replication factor"
                );
            }
            (true, false) => {
                info!(
                    topic,
                    replication_factor,
                    "there are too few brokers for {wanted} replicas: using a lower replication \
                     factor"
                );
            }
            (false, _) => {}
        }
        info!(topic, partitions = num_partitions, "a client needs an internal topic: creating it");
        CreateTopic {
            name: topic.to_owned(),
            num_partitions,
            replication_factor: i16::try_from(replication_factor).unwrap_or(i16::MAX),
            assignments: Vec::new(),
            configs: self.topic_configs(node),
            is_internal: true,
        }
    }

    fn topic_configs(self, node: &NodeSettings) -> Vec<(String, Option<String>)> {
        let config = |key: &str, value: &dyn ToString| (key.to_owned(), Some(value.to_string()));
        let (settings, mut configs) = (&node.broker, Vec::new());
        configs.extend([
            config("cleanup.policy", &"compact"),
            config("compression.type", &"producer"),
        ]);
        match self {
            CoordinatorKind::Group => {
                configs.push(config("segment.bytes", &settings.offsets_topic_segment_bytes));
            }
            CoordinatorKind::Transaction => configs.extend([
                config("segment.bytes", &settings.transaction_state_log_segment_bytes),
                config("min.insync.replicas", &settings.transaction_state_log_min_isr),
            ]),
        }
        configs
    }
}

/// Completes a client's request for a coordinator's topic. The client may choose its partitions and
/// replicas, as in Kafka. The controller refuses other settings, which could delete offsets, and
/// more partitions than the broker would choose, because no limit counts them.
pub(crate) fn admit_internal_topic(
    mut topic: CreateTopic,
    node: &NodeSettings,
    image: &MetadataImage,
) -> CreateTopic {
    let kind = match topic.name.as_str() {
        GroupShard::TOPIC => CoordinatorKind::Group,
        TRANSACTION_STATE_TOPIC => CoordinatorKind::Transaction,
        _ => return topic,
    };
    let configs = kind.topic_configs(node);
    let configured = match kind {
        CoordinatorKind::Group => node.broker.offsets_topic_num_partitions,
        CoordinatorKind::Transaction => node.broker.transaction_state_log_num_partitions,
    };
    let partitions = i64::from(topic.num_partitions).max(topic.assignments.len() as i64);
    if partitions > configured.max(DEFAULT_PARTITIONS).into()
        || !topic.configs.iter().all(|config| configs.contains(config))
    {
        return topic;
    }
    let has_defaults = topic.num_partitions == -1 || topic.replication_factor == -1;
    if has_defaults && topic.assignments.is_empty() && image.topics().get(&topic.name).is_none() {
        let own = kind.topic_to_create(node, image);
        if topic.num_partitions == -1 {
            topic.num_partitions = own.num_partitions;
        }
        if topic.replication_factor == -1 {
            topic.replication_factor = own.replication_factor;
        }
    }
    CreateTopic { configs, is_internal: true, ..topic }
}

/// Caps the configured replication factor at the number of live brokers that take new replicas.
fn replication_factor(wanted: i32, alive: usize) -> i32 {
    wanted.min(i32::try_from(alive).unwrap_or(i32::MAX)).max(1)
}

/// Returns the plan that creates the offsets topic, unless it exists. A client may be faster, and
/// any other failure shows when offsets are sent to a coordinator.
pub(crate) fn plan_offsets_topic(
    node: &NodeSettings,
    image: &MetadataImage,
) -> Option<impl FnOnce(&Controller) -> Vec<MetadataRecord> + use<>> {
    let topics = [CoordinatorKind::Group.missing(image).next()?.topic_to_create(node, image)];
    Some(move |controller: &Controller| {
        controller.create_topics(&topics, false, &mut random_uuid).records
    })
}

/// Returns the partition of the offsets topic that stores a group.
pub(crate) fn group_shard_of(image: &MetadataImage, group_id: &str) -> Option<TopicIdPartition> {
    let topic = image.topics().get(GroupShard::TOPIC)?;
    let partition = partition_for(group_id, topic.partition_count());
    Some(TopicIdPartition { topic_id: topic.topic_id(), partition })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_are_no_more_replicas_than_brokers() {
        for (wanted, alive, expected) in [(3, 1, 1), (3, 5, 3), (1, 3, 1), (3, 0, 1)] {
            assert_eq!(replication_factor(wanted, alive), expected, "{wanted} of {alive}");
        }
    }
}
