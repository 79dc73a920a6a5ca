//! `tidelog topic describe`: a topic's partitions, their offsets and sizes, and its overrides.

use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use tidelog_admin::{
    command_error::Failure,
    offset_argument::local_time,
    text::{self, NONE, count, printable},
    topic::describe::{LogFacts, TopicDescription, leader},
};

use super::DescribeArgs;
use crate::{
    cluster_connection::connect,
    common_args::Output,
    output::{self, Align, format_table},
};

pub(super) async fn run(args: &DescribeArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let logs = LogFacts::fetch(&mut cluster, &args.topics).await?;
    if logs.dirs.is_refused {
        output::note("the sizes are left out: this user lacks Describe on the cluster");
    }
    let mut described = Vec::new();
    for name in &args.topics {
        described.push(logs.describe(&cluster, name).await?);
    }
    match args.output {
        Output::Json => output::json(&described.iter().map(TopicDescription::to_json).collect()),
        Output::Table => {
            let texts: Vec<String> = described.iter().map(to_text).collect();
            output::text(&texts.join("\n"))
        }
    }
}

fn list(nodes: &[kafka_protocol::messages::BrokerId]) -> String {
    nodes.iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(",")
}

fn to_text(topic: &TopicDescription<'_>) -> String {
    let is_tiered = topic.partitions.iter().any(|partition| topic.remote_log(partition).is_some());
    let mut columns = vec![
        ("partition", Align::Right),
        ("leader", Align::Right),
        ("replicas", Align::Left),
        ("in sync", Align::Left),
        ("start", Align::Right),
        ("end", Align::Right),
    ];
    let sizes: &[&str] =
        if is_tiered { &["local start", "local size", "remote size"] } else { &["size"] };
    columns.extend(sizes.iter().map(|label| (*label, Align::Right)));
    let row = |partition: &&MetadataResponsePartition| {
        let (start, end) = topic.offset_range(partition);
        let shown = |number: Option<i64>| number.map_or(NONE.to_owned(), |n| n.to_string());
        let size = |bytes: Option<u64>| bytes.map_or(NONE.to_owned(), text::bytes);
        let remote = topic.remote_log(partition);
        let mut cells = vec![
            partition.partition_index.to_string(),
            leader(partition).map_or(NONE.to_owned(), |leader| leader.to_string()),
            list(&partition.replica_nodes),
            list(&partition.isr_nodes),
            shown(start),
            shown(end),
        ];
        cells.extend(is_tiered.then(|| shown(remote.map(|log| log.local_start.0))));
        cells.push(size(topic.bytes(partition)));
        cells.extend(is_tiered.then(|| size(remote.map(|log| log.remote_bytes))));
        cells
    };
    let mut text = format!("{}: {}", topic.name, count(topic.partitions.len() as u64, "partition"));
    if let Some(bytes) = topic.total_bytes() {
        text += &format!(", {}{}", text::bytes(bytes), if is_tiered { " local" } else { "" });
    }
    if let Some(bytes) = topic.total_remote_bytes() {
        text += &format!(", {} remote", text::bytes(bytes));
    }
    for (key, value) in &topic.configs {
        text += &format!(", {key}={value}");
    }
    let spared = topic.spared_until_ms.map(local_time).map(|until| {
        format!(
            "promoted or restored records are exempt from retention.ms until {until} at the \
             latest\n"
        )
    });
    printable(&text)
        + "\n"
        + &spared.unwrap_or_default()
        + &format_table(&columns, topic.partitions.iter().map(row))
}
