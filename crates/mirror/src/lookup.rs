//! Looks up a mirror's topics in the metadata image.

use tidelog_metadata::{MetadataImage, image::mirrors::MirroredTopic};
use tidelog_types::{TopicId, TopicIdPartition};

/// A topic of this cluster that a mirror copies, or has copied.
#[derive(Debug, Clone, Copy)]
pub struct TopicCopy<'a> {
    /// The topic's id in this cluster.
    pub id: TopicId,
    /// Its state in the metadata.
    pub state: &'a MirroredTopic,
}

/// Returns the topic with this name, if it is the mirror's.
#[must_use]
pub fn copy_of<'a>(image: &'a MetadataImage, mirror: &str, topic: &str) -> Option<TopicCopy<'a>> {
    let id = image.topics().get(topic)?.topic_id();
    let state = image.mirrors().topic(id)?;
    (state.mirror.as_deref() == Some(mirror)).then_some(TopicCopy { id, state })
}

/// Returns whether a topic is the mirror's, and its promotion has begun.
#[must_use]
pub fn is_promoted(image: &MetadataImage, mirror: &str, topic: &str) -> bool {
    copy_of(image, mirror, topic).is_some_and(|copy| copy.state.promoted_ms.is_some())
}

/// Returns whether a topic is mirrored, and its promotion has not begun.
#[must_use]
pub fn is_being_copied(image: &MetadataImage, id: TopicId) -> bool {
    image.mirrors().topic(id).is_some_and(|topic| topic.promoted_ms.is_none())
}

/// Returns a partition's name for messages.
#[must_use]
pub fn name_of(image: &MetadataImage, id: TopicIdPartition) -> String {
    match image.topics().get_by_id(id.topic_id) {
        Some(topic) => format!("{}-{}", topic.name(), id.partition),
        None => id.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{Cluster, IN, MIRROR, OUT};

    #[test]
    fn a_topic_belongs_to_one_mirror_and_is_copied_until_its_promotion() {
        let mut cluster = Cluster::new();
        cluster.promote(OUT);
        let image = &cluster.image;
        assert_eq!(copy_of(image, MIRROR, "in").map(|copy| copy.id), Some(IN.topic_id));
        assert!(copy_of(image, "other", "in").is_none());
        let promoted = ["in", "out", "new"].map(|topic| is_promoted(image, MIRROR, topic));
        assert_eq!(promoted, [false, true, false]);
        let ids = [IN.topic_id, OUT.topic_id, TopicId::ZERO];
        assert_eq!(ids.map(|id| is_being_copied(image, id)), [true, false, false]);
    }

    #[test]
    fn a_deleted_topics_partition_is_named_by_its_id() {
        let mut cluster = Cluster::new();
        assert_eq!(name_of(&cluster.image, IN), "in-0");
        cluster.delete(IN);
        assert_eq!(name_of(&cluster.image, IN), IN.to_string());
    }
}
