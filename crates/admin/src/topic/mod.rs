//! Lists, creates, describes, alters and deletes topics.

pub mod alter;
pub mod counts;
pub mod create_delete;
pub mod describe;
pub mod last_write;
pub mod retention;
pub mod schemas_topic;

use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use serde::{Serialize, Serializer};
use tidelog_client::Cluster;

use crate::{figure::Figure, figure_keys, log_dirs::LogDirs};

figure_keys!(bytes, remote_bytes);

/// A topic in the cached metadata.
pub struct ListedTopic<'a> {
    pub name: &'a str,
    pub partitions: &'a [MetadataResponsePartition],
    is_internal: bool,
}

/// A topic in a list.
#[derive(Debug, Serialize)]
pub struct TopicRow {
    pub topic: String,
    pub partitions: usize,
    /// The most replicas that a partition has.
    pub replicas: usize,
    pub internal: bool,
    pub state: ReplicaState,
    #[serde(flatten)]
    pub size: Size,
}

/// The size of one copy of a topic or a partition.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Size {
    /// On a broker's disk.
    #[serde(flatten, serialize_with = "bytes")]
    pub bytes: Figure<u64>,
    /// In the remote store. It is unknown for a topic that is not tiered.
    #[serde(flatten, serialize_with = "remote_bytes")]
    pub remote_bytes: Figure<u64>,
}

/// The state of a topic's least healthy partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaState {
    InSync,
    NotInSync,
    Offline,
}

/// Returns the topics in the cached metadata, sorted by name.
pub fn listed(cluster: &Cluster, includes_internal: bool) -> Vec<ListedTopic<'_>> {
    let shown = cluster.metadata.topics.iter().filter(|it| includes_internal || !it.is_internal);
    let mut topics = Vec::from_iter(shown.filter_map(|topic| {
        let name = topic.name.as_ref()?.as_str();
        Some(ListedTopic { name, partitions: &topic.partitions, is_internal: topic.is_internal })
    }));
    topics.sort_unstable_by_key(|topic| topic.name);
    topics.dedup_by_key(|topic| topic.name);
    topics
}

/// Returns the most replicas that one of these partitions has.
pub(crate) fn replica_count(partitions: &[MetadataResponsePartition]) -> usize {
    partitions.iter().map(|partition| partition.replica_nodes.len()).max().unwrap_or(0)
}

impl ListedTopic<'_> {
    pub fn row(&self, log_dirs: &LogDirs) -> TopicRow {
        let partitions = || self.partitions.iter();
        let state = if partitions().any(|it| it.leader_id.0 < 0) {
            ReplicaState::Offline
        } else if partitions().any(|it| it.isr_nodes.len() < it.replica_nodes.len()) {
            ReplicaState::NotInSync
        } else {
            ReplicaState::InSync
        };
        TopicRow {
            topic: self.name.to_owned(),
            partitions: self.partitions.len(),
            replicas: replica_count(self.partitions),
            internal: self.is_internal,
            state,
            size: Size::total(partitions().map(|it| Size::of(self.name, it, log_dirs))),
        }
    }
}

impl Size {
    fn of(topic: &str, partition: &MetadataResponsePartition, log_dirs: &LogDirs) -> Size {
        let bytes = match log_dirs.leader_bytes(topic, partition) {
            Some(bytes) => Figure::Exact(bytes),
            None if log_dirs.is_refused => Figure::Hidden,
            None => Figure::Unknown,
        };
        let remote_log = log_dirs.remote_log(topic, partition);
        Size { bytes, remote_bytes: remote_log.map(|log| log.remote_bytes).into() }
    }

    /// The size of a topic without partitions is unknown: it is still being created.
    fn total(partitions: impl Iterator<Item = Size>) -> Size {
        let sum = partitions.reduce(|a, b| Size {
            bytes: a.bytes.combine(b.bytes, u64::saturating_add),
            remote_bytes: a.remote_bytes.combine(b.remote_bytes, u64::saturating_add),
        });
        sum.unwrap_or(Size { bytes: Figure::Unknown, remote_bytes: Figure::Unknown })
    }

    /// Returns whether a broker has reported a remote log.
    pub fn is_tiered(&self) -> bool {
        self.remote_bytes.lower_bound().is_some()
    }
}

impl ReplicaState {
    pub fn name(self) -> &'static str {
        match self {
            ReplicaState::InSync => "in sync",
            ReplicaState::NotInSync => "not in sync",
            ReplicaState::Offline => "offline",
        }
    }
}

impl Serialize for ReplicaState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_of_some_partitions_is_a_lower_bound() {
        let partitions =
            [0, 1].map(|index| MetadataResponsePartition::default().with_partition_index(index));
        let topic = ListedTopic { name: "t", partitions: &partitions, is_internal: false };
        for (reported, is_refused, expected) in [
            (2, false, Figure::Exact(14)),
            (1, false, Figure::AtLeast(7)),
            (0, false, Figure::Unknown),
            (0, true, Figure::Hidden),
        ] {
            let mut log_dirs = LogDirs { is_refused, ..LogDirs::default() };
            let replicas = (0..reported).map(|index| (("t".to_owned(), index), 7));
            log_dirs.brokers.entry(1).or_default().replicas.extend(replicas);
            let size = topic.row(&log_dirs).size;
            assert_eq!((size.bytes, size.is_tiered()), (expected, false));
        }
    }
}
