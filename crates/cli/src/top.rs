//! `tidelog top`: the rates and the throttling of users and client ids, and the busiest
//! partitions.

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use clap::Args;
use serde::Serialize;
use tidelog_admin::{
    activity::{ClientLoad, ClusterActivity, PartitionLoad},
    advice,
    advice::suggest,
    cluster_facts::{node_list, require_supported},
    command_error::{Exit, Failure},
    text::{NONE, bytes},
};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::activity::ActivityQuery;

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    output::{self, Align, Column, format_table, name_cell},
    watch,
};

const HELP: &str = "\
The rates are those of the last five seconds, on all nodes together. THROTTLED is the share of that
time for which a quota has paused the client. Without Describe on the cluster, you see only your own
clients, and no partitions. On a terminal, the tables are updated until Ctrl-C.";
/// How many partitions are shown below the clients.
const PARTITIONS_SHOWN: usize = 10;
/// How long a node may take before it is left out.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const CLIENT_COLUMNS: [Column; 6] = [
    ("user", Align::Left),
    ("client id", Align::Left),
    ("produced", Align::Right),
    ("consumed", Align::Right),
    ("requests/s", Align::Right),
    ("throttled", Align::Right),
];
const PARTITION_COLUMNS: [Column; 6] = [
    ("topic", Align::Left),
    ("partition", Align::Right),
    ("node", Align::Right),
    ("produced", Align::Right),
    ("records/s", Align::Right),
    ("consumed", Align::Right),
];

/// Arguments of `tidelog top`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub struct TopArgs {
    /// Add up the client ids of each user
    #[arg(long)]
    pub by_user: bool,
    /// Show only the partitions, and up to 100 instead of 10
    #[arg(long, conflicts_with = "by_user")]
    pub partitions: bool,
    /// Print the tables once, also on a terminal
    #[arg(long)]
    pub once: bool,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// The load of a cluster.
#[derive(Serialize)]
struct Load {
    clients: Vec<ClientLoad>,
    partitions: Vec<PartitionLoad>,
    /// Always empty, because every node reports its partitions.
    nodes_without_partitions: [i32; 0],
    /// Whether the user sees the clients of all users.
    all_users: bool,
    missing_nodes: Vec<i32>,
}

pub(crate) async fn run(args: &TopArgs) -> Result<(), Failure> {
    let cluster = &mut connect(&args.brokers).await?;
    require_supported(cluster).await?;
    if args.output == Output::Table && !args.once && io::stdout().is_terminal() {
        return watch::repeat(async || {
            let load = collect(cluster, args).await?;
            let notes = String::from_iter(notes(&load).iter().map(|note| format!("{note}\n")));
            Ok(notes + &tables(&load, args))
        })
        .await;
    }
    let load = collect(cluster, args).await?;
    notes(&load).iter().for_each(|note| output::note(note));
    match args.output {
        Output::Table => output::text(&tables(&load, args)),
        Output::Json => output::json(&load),
    }
}

async fn collect(cluster: &mut Cluster, args: &TopArgs) -> Result<Load, Failure> {
    let query =
        ActivityQuery { client_rates: true, partition_rates: true, ..ActivityQuery::default() };
    let activity = ClusterActivity::collect(cluster, &query, RESPONSE_TIMEOUT).await?;
    if activity.reports.is_empty() {
        let tip =
            advice!["Apache Kafka reports no rates. ", suggest("status"), " checks the nodes"];
        return Err(Failure::new(Exit::Failed, "no node reports the rates of its clients").tip(tip));
    }
    Ok(Load {
        clients: activity.client_rates(args.by_user),
        partitions: activity.partition_rates(),
        nodes_without_partitions: [],
        all_users: activity.may_describe_cluster(),
        missing_nodes: activity.missing,
    })
}

fn notes(load: &Load) -> Vec<String> {
    let mut notes = Vec::new();
    if !load.missing_nodes.is_empty() {
        let nodes = node_list(load.missing_nodes.iter().copied());
        notes.push(format!("the rates of {nodes} are missing"));
    }
    if !load.all_users {
        let own = "only your own clients are shown: this user lacks Describe on the cluster";
        notes.push(own.to_owned());
    }
    notes
}

fn tables(load: &Load, args: &TopArgs) -> String {
    let partition_rows = load.partitions.iter().map(partition_row);
    if args.partitions {
        return format_table(&PARTITION_COLUMNS, partition_rows);
    }
    let clients = format_table(&CLIENT_COLUMNS, load.clients.iter().map(client_row));
    if load.partitions.is_empty() {
        return clients;
    }
    clients + "\n" + &format_table(&PARTITION_COLUMNS, partition_rows.take(PARTITIONS_SHOWN))
}

fn client_row(client: &ClientLoad) -> Vec<String> {
    vec![
        client.principal.as_deref().unwrap_or("(others)").to_owned(),
        client.client_id.as_deref().map_or(NONE.to_owned(), name_cell),
        byte_rate(client.produce_bytes),
        byte_rate(client.fetch_bytes),
        format!("{:.1}", client.requests),
        format!("{}%", (100.0 * client.throttled).ceil()),
    ]
}

fn partition_row(load: &PartitionLoad) -> Vec<String> {
    vec![
        load.topic.clone(),
        load.partition.to_string(),
        Vec::from_iter(load.nodes.iter().map(i32::to_string)).join(","),
        byte_rate(load.rate.produce_bytes),
        format!("{:.1}", load.rate.produce_records),
        byte_rate(load.rate.fetch_bytes),
    ]
}

fn byte_rate(rate: f64) -> String {
    format!("{}/s", bytes(rate as u64))
}
