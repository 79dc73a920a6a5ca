//! `tidelog top`: the rates and the throttling of users and client ids, and the busiest
//! partitions.

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use clap::Args;
use serde_json::{Value, json};
use tidelog_admin::{
    activity::ClusterActivity,
    cluster_facts::require_supported,
    command_error::{Exit, Failure},
    text::{NONE, abbreviated_list, bytes},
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

pub(crate) async fn run(args: &TopArgs) -> Result<(), Failure> {
    let cluster = &mut connect(&args.brokers).await?;
    require_supported(cluster).await?;
    if args.output == Output::Table && !args.once && io::stdout().is_terminal() {
        return watch::repeat(async || {
            let activity = collect(cluster).await?;
            let notes = String::from_iter(notes(&activity).iter().map(|note| format!("{note}\n")));
            Ok(notes + &tables(&activity, args))
        })
        .await;
    }
    let activity = collect(cluster).await?;
    notes(&activity).iter().for_each(|note| output::note(note));
    match args.output {
        Output::Table => output::text(&tables(&activity, args)),
        Output::Json => output::json(&json!({
            "clients": activity.client_rates(args.by_user),
            "partitions": activity.partition_rates(),
            "nodes_without_partitions": [], // every node reports them
            "all_users": activity.may_describe_cluster(),
            "missing_nodes": activity.missing,
        })),
    }
}

async fn collect(cluster: &mut Cluster) -> Result<ClusterActivity, Failure> {
    let query =
        ActivityQuery { client_rates: true, partition_rates: true, ..ActivityQuery::default() };
    let activity = ClusterActivity::collect(cluster, &query, RESPONSE_TIMEOUT).await?;
    if activity.reports.is_empty() {
        let tip = "Apache Kafka reports no rates. `tidelog status` checks the nodes";
        return Err(Failure::new(Exit::Failed, "no node reports the rates of its clients").tip(tip));
    }
    Ok(activity)
}

fn notes(activity: &ClusterActivity) -> Vec<String> {
    let mut notes = Vec::new();
    if !activity.missing.is_empty() {
        let nodes = abbreviated_list(&activity.missing);
        notes.push(format!("these nodes have sent no rates: {nodes}"));
    }
    if !activity.may_describe_cluster() {
        let own = "only your own clients are shown: this user lacks Describe on the cluster";
        notes.push(own.to_owned());
    }
    notes
}

fn tables(activity: &ClusterActivity, args: &TopArgs) -> String {
    let partitions = activity.partition_rates();
    let partition_rows = partitions.iter().map(partition_row);
    if args.partitions {
        return format_table(&PARTITION_COLUMNS, partition_rows);
    }
    let clients = activity.client_rates(args.by_user);
    let clients = format_table(&CLIENT_COLUMNS, clients.iter().map(client_row));
    if partitions.is_empty() {
        return clients;
    }
    clients + "\n" + &format_table(&PARTITION_COLUMNS, partition_rows.take(PARTITIONS_SHOWN))
}

fn client_row(rates: &Value) -> Vec<String> {
    vec![
        rates["principal"].as_str().unwrap_or("(others)").to_owned(),
        rates["client_id"].as_str().map_or(NONE.to_owned(), name_cell),
        byte_rate(&rates["produce_bytes"]),
        byte_rate(&rates["fetch_bytes"]),
        format!("{:.1}", number(&rates["requests"])),
        format!("{}%", (100.0 * number(&rates["throttled"])).ceil()),
    ]
}

fn partition_row(rates: &Value) -> Vec<String> {
    let nodes = rates["nodes"].as_array().into_iter().flatten().map(Value::to_string);
    vec![
        rates["topic"].as_str().unwrap_or_default().to_owned(),
        rates["partition"].to_string(),
        Vec::from_iter(nodes).join(","),
        byte_rate(&rates["produce_bytes"]),
        format!("{:.1}", number(&rates["produce_records"])),
        byte_rate(&rates["fetch_bytes"]),
    ]
}

fn byte_rate(rate: &Value) -> String {
    format!("{}/s", bytes(number(rate) as u64))
}

fn number(rate: &Value) -> f64 {
    rate.as_f64().unwrap_or_default()
}
