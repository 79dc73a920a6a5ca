//! Lists, creates, describes, alters and deletes topics.

pub mod alter;
pub mod create_delete;
pub mod describe;
pub mod last_write;
pub mod schemas_topic;

use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use serde_json::{Value, json};
use tidelog_client::Cluster;

use crate::log_dirs::LogDirs;

/// A topic in the cached metadata.
pub struct ListedTopic<'a> {
    pub name: &'a str,
    pub partitions: &'a [MetadataResponsePartition],
    is_internal: bool,
}

/// Returns the topics in the cached metadata, sorted by name.
pub fn listed(cluster: &Cluster, includes_internal: bool) -> Vec<ListedTopic<'_>> {
    let shown = cluster.metadata.topics.iter().filter(|it| includes_internal || !it.is_internal);
    let mut topics = Vec::from_iter(shown.filter_map(|topic| {
        let name = topic.name.as_ref()?.as_str();
        Some(ListedTopic { name, partitions: &topic.partitions, is_internal: topic.is_internal })
    }));
    topics.sort_unstable_by_key(|topic| topic.name);
    topics
}

impl ListedTopic<'_> {
    pub fn replicas(&self) -> usize {
        self.partitions.iter().map(|partition| partition.replica_nodes.len()).max().unwrap_or(0)
    }

    /// Returns the size of one copy of the topic on disk, if that of every partition is known.
    pub fn bytes(&self, log_dirs: &LogDirs) -> Option<u64> {
        self.partitions.iter().map(|it| log_dirs.leader_bytes(self.name, it)).sum()
    }

    pub fn to_json(&self, log_dirs: &LogDirs) -> Value {
        json!({
            "topic": self.name,
            "partitions": self.partitions.len(),
            "replicas": self.replicas(),
            "internal": self.is_internal,
            "bytes": self.bytes(log_dirs),
            "remote_bytes": log_dirs.remote_bytes(self.name, self.partitions),
        })
    }
}
