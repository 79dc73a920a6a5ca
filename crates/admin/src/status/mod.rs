//! Checks every node, and names each problem with its remedy.

pub mod admin_port;
mod blocking_transactions;
pub mod collect;
pub mod diagnosis;
pub mod report;
pub mod size_limits;

use tidelog_client::Cluster;

use self::{
    admin_port::AdminPages,
    diagnosis::{Finding, StatusFacts},
    report::StatusReport,
};
use crate::{
    advice::ConnectionFlags, cluster_facts::collect::collect_on, command_error::Failure,
    group::list::GroupRow, metadata_level::Level,
};

/// The default of `--stalled-after`.
pub const STALLED_AFTER: &str = "1m";

/// The results of all checks of `tidelog status`, from which its [`StatusReport`] is built.
#[derive(Default)]
pub struct Status {
    pub facts: StatusFacts,
    pub findings: Vec<Finding>,
    pub level: Option<Level>,
    /// The node that the metadata came from. Every Tidelog broker names itself as the controller.
    pub bootstrap_node: i32,
    pub admin: Option<AdminPages>,
    /// Groups with their lag, highest first and unknown last.
    pub groups: Vec<GroupRow>,
    /// What was left out, because the user lacks a right or the connection doesn't reach it.
    pub unchecked: Vec<String>,
}

/// Checks a connected cluster with the default arguments.
pub(crate) async fn check_for_console(
    cluster: Cluster,
    flags: &ConnectionFlags,
) -> Result<StatusReport, Failure> {
    let stalled_after = tidelog_base::parse_duration(STALLED_AFTER)
        .expect("the default of --stalled-after must be a duration");
    let collected = collect_on(cluster, &[]).await?;
    Ok(collect::check(collected, stalled_after, None).await.into_report(flags))
}
