//! Collects a topic's partitions, their offsets and sizes, and its overrides.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    BrokerId, MetadataRequest, metadata_response::MetadataResponsePartition,
};
use serde::Serialize;
use tidelog_client::{Cluster, request_builders::metadata_of};
use tidelog_types::Uuid;

use super::{Size, replica_count, retention::Retention};
use crate::{
    cluster_facts::node_probe::spared_topics,
    command_error::Failure,
    config::{
        requests::describe_readable_topics,
        settings::{Origin, Settings},
    },
    figure::Figure,
    figure_keys,
    log_dirs::{self, LogDirs},
    offset_lookup::{Offsets, available_ranges},
    rights::Rights,
};

figure_keys!(records);

/// What the metadata says of a topic that exists.
#[derive(Debug, Clone, Copy)]
pub struct TopicSummary {
    /// `None` if the broker is older than Kafka 2.8.
    pub id: Option<Uuid>,
    pub partitions: usize,
    pub replicas: usize,
    pub rights: Rights,
}

/// A topic's description, combined from Metadata, ListOffsets, DescribeLogDirs and
/// DescribeConfigs.
#[derive(Debug, Serialize)]
pub struct TopicDescription {
    pub topic: String,
    #[serde(flatten)]
    pub size: Size,
    /// The offsets in the logs. Compaction and transactions leave some of them without a record.
    #[serde(flatten, serialize_with = "records")]
    pub records: Figure<i64>,
    /// `None` if the user may not describe the settings.
    pub retention: Option<Retention>,
    /// The topic's own settings. It is empty if the user may not describe them.
    pub config: BTreeMap<String, String>,
    /// Until when restored records are spared from `retention.ms`, if they are.
    pub spared_until_ms: Option<i64>,
    pub partitions: Vec<PartitionDescription>,
}

#[derive(Debug, Serialize)]
pub struct PartitionDescription {
    pub partition: i32,
    pub leader: Option<i32>,
    pub replicas: Vec<i32>,
    pub in_sync: Vec<i32>,
    pub start: Option<i64>,
    pub end: Option<i64>,
    #[serde(flatten)]
    pub size: Size,
    /// These two are `None` unless the partition is tiered and a Tidelog broker has described it.
    pub remote_end: Option<i64>,
    pub local_start: Option<i64>,
}

/// The offsets and sizes of the partitions of some topics.
#[derive(Default)]
pub(super) struct LogFacts {
    pub starts: Offsets,
    pub ends: Offsets,
    pub dirs: LogDirs,
}

/// Fails if the topic doesn't exist.
pub async fn summary(cluster: &mut Cluster, name: &str) -> Result<TopicSummary, Failure> {
    let names = [name.to_owned()];
    cluster.find_topics(&names).await?;
    let partitions = cluster.topic(name).map_or(&[][..], |topic| &topic.partitions);
    Ok(TopicSummary {
        id: topic_ids(cluster, &names).await?.remove(name),
        partitions: partitions.len(),
        replicas: replica_count(partitions),
        rights: Rights::on_topic(cluster, name).await?,
    })
}

/// Returns the ids of those topics that exist. A broker that is older than Kafka 2.8 has none.
pub async fn topic_ids(
    cluster: &Cluster,
    topics: &[String],
) -> Result<BTreeMap<String, Uuid>, Failure> {
    let Some(version) = cluster.version::<MetadataRequest>(10..=12) else {
        return Ok(BTreeMap::new());
    };
    let found = cluster.send(&metadata_of(Some(topics)), version).await?.topics.into_iter();
    let ids = found.filter_map(|it| Some((it.name?.to_string(), Uuid(it.topic_id.into_bytes()))));
    Ok(ids.filter(|(_, id)| !id.is_zero()).collect())
}

/// Describes each of the topics, in their order. Fails if one doesn't exist.
pub async fn describe(
    cluster: &mut Cluster,
    topics: &[String],
) -> Result<Vec<TopicDescription>, Failure> {
    let logs = LogFacts::fetch(cluster, topics).await?;
    let spared = spared_topics(cluster).await;
    let settings = describe_readable_topics(cluster, topics, None).await?;
    let describe = |name: &String| {
        let listed = cluster.topic(name).into_iter().flat_map(|topic| &topic.partitions);
        let mut partitions = Vec::from_iter(listed.map(|it| logs.partition(name, it)));
        partitions.sort_by_key(|partition| partition.partition);
        let records = |it: &PartitionDescription| Some((it.end? - it.start?).max(0));
        TopicDescription {
            topic: name.clone(),
            size: Size::total(partitions.iter().map(|partition| partition.size)),
            records: partitions.iter().map(|it| Figure::from(records(it))).sum(),
            retention: settings.get(name).map(Retention::of),
            config: settings.get(name).map(overrides).unwrap_or_default(),
            spared_until_ms: spared.get(name).copied(),
            partitions,
        }
    };
    Ok(topics.iter().map(describe).collect())
}

fn overrides(settings: &Settings) -> BTreeMap<String, String> {
    let own = settings.iter().filter(|(_, setting)| setting.current.origin == Origin::Topic);
    own.filter_map(|(key, setting)| Some((key.clone(), setting.current.value.clone()?))).collect()
}

impl LogFacts {
    pub async fn fetch(cluster: &mut Cluster, topics: &[String]) -> Result<LogFacts, Failure> {
        cluster.refresh(Some(topics)).await?;
        if topics.iter().any(|name| cluster.partitions(name).is_empty()) {
            cluster.find_topics(topics).await?;
        }
        let (_, starts, ends) = available_ranges(cluster, topics).await;
        Ok(LogFacts { starts, ends, dirs: log_dirs::describe(cluster, Some(topics)).await })
    }

    fn partition(&self, topic: &str, listed: &MetadataResponsePartition) -> PartitionDescription {
        let key = (topic.to_owned(), listed.partition_index);
        let remote_log = self.dirs.remote_log(topic, listed);
        let ids = |nodes: &[BrokerId]| nodes.iter().map(|node| node.0).collect();
        PartitionDescription {
            partition: listed.partition_index,
            leader: Some(listed.leader_id.0).filter(|leader| *leader >= 0),
            replicas: ids(&listed.replica_nodes),
            in_sync: ids(&listed.isr_nodes),
            start: self.starts.get(&key).copied(),
            end: self.ends.get(&key).copied(),
            size: Size::of(topic, listed, &self.dirs),
            remote_end: remote_log.map(|log| log.remote_end.0),
            local_start: remote_log.map(|log| log.local_start.0),
        }
    }
}
