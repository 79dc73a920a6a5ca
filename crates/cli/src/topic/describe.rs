//! `tidelog topic describe`: a topic's partitions, their offsets and sizes, and its overrides.

use tidelog_admin::{
    command_error::Failure,
    figure::Figure,
    offset_argument::local_time,
    text::{self, NONE, count, printable},
    topic::describe::{PartitionDescription, TopicDescription, describe},
};

use super::DescribeArgs;
use crate::{
    cluster_connection::connect,
    common_args::Output,
    output::{self, Align, format_table},
};

pub(super) async fn run(args: &DescribeArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let described = describe(&mut cluster, &args.topics).await?;
    if described.iter().any(|topic| topic.size.bytes == Figure::Hidden) {
        output::note("the sizes are left out: this user lacks Describe on the cluster");
    }
    match args.output {
        Output::Json => output::json(&described),
        Output::Table => {
            let texts: Vec<String> = described.iter().map(to_text).collect();
            output::text(&texts.join("\n"))
        }
    }
}

fn list(nodes: &[i32]) -> String {
    Vec::from_iter(nodes.iter().map(i32::to_string)).join(",")
}

fn to_text(topic: &TopicDescription) -> String {
    let is_tiered = topic.size.is_tiered();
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
    let row = |partition: &PartitionDescription| {
        let shown = |number: Option<i64>| number.map_or(NONE.to_owned(), |n| n.to_string());
        let mut cells = vec![
            partition.partition.to_string(),
            shown(partition.leader.map(i64::from)),
            list(&partition.replicas),
            list(&partition.in_sync),
            shown(partition.start),
            shown(partition.end),
        ];
        cells.extend(is_tiered.then(|| shown(partition.local_start)));
        cells.push(partition.size.bytes.cell(text::bytes));
        cells.extend(is_tiered.then(|| partition.size.remote_bytes.cell(text::bytes)));
        cells
    };
    let partitions = count(topic.partitions.len() as u64, "partition");
    let mut text = format!("{}: {partitions}", topic.topic);
    if topic.size.bytes.lower_bound().is_some() {
        let place = if is_tiered { " local" } else { "" };
        text += &format!(", {}{place}", topic.size.bytes.cell(text::bytes));
    }
    if is_tiered {
        text += &format!(", {} remote", topic.size.remote_bytes.cell(text::bytes));
    }
    for (key, value) in &topic.config {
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
