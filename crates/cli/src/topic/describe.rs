//! `tidelog topic describe`: a topic's partitions, their offset ranges, and its config overrides.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    DescribeConfigsRequest, metadata_response::MetadataResponsePartition,
};
use serde_json::{Value, json};
use tidelog_client::{
    Cluster,
    request_builders::{DESCRIBE_CONFIGS_VERSION, TOPIC_RESOURCE, config_resource},
};

use super::DescribeArgs;
use crate::{
    cluster_connection::connect,
    command_error::Failure,
    common_args::Output,
    offset_lookup::{Offsets, available_ranges},
    output::{self, Align, NONE, count, format_table},
};

/// The DescribeConfigs config source of a topic-level override.
const DYNAMIC_TOPIC_CONFIG: i8 = 1;

/// A topic's description, combined from Metadata, ListOffsets and DescribeConfigs.
struct TopicDescription<'a> {
    name: &'a str,
    partitions: Vec<&'a MetadataResponsePartition>,
    starts: &'a Offsets,
    ends: &'a Offsets,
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

/// Fetches a topic's config overrides. Empty if the broker doesn't support DescribeConfigs.
async fn configs(cluster: &Cluster, topic: &str) -> Result<BTreeMap<String, String>, Failure> {
    if cluster.version::<DescribeConfigsRequest>(DESCRIBE_CONFIGS_VERSION..=1).is_none() {
        return Ok(BTreeMap::new());
    }
    let resource = config_resource(TOPIC_RESOURCE, topic, None);
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let response = cluster.send(&request, DESCRIBE_CONFIGS_VERSION).await?;
    let configs = response.results.iter().flat_map(|topic| &topic.configs);
    let overrides = configs.filter(|config| config.config_source == DYNAMIC_TOPIC_CONFIG);
    let pair = overrides
        .filter_map(|config| Some((config.name.to_string(), config.value.as_ref()?.to_string())));
    Ok(pair.collect())
}

impl TopicDescription<'_> {
    fn offset_range(&self, partition: &MetadataResponsePartition) -> (Option<i64>, Option<i64>) {
        let partition = (self.name.to_owned(), partition.partition_index);
        (self.starts.get(&partition).copied(), self.ends.get(&partition).copied())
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
            })
        };
        let partitions: Vec<Value> = self.partitions.iter().map(partition).collect();
        json!({ "topic": self.name, "config": self.configs, "partitions": partitions })
    }

    fn to_text(&self) -> String {
        let columns = [
            ("partition", Align::Right),
            ("leader", Align::Right),
            ("replicas", Align::Left),
            ("in sync", Align::Left),
            ("start", Align::Right),
            ("end", Align::Right),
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
            ]
        };
        let mut text =
            format!("{}: {}", self.name, count(self.partitions.len() as u64, "partition"));
        for (key, value) in &self.configs {
            text += &format!(", {key}={value}");
        }
        text + "\n" + &format_table(&columns, self.partitions.iter().map(row))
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
