//! Finds and creates `__consumer_offsets`, which is created when the first client needs it.

use tidelog_coordinator::partition_for;
use tidelog_metadata::{CreateTopic, CreateTopicResult, MetadataImage};
use tidelog_types::TopicId;
use tracing::{info, warn};

use super::broker::Broker;
use crate::metadata::controller_handle::{ControllerHandle, ResponseReceiver};

/// Kafka's name for the offsets topic.
pub(crate) const OFFSETS_TOPIC: &str = "__consumer_offsets";
const REPLICATION_FACTOR: &str = "offsets.topic.replication.factor";

/// Returns the offsets topic's id, if the topic exists.
pub(crate) fn find(image: &MetadataImage) -> Option<TopicId> {
    image.topics().get(OFFSETS_TOPIC).map(|topic| topic.topic_id())
}

/// Returns the offsets topic's partition count, or `None` if the topic doesn't exist.
pub(crate) fn partition_count(image: &MetadataImage) -> Option<i32> {
    image.topics().get(OFFSETS_TOPIC).map(|topic| topic.partition_count())
}

/// Returns the partition that stores a group, or `None` if the offsets topic doesn't exist.
pub(crate) fn partition_of(image: &MetadataImage, group_id: &str) -> Option<i32> {
    partition_count(image).map(|partitions| partition_for(group_id, partitions))
}

/// Requests creation of the offsets topic. A concurrent request may create it first.
pub(crate) fn create(
    broker: &Broker,
    controller: &ControllerHandle,
) -> ResponseReceiver<Vec<CreateTopicResult>> {
    let settings = &broker.settings.broker;
    let alive = broker.image.load().cluster().alive().count();
    let wanted = settings.offsets_topic_replication_factor;
    let replication_factor = replication_factor(wanted, alive);
    if replication_factor < wanted {
        let is_explicit = broker.settings.is_explicit(REPLICATION_FACTOR);
        log_reduced_factor(is_explicit, wanted, replication_factor);
    }
    let config = |key: &str, value: String| (key.to_owned(), Some(value));
    let topic = CreateTopic {
        name: OFFSETS_TOPIC.to_owned(),
        num_partitions: settings.offsets_topic_num_partitions,
        replication_factor: i16::try_from(replication_factor).unwrap_or(i16::MAX),
        assignments: Vec::new(),
        configs: vec![
            config("cleanup.policy", "compact".to_owned()),
            config("compression.type", "producer".to_owned()),
            config("segment.bytes", settings.offsets_topic_segment_bytes.to_string()),
        ],
        is_internal: true,
    };
    let partitions = topic.num_partitions;
    info!(topic = OFFSETS_TOPIC, partitions, "the first group needs a topic: creating it");
    controller.create_topics(vec![topic], false)
}

/// Caps the configured replication factor at the number of live brokers.
fn replication_factor(wanted: i32, alive: usize) -> i32 {
    wanted.min(i32::try_from(alive).unwrap_or(i32::MAX)).max(1)
}

/// Logs that the replication factor was reduced: as a warning if the operator set it explicitly.
fn log_reduced_factor(is_explicit: bool, wanted: i32, replication_factor: i32) {
    let topic = OFFSETS_TOPIC;
    match is_explicit {
        true => warn!(
            topic,
            replication_factor, "too few brokers for {REPLICATION_FACTOR}={wanted}: taking fewer"
        ),
        false => {
            info!(topic, replication_factor, "there are too few brokers for {wanted} replicas")
        }
    }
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
