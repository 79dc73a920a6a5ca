//! A topic's partitions with their leaders and offline replicas, as metadata responses report them.

use std::ops::Range;

use kafka_protocol::messages::BrokerId as WireBrokerId;
use tidelog_metadata::{
    MetadataImage, image::TopicImage, is_internal_topic, record::PartitionRegistration,
};
use tidelog_protocol::metadata_responses::{PartitionMetadata, TopicMetadata};
use tidelog_types::{BrokerId, ErrorCode};

use super::reachable_brokers::ReachableBrokers;

/// Describes a topic for a client on one listener, with those of these partitions that exist.
pub(crate) fn describe_topic<'a>(
    image: &MetadataImage,
    reachable: &ReachableBrokers<'_>,
    topic: &'a TopicImage,
    indexes: Range<usize>,
) -> TopicMetadata<'a> {
    let partitions = topic.partitions().skip(indexes.start).take(indexes.len());
    let partitions =
        partitions.map(|(index, state)| describe_partition(image, reachable, index, state));
    TopicMetadata {
        error_code: ErrorCode::None,
        name: Some(topic.name()),
        topic_id: Some(topic.topic_id()),
        is_internal: is_internal_topic(topic.name()),
        partitions: partitions.collect(),
        authorized_operations: None,
    }
}

fn describe_partition<'a>(
    image: &MetadataImage,
    reachable: &ReachableBrokers<'_>,
    index: i32,
    registration: &'a PartitionRegistration,
) -> PartitionMetadata<'a> {
    let is_alive = |id| image.cluster().broker(id).is_some_and(|broker| !broker.fenced);
    let (error_code, leader) = match registration.leader {
        Some(id) if reachable.has(id) => (ErrorCode::None, Some(id)),
        Some(id) if is_alive(id) => (ErrorCode::ListenerNotFound, None),
        Some(_) | None => (ErrorCode::LeaderNotAvailable, None),
    };
    PartitionMetadata {
        error_code,
        index,
        leader,
        leader_epoch: registration.leader_epoch,
        replicas: &registration.replicas,
        isr: &registration.isr,
        elr: &registration.elr,
        // Kafka lists the last known ELR only while the partition has no leader.
        last_known_elr: registration.leader.map_or(&registration.last_known_elr[..], |_| &[]),
        offline: registration.replicas.iter().copied().filter(|id| !reachable.has(*id)).collect(),
    }
}

/// Converts broker ids to their wire type.
pub(crate) fn wire_ids(ids: &[BrokerId]) -> Vec<WireBrokerId> {
    ids.iter().map(|id| WireBrokerId(id.0)).collect()
}
