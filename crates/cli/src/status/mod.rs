//! `tidelog status`: checks every node, and names each problem with its remedy.

mod render;

use std::time::Duration;

use clap::Args;
use tidelog_admin::{
    command_error::{Exit, Failure},
    status::{STALLED_AFTER, admin_port::query, collect, report::StatusReport},
};

use crate::{
    cluster_connection::{self, load_security},
    common_args::{BrokerArgs, Output},
    connection_flags, output,
    wait::WaitArgs,
    watch,
};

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
    /// How long a group, a reassignment or a mirror may make no progress before it is reported
    #[arg(long, value_name = "DURATION", default_value = STALLED_AFTER)]
    #[arg(value_parser = tidelog_base::parse_duration)]
    pub stalled_after: Duration,
    /// Also read a node's admin port, which responds even while the node serves no client
    #[arg(long, value_name = "[https://]HOST:PORT")]
    pub admin: Option<String>,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

pub(crate) async fn run(args: &StatusArgs) -> Result<(), Failure> {
    let to_text = |status: &StatusReport| render::to_text(status, &connection_flags::current());
    let check = async || Box::pin(collect_status(args)).await;
    if args.watch {
        return watch::repeat(async || Ok(to_text(&check().await?))).await;
    }
    let first_problem = |status: &StatusReport| status.problems.first().cloned();
    let status = args.wait.until(check, first_problem).await?;
    match args.output {
        Output::Json => output::json(&status)?,
        Output::Table => output::text(&to_text(&status))?,
    }
    first_problem(&status).map_or(Ok(()), |_| Err(Failure::Silent(Exit::Unhealthy)))
}

/// Adds to a connection failure any cause that the admin port reports.
async fn explain_unavailable(failure: Failure, args: &StatusArgs) -> Failure {
    let Some(address) = args.admin.clone() else { return failure };
    let Ok(security) = load_security(&args.brokers) else { return failure };
    let Ok(pages) = query(address, security).await else { return failure };
    match (failure, pages.connection_limit_problem()) {
        (Failure::Message { exit, message, .. }, Some(full)) => {
            let tip =
                "disconnect some clients, or raise max.connections or the limit on open files";
            Failure::new(exit, format!("{message}: {full}")).tip(tip)
        }
        (Failure::Message { exit, message, .. }, None) if !pages.problems.is_empty() => {
            let failure = Failure::new(exit, format!("{message}: {}", pages.problems.join("; ")));
            match pages.waits_for_seeds {
                true => failure.tip(
                    "start the other nodes in cluster.seeds: a new cluster forms only when all of \
                     them run; an existing cluster needs only a majority of the voters",
                ),
                false => failure,
            }
        }
        (other, _) => other,
    }
}

/// Checks the cluster and diagnoses it.
async fn collect_status(args: &StatusArgs) -> Result<StatusReport, Failure> {
    match cluster_connection::collect(&args.brokers).await {
        Ok(collected) => {
            let status = collect::check(collected, args.stalled_after, args.admin.clone()).await;
            Ok(status.into_report(&connection_flags::current()))
        }
        Err(failure) => Err(explain_unavailable(failure, args).await),
    }
}
