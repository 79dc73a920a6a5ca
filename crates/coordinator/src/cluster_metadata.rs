//! What a shard knows about the cluster: its topics, and the settings of its groups.

use std::{collections::BTreeSet, fmt, ops::Deref, sync::Arc};

use tidelog_types::{
    LeaderEpoch, Offset, TopicId,
    group_config::GroupConfig,
    mirror::{OffsetOrigin, PartitionMirror},
};

use crate::record::OffsetCommitValue;

/// An immutable snapshot of the cluster's metadata.
pub trait ClusterMetadata: Send + Sync {
    /// Returns a number that rises with every change of the metadata.
    fn version(&self) -> u64;

    /// Returns a topic's id and its number of partitions.
    fn topic(&self, name: &str) -> Option<(TopicId, i32)>;

    /// Returns the name of the topic with this id.
    fn topic_name(&self, topic_id: TopicId) -> Option<&str>;

    /// Returns a partition's leader epoch, if it is known.
    fn leader_epoch(&self, _topic: &str, _partition: i32) -> Option<LeaderEpoch> {
        None
    }

    /// Returns whether a topic's retention waits for this group.
    fn is_held_for(&self, _topic: &str, _group_id: &str) -> bool {
        false
    }

    /// Returns whether a mirror's way back has this group, whose offsets then never expire.
    fn is_way_back(&self, _group_id: &str) -> bool {
        false
    }

    /// Returns the groups for which the retention of any topic waits.
    fn named_groups(&self) -> BTreeSet<&str> {
        BTreeSet::new()
    }

    /// Returns the state of a partition that is or was mirrored.
    fn mirrored(&self, _topic: &str, _partition: i32) -> Option<MirroredPartition> {
        None
    }
    /// Returns a group's effective settings. The group need not exist.
    fn group_config(&self, group_id: &str) -> GroupConfig;
}

/// What a shard knows about a partition that is or was mirrored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MirroredPartition {
    /// Its first leader epoch, and its phase.
    pub state: PartitionMirror,
    /// The number of rounds that its mirror has completed, or 0 once that is deleted.
    pub rounds: u64,
    /// When its promotion began, in milliseconds since 1970.
    pub promoted_ms: Option<i64>,
    /// Whether that promotion was forced.
    pub is_forced: bool,
}

impl MirroredPartition {
    /// Returns what has written an offset. A copy without an origin is known by its epoch.
    pub(crate) fn origin_of(&self, value: &OffsetCommitValue) -> OffsetOrigin {
        let is_copied = value.origin == OffsetOrigin::Client
            && value.leader_epoch == self.state.copied_offset_epoch()
            && self.promoted_ms.is_none_or(|ms| value.commit_timestamp_ms < ms);
        if is_copied { OffsetOrigin::Mirror } else { value.origin }
    }

    /// Returns the cut-over offset, if an offset from before the promotion lies beyond it. It
    /// refers to records that only the source has, so the group would skip new ones.
    pub(crate) fn lowered(&self, value: &OffsetCommitValue) -> Option<Offset> {
        let is_early = match value.origin {
            OffsetOrigin::Mirror | OffsetOrigin::EarlyClient { .. } => self.is_forced,
            OffsetOrigin::LateClient { .. } => false,
            // A stored offset without an origin may be from before the promotion too.
            OffsetOrigin::Client => {
                (self.is_forced || self.state.is_source_epoch(value.leader_epoch))
                    && self.promoted_ms.is_some_and(|ms| value.commit_timestamp_ms < ms)
            }
        };
        let cut_over = self.state.cut_over()?.offset;
        (is_early && value.offset > cut_over).then_some(cut_over)
    }
}

/// A shard's current snapshot. Snapshots of the same version are equal.
#[derive(Clone)]
pub(crate) struct MetadataSnapshot(pub(crate) Arc<dyn ClusterMetadata>);

/// The metadata of a shard that is still loading.
struct EmptyCluster;

impl ClusterMetadata for EmptyCluster {
    fn version(&self) -> u64 {
        0
    }

    fn topic(&self, _: &str) -> Option<(TopicId, i32)> {
        None
    }

    fn topic_name(&self, _: TopicId) -> Option<&str> {
        None
    }

    fn group_config(&self, _: &str) -> GroupConfig {
        GroupConfig::default()
    }
}

impl Default for MetadataSnapshot {
    fn default() -> MetadataSnapshot {
        MetadataSnapshot(Arc::new(EmptyCluster))
    }
}

impl Deref for MetadataSnapshot {
    type Target = dyn ClusterMetadata;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl PartialEq for MetadataSnapshot {
    fn eq(&self, other: &MetadataSnapshot) -> bool {
        self.version() == other.version()
    }
}

impl Eq for MetadataSnapshot {}

impl fmt::Debug for MetadataSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "metadata version {}", self.version())
    }
}
