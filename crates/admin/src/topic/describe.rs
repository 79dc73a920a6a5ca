//! Collects a topic's partitions, their offsets and sizes, and its overrides.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    DescribeConfigsRequest, metadata_response::MetadataResponsePartition,
};
use serde_json::{Value, json};
use tidelog_client::{Cluster, request_builders::DESCRIBE_CONFIGS_VERSION};
use tidelog_protocol::extensions::remote_log::RemoteLogReport;

use crate::{
    cluster_facts::node_probe::spared_topics,
    command_error::Failure,
    config::{requests::describe_topics, settings::Origin},
    log_dirs::{self, LogDirs},
    offset_lookup::{Offsets, available_ranges},
};

/// A topic's description, combined from Metadata, ListOffsets, DescribeLogDirs and
/// DescribeConfigs.
pub struct TopicDescription<'a> {
    pub name: &'a str,
    pub partitions: Vec<&'a MetadataResponsePartition>,
    pub logs: &'a LogFacts,
    pub configs: BTreeMap<String, String>,
    /// Until when restored records are spared from `retention.ms`, if they are.
    pub spared_until_ms: Option<i64>,
}

/// Describes one topic as JSON.
pub(crate) async fn one(cluster: &mut Cluster, name: &str) -> Result<Value, Failure> {
    let logs = LogFacts::fetch(cluster, &[name.to_owned()]).await?;
    Ok(logs.describe(cluster, name).await?.to_json())
}

/// The offsets and sizes of the partitions of some topics.
#[derive(Default)]
pub struct LogFacts {
    pub starts: Offsets,
    pub ends: Offsets,
    pub dirs: LogDirs,
    spared: BTreeMap<String, i64>,
}

impl LogFacts {
    pub async fn fetch(cluster: &mut Cluster, topics: &[String]) -> Result<LogFacts, Failure> {
        cluster.refresh(Some(topics)).await?;
        if topics.iter().any(|name| cluster.partitions(name).is_empty()) {
            cluster.find_topics(topics).await?;
        }
        let (_, starts, ends) = available_ranges(cluster, topics).await;
        let spared = spared_topics(cluster).await;
        Ok(LogFacts { starts, ends, dirs: log_dirs::describe(cluster, Some(topics)).await, spared })
    }

    pub async fn describe<'a>(
        &'a self,
        cluster: &'a Cluster,
        name: &'a str,
    ) -> Result<TopicDescription<'a>, Failure> {
        let mut partitions =
            Vec::from_iter(cluster.topic(name).into_iter().flat_map(|it| &it.partitions));
        partitions.sort_by_key(|partition| partition.partition_index);
        let configs = configs(cluster, name).await?;
        let spared_until_ms = self.spared.get(name).copied();
        Ok(TopicDescription { name, partitions, logs: self, configs, spared_until_ms })
    }
}

/// Fetches a topic's config overrides. Empty if the broker doesn't describe them, or not to this
/// user.
async fn configs(cluster: &Cluster, topic: &str) -> Result<BTreeMap<String, String>, Failure> {
    if cluster.version::<DescribeConfigsRequest>(DESCRIBE_CONFIGS_VERSION..=1).is_none() {
        return Ok(BTreeMap::new());
    }
    let described = match describe_topics(cluster, &[topic.to_owned()]).await {
        Err(failure) if failure.is_refusal() => BTreeMap::new(),
        described => described?,
    };
    let settings = described.into_values().flatten();
    let overrides = settings.filter(|(_, setting)| setting.current.origin == Origin::Topic);
    Ok(overrides.filter_map(|(key, setting)| Some((key, setting.current.value?))).collect())
}

impl TopicDescription<'_> {
    pub fn offset_range(
        &self,
        partition: &MetadataResponsePartition,
    ) -> (Option<i64>, Option<i64>) {
        let partition = (self.name.to_owned(), partition.partition_index);
        (self.logs.starts.get(&partition).copied(), self.logs.ends.get(&partition).copied())
    }

    pub fn bytes(&self, partition: &MetadataResponsePartition) -> Option<u64> {
        self.logs.dirs.leader_bytes(self.name, partition)
    }

    /// Returns `None` unless the partition is tiered and a Tidelog broker has described it.
    pub fn remote_log(&self, partition: &MetadataResponsePartition) -> Option<RemoteLogReport> {
        self.logs.dirs.remote_log(self.name, partition)
    }

    pub fn total_remote_bytes(&self) -> Option<u64> {
        self.logs.dirs.remote_bytes(self.name, self.partitions.iter().copied())
    }

    /// Returns the size of one copy of the topic on disk, if that of every partition is known.
    pub fn total_bytes(&self) -> Option<u64> {
        self.partitions.iter().map(|partition| self.bytes(partition)).sum()
    }

    pub fn to_json(&self) -> Value {
        let partition = |partition: &&MetadataResponsePartition| {
            let (start, end) = self.offset_range(partition);
            let remote = self.remote_log(partition);
            json!({
                "partition": partition.partition_index,
                "leader": leader(partition),
                "replicas": ids(&partition.replica_nodes),
                "in_sync": ids(&partition.isr_nodes),
                "start": start,
                "end": end,
                "bytes": self.bytes(partition),
                "remote_bytes": remote.map(|log| log.remote_bytes),
                "remote_end": remote.map(|log| log.remote_end.0),
                "local_start": remote.map(|log| log.local_start.0),
            })
        };
        let partitions: Vec<Value> = self.partitions.iter().map(partition).collect();
        json!({
            "topic": self.name,
            "bytes": self.total_bytes(),
            "remote_bytes": self.total_remote_bytes(),
            "config": self.configs,
            "spared_until_ms": self.spared_until_ms,
            "partitions": partitions,
        })
    }
}

pub fn leader(partition: &MetadataResponsePartition) -> Option<i32> {
    Some(partition.leader_id.0).filter(|leader| *leader >= 0)
}

fn ids(nodes: &[kafka_protocol::messages::BrokerId]) -> Vec<i32> {
    nodes.iter().map(|node| node.0).collect()
}
