//! `tidelog top`: the rates and the throttling of users and client ids.

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use clap::Args;
use serde_json::{Value, json};
use tidelog_admin::{
    activity::ClusterActivity,
    command_error::{Exit, Failure},
    text::{NONE, abbreviated_list, bytes},
};
use tidelog_client::Cluster;
use tidelog_protocol::activity_tagged_field::ActivityQuery;

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    output::{self, Align, Column, format_table, name_cell},
    watch,
};

const HELP: &str = "\
The rates are those of the last five seconds, on all nodes together. THROTTLED is the share of that
time for which a quota has paused the client. Without Describe on the cluster, you see only your own
clients. On a terminal, the table is updated until Ctrl-C.";
/// How long a node may take before it is left out.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const COLUMNS: [Column; 6] = [
    ("user", Align::Left),
    ("client id", Align::Left),
    ("produced", Align::Right),
    ("consumed", Align::Right),
    ("requests/s", Align::Right),
    ("throttled", Align::Right),
];

/// Arguments of `tidelog top`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub struct TopArgs {
    /// Add up the client ids of each user
    #[arg(long)]
    pub by_user: bool,
    /// Print the table once, also on a terminal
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
    if args.output == Output::Table && !args.once && io::stdout().is_terminal() {
        return watch::repeat(async || {
            let activity = collect(cluster).await?;
            let notes = String::from_iter(notes(&activity).iter().map(|note| format!("{note}\n")));
            Ok(notes + &table(&activity, args.by_user))
        })
        .await;
    }
    let activity = collect(cluster).await?;
    notes(&activity).iter().for_each(|note| output::note(note));
    match args.output {
        Output::Table => output::text(&table(&activity, args.by_user)),
        Output::Json => output::json(&json!({
            "clients": activity.client_rates(args.by_user),
            "all_users": activity.may_describe_cluster(),
            "missing_nodes": activity.missing,
        })),
    }
}

async fn collect(cluster: &mut Cluster) -> Result<ClusterActivity, Failure> {
    let query = ActivityQuery { client_rates: true, ..ActivityQuery::default() };
    let mut activity = ClusterActivity::collect(cluster, &query, RESPONSE_TIMEOUT).await?;
    for id in Vec::from_iter(activity.nodes_without_client_rates()) {
        activity.reports.remove(&id);
        activity.missing.push(id);
    }
    if activity.reports.is_empty() {
        let tip =
            "Apache Kafka and older releases of Tidelog don't. `tidelog status` checks the nodes";
        return Err(Failure::new(Exit::Failed, "no node reports the rates of its clients").tip(tip));
    }
    Ok(activity)
}

fn notes(activity: &ClusterActivity) -> Vec<String> {
    let missing = abbreviated_list(&activity.missing);
    let missing =
        (!missing.is_empty()).then(|| format!("these nodes have sent no rates: {missing}"));
    let own = "only your own clients are shown: this user lacks Describe on the cluster";
    missing.into_iter().chain((!activity.may_describe_cluster()).then(|| own.to_owned())).collect()
}

fn table(activity: &ClusterActivity, by_user: bool) -> String {
    let row = |rates: Value| {
        let number = |key| rates[key].as_f64().unwrap_or_default();
        vec![
            rates["principal"].as_str().unwrap_or("(others)").to_owned(),
            rates["client_id"].as_str().map_or(NONE.to_owned(), name_cell),
            format!("{}/s", bytes(number("produce_bytes") as u64)),
            format!("{}/s", bytes(number("fetch_bytes") as u64)),
            format!("{:.1}", number("requests")),
            format!("{}%", (100.0 * number("throttled")).ceil()),
        ]
    };
    format_table(&COLUMNS, activity.client_rates(by_user).into_iter().map(row))
}
