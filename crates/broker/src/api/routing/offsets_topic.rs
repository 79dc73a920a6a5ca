//! Finds `__consumer_offsets`, and the partition of it that stores a group.

use tidelog_coordinator::partition_for;
use tidelog_metadata::MetadataImage;
use tidelog_types::TopicId;

/// Kafka's name for the offsets topic.
pub(crate) const OFFSETS_TOPIC: &str = "__consumer_offsets";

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
