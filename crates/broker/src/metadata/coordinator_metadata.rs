//! Presents a metadata image to the coordinators' shards, which don't know the metadata crate.

use std::{collections::BTreeSet, sync::Arc};

use tidelog_coordinator::{ClusterMetadata, MirroredPartition};
use tidelog_metadata::MetadataImage;
use tidelog_protocol::extensions::mirror::WAY_BACK_GROUP_PREFIX;
use tidelog_types::{
    LeaderEpoch, TopicId, TopicIdPartition,
    group_config::GroupConfig,
    retention_hold::{RETENTION_GROUPS, group_ids},
};

use crate::config::group_config::group_config;

/// An image, and this broker's defaults for the settings of groups.
#[derive(Debug, Default)]
pub(crate) struct CoordinatorMetadata {
    pub image: Arc<MetadataImage>,
    pub group_defaults: GroupConfig,
}

impl ClusterMetadata for CoordinatorMetadata {
    fn version(&self) -> u64 {
        self.image.index()
    }

    fn topic(&self, name: &str) -> Option<(TopicId, i32)> {
        self.image.topics().get(name).map(|topic| (topic.topic_id(), topic.partition_count()))
    }

    fn topic_name(&self, topic_id: TopicId) -> Option<&str> {
        self.image.topics().get_by_id(topic_id).map(|topic| topic.name())
    }

    fn leader_epoch(&self, topic: &str, partition: i32) -> Option<LeaderEpoch> {
        Some(self.image.topics().get(topic)?.partition(partition)?.leader_epoch)
    }

    fn is_held_for(&self, topic: &str, group_id: &str) -> bool {
        let named = self.image.configs().topic(topic).find(|(key, _)| *key == RETENTION_GROUPS);
        named.is_some_and(|(_, list)| group_ids(list).any(|id| id == group_id))
    }

    fn is_way_back(&self, group_id: &str) -> bool {
        let mirror = group_id.strip_prefix(WAY_BACK_GROUP_PREFIX);
        mirror.is_some_and(|name| self.image.mirrors().get(name).is_some())
    }

    fn named_groups(&self) -> BTreeSet<&str> {
        let topics = self.image.topics().iter();
        let configs = topics.flat_map(|topic| self.image.configs().topic(topic.name()));
        let lists = configs.filter(|(key, _)| *key == RETENTION_GROUPS);
        lists.flat_map(|(_, list)| group_ids(list)).collect()
    }

    fn mirrored(&self, topic: &str, partition: i32) -> Option<MirroredPartition> {
        let mirrors = Some(self.image.mirrors()).filter(|it| it.has_topics())?;
        let topic_id = self.image.topics().get(topic)?.topic_id();
        let topic = mirrors.topic(topic_id)?;
        let mirror = topic.mirror.as_deref().and_then(|name| mirrors.get(name));
        Some(MirroredPartition {
            state: mirrors.phase(TopicIdPartition { topic_id, partition })?,
            rounds: mirror.map_or(0, |mirror| mirror.rounds),
            is_forced: topic.is_forced,
            promoted_ms: topic.promoted_ms,
        })
    }

    fn group_config(&self, group_id: &str) -> GroupConfig {
        group_config(&self.group_defaults, &self.image, group_id)
    }
}
