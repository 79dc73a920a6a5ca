//! `tidelog status`: checks every node, and names each problem with its remedy.

mod admin_port;
mod blocking_transactions;
mod collect;
mod diagnosis;
mod render;

use std::time::Duration;

use clap::Args;
pub(crate) use diagnosis::more_replicas_command;
pub(crate) use render::{DEFAULT_SERVER, with_connection_flags};
use serde_json::Value;
use tidelog_client::Cluster;

use self::{
    admin_port::AdminPages,
    diagnosis::{Finding, Severity, StatusFacts},
};
use crate::{
    cluster::finalize_upgrade::Level,
    cluster_facts,
    command_error::{Exit, Failure},
    common_args::{BrokerArgs, Output},
    group::queries::ListedGroupInfo,
    output,
    wait::WaitArgs,
    watch,
};

/// The default of `--stalled-after`.
const STALLED_AFTER: &str = "1m";
const EXIT_CODES: &str = "Exits with 0 if the cluster is healthy or has only warnings, 5 if it \
                          has problems, and 4 if no broker responds.";

/// Arguments of `tidelog status`.
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES, mut_arg("wait", |wait| wait.require_equals(false)))]
pub struct StatusArgs {
    /// Repeat the check every two seconds, until Ctrl-C
    #[arg(long, short, conflicts_with_all = ["wait", "output"])]
    pub watch: bool,
    /// Whether to wait.
    #[command(flatten)]
    pub wait: WaitArgs,
    /// How long a group or a move may make no progress before it is reported
    #[arg(long, value_name = "DURATION", default_value = STALLED_AFTER)]
    #[arg(value_parser = humantime::parse_duration)]
    pub stalled_after: Duration,
    /// Also read a node's admin port, which responds even while the node serves no client
    #[arg(long, value_name = "[https://]HOST:PORT")]
    pub admin: Option<String>,
    /// How to print
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// The results of all checks of `tidelog status`.
struct Status {
    facts: StatusFacts,
    findings: Vec<Finding>,
    level: Option<Level>,
    /// The node that the metadata came from. Every Tidelog broker names itself as the controller.
    bootstrap_node: i32,
    admin: Option<AdminPages>,
    /// Groups with their lag, highest first and unknown last.
    groups: Vec<(ListedGroupInfo, Option<i64>)>,
    /// What was left out, because the user lacks a right or the connection doesn't reach it.
    unchecked: Vec<String>,
}

pub(crate) async fn run(args: &StatusArgs) -> Result<(), Failure> {
    let check = async || Box::pin(collect::status(args)).await;
    if args.watch {
        return watch::repeat(async || Ok(check().await?.to_text(&args.brokers))).await;
    }
    let first_problem = |status: &Status| status.problems().next().map(|it| it.text.clone());
    let status = args.wait.until(check, first_problem).await?;
    match args.output {
        Output::Json => output::json(&status.to_json(&args.brokers))?,
        Output::Table => output::text(&status.to_text(&args.brokers))?,
    }
    first_problem(&status).map_or(Ok(()), |_| Err(Failure::Silent(Exit::Unhealthy)))
}

/// Checks a connected cluster with the default arguments.
pub(crate) async fn check_for_console(cluster: Cluster) -> Result<Value, Failure> {
    let (bootstrap_servers, timeout) = (vec![cluster.server.clone()], cluster.retry.timeout);
    let brokers = BrokerArgs { bootstrap_servers, command_config: None, timeout };
    let stalled_after = humantime::parse_duration(STALLED_AFTER).expect("a valid default");
    let collected = cluster_facts::collect_on(cluster, &[]).await?;
    Ok(collect::check(collected, stalled_after, None).await.to_json(&brokers))
}

impl Status {
    fn problems(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| finding.severity == Severity::Problem)
    }
}
