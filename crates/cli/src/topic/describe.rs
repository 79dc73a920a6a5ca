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
    starts: &'a Offsets,
    ends: &'a Offsets,
    log_dirs: &'a LogDirs,
    configs: BTreeMap<String, String>,
}

pub(super) async fn run(args: &DescribeArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    cluster.refresh(Some(&args.topics)).await?;
    for name in &args.topics {
        if cluster.partitions(name).is_empty() {
            cluster.find_topics(&args.topics).await?;
        }
    }
    let (_, starts, ends) = available_ranges(&mut cluster, &args.topics).await;
    let log_dirs = log_dirs::describe(&mut cluster, Some(&args.topics)).await;
    if log_dirs.is_refused {
        output::note("the sizes are left out: they need the right to describe the cluster");
    }
    let mut described = Vec::new();
    for name in &args.topics {
        let configs = configs(&cluster, name).await?;
        let found = cluster.topic(name).into_iter().flat_map(|topic| &topic.partitions);
        let mut partitions: Vec<_> = found.collect();
        partitions.sort_by_key(|partition| partition.partition_index);
        described.push(TopicDescription {
            name,
            partitions,
            starts: &starts,
            ends: &ends,
            log_dirs: &log_dirs,
            configs,
        });
    }
    match args.output {
        Output::Json => output::json(&described.iter().map(TopicDescription::to_json).collect()),
        Output::Table => {
            let texts: Vec<String> = described.iter().map(TopicDescription::to_text).collect();
            output::text(&texts.join("\n"))
        }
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
        (self.starts.get(&partition).copied(), self.ends.get(&partition).copied())
    }

    /// Returns the size of the leader's replica, or else of the largest one.
    fn bytes(&self, partition: &MetadataResponsePartition) -> Option<u64> {
        let key = (self.name.to_owned(), partition.partition_index);
        let of_leader = self.log_dirs.replica_bytes(partition.leader_id.0, &key);
        of_leader.or_else(|| self.log_dirs.partition_bytes(&key))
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
