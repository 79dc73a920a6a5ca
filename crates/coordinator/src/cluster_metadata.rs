//! What a shard knows about the cluster: its topics, and the settings of its groups.

use std::{fmt, ops::Deref, sync::Arc};

use tidelog_types::{LeaderEpoch, TopicId, group_config::GroupConfig, mirror::PartitionMirror};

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
    /// The number of rounds that its mirror has completed.
    pub rounds: u64,
    /// When the last of them began, unless the partition is being promoted.
    pub last_round_ms: Option<i64>,
    /// When its promotion began, in milliseconds since 1970.
    pub promoted_ms: Option<i64>,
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
