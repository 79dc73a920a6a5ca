//! `tidelog topic describe`: a topic's partitions, their offsets and sizes, and its overrides.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    DescribeConfigsRequest, metadata_response::MetadataResponsePartition,
};
use serde_json::{Value, json};
use tidelog_client::{Cluster, request_builders::DESCRIBE_CONFIGS_VERSION};

use super::DescribeArgs;
use crate::{
    cluster_connection::connect,
    command_error::Failure,
    common_args::Output,
    config::{requests::describe_topics, settings::Origin},
    log_dirs::{self, LogDirs},
    offset_lookup::{Offsets, available_ranges},
    output::{self, Align, NONE, count, format_table, printable},
};

/// A topic's description, combined from Metadata, ListOffsets, DescribeLogDirs and
/// DescribeConfigs.
struct TopicDescription<'a> {
    name: &'a str,
    partitions: Vec<&'a MetadataResponsePartition>,
    logs: &'a LogFacts,
    configs: BTreeMap<String, String>,
}

pub(super) async fn run(args: &DescribeArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let logs = LogFacts::fetch(&mut cluster, &args.topics).await?;
    if logs.dirs.is_refused {
        output::note("the sizes are left out: they need the right to describe the cluster");
    }
    let mut described = Vec::new();
    for name in &args.topics {
        described.push(logs.describe(&cluster, name).await?);
    }
    match args.output {
        Output::Json => output::json(&described.iter().map(TopicDescription::to_json).collect()),
        Output::Table => {
            let texts: Vec<String> = described.iter().map(TopicDescription::to_text).collect();
            output::text(&texts.join("\n"))
        }
    }
}

/// Describes one topic as JSON.
pub(crate) async fn one(cluster: &mut Cluster, name: &str) -> Result<Value, Failure> {
    let logs = LogFacts::fetch(cluster, &[name.to_owned()]).await?;
    Ok(logs.describe(cluster, name).await?.to_json())
}

/// The offsets and sizes of the partitions of some topics.
struct LogFacts {
    starts: Offsets,
    ends: Offsets,
    dirs: LogDirs,
}

impl LogFacts {
    async fn fetch(cluster: &mut Cluster, topics: &[String]) -> Result<LogFacts, Failure> {
        cluster.refresh(Some(topics)).await?;
        if topics.iter().any(|name| cluster.partitions(name).is_empty()) {
            cluster.find_topics(topics).await?;
        }
        let (_, starts, ends) = available_ranges(cluster, topics).await;
        Ok(LogFacts { starts, ends, dirs: log_dirs::describe(cluster, Some(topics)).await })
    }

    async fn describe<'a>(
        &'a self,
        cluster: &'a Cluster,
        name: &'a str,
    ) -> Result<TopicDescription<'a>, Failure> {
        let mut partitions =
            Vec::from_iter(cluster.topic(name).into_iter().flat_map(|it| &it.partitions));
        partitions.sort_by_key(|partition| partition.partition_index);
        let configs = configs(cluster, name).await?;
        Ok(TopicDescription { name, partitions, logs: self, configs })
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
    fn offset_range(&self, partition: &MetadataResponsePartition) -> (Option<i64>, Option<i64>) {
        let partition = (self.name.to_owned(), partition.partition_index);
        (self.logs.starts.get(&partition).copied(), self.logs.ends.get(&partition).copied())
    }

    fn bytes(&self, partition: &MetadataResponsePartition) -> Option<u64> {
        self.logs.dirs.leader_bytes(self.name, partition)
    }

    /// Returns the size of one copy of the topic, if that of every partition is known.
    fn total_bytes(&self) -> Option<u64> {
        self.partitions.iter().map(|partition| self.bytes(partition)).sum()
    }

    fn to_json(&self) -> Value {
        let partition = |partition: &&MetadataResponsePartition| {
            let (start, end) = self.offset_range(partition);
            json!({
                "partition": partition.partition_index,
                "leader": leader(partition),
                "replicas": ids(&partition.replica_nodes),
                "in_sync": ids(&partition.isr_nodes),
                "start": start,
                "end": end,
                "bytes": self.bytes(partition),
            })
        };
        let partitions: Vec<Value> = self.partitions.iter().map(partition).collect();
        json!({
            "topic": self.name,
            "bytes": self.total_bytes(),
            "config": self.configs,
            "partitions": partitions,
        })
    }

    fn to_text(&self) -> String {
        let columns = [
            ("partition", Align::Right),
            ("leader", Align::Right),
            ("replicas", Align::Left),
            ("in sync", Align::Left),
            ("start", Align::Right),
            ("end", Align::Right),
            ("size", Align::Right),
        ];
        let row = |partition: &&MetadataResponsePartition| {
            let (start, end) = self.offset_range(partition);
            let shown = |number: Option<i64>| number.map_or(NONE.to_owned(), |n| n.to_string());
            vec![
                partition.partition_index.to_string(),
                leader(partition).map_or(NONE.to_owned(), |leader| leader.to_string()),
                list(&partition.replica_nodes),
                list(&partition.isr_nodes),
                shown(start),
                shown(end),
                self.bytes(partition).map_or(NONE.to_owned(), output::bytes),
            ]
        };
        let mut text =
            format!("{}: {}", self.name, count(self.partitions.len() as u64, "partition"));
        if let Some(bytes) = self.total_bytes() {
            text += &format!(", {}", output::bytes(bytes));
        }
        for (key, value) in &self.configs {
            text += &format!(", {key}={value}");
        }
        printable(&text) + "\n" + &format_table(&columns, self.partitions.iter().map(row))
    }
}

fn leader(partition: &MetadataResponsePartition) -> Option<i32> {
    Some(partition.leader_id.0).filter(|leader| *leader >= 0)
}

fn ids(nodes: &[kafka_protocol::messages::BrokerId]) -> Vec<i32> {
    nodes.iter().map(|node| node.0).collect()
}

fn list(nodes: &[kafka_protocol::messages::BrokerId]) -> String {
    nodes.iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(",")
}
