//! `tidelog cluster rebalance`: spreads replicas and leaders over the nodes.

use clap::Args;
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::Failure,
    reassignment::snapshot::{Snapshot, key_of},
};
use tidelog_balancer::Goal;

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    connection_flags::for_this_cluster,
    prompt::ChangeArgs,
    reassignment::{MovePreview, ReassignArgs, execute, proposal::Proposal},
};

pub(super) const HELP: &str = "\
Run it after you add a node. It evens out racks, bytes, replicas and leaders, and copies as little
as it can. Nodes that are down or cordoned get no new replicas. Clients keep working.

The moves continue after Ctrl-C or if the terminal closes: see `tidelog cluster moves`.

Examples:
  tidelog cluster rebalance --dry-run               # only the preview
  tidelog cluster rebalance --throttle 50MB         # asks for confirmation, waits for the moves
  tidelog cluster rebalance --yes --no-wait         # in a script";

/// Arguments of `tidelog cluster rebalance`.
#[derive(Debug, Args)]
pub struct RebalanceArgs {
    /// How to move.
    #[command(flatten)]
    pub reassign: ReassignArgs,
    /// Whether to ask.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The format of the preview
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

pub(super) async fn run(args: &RebalanceArgs, preview: &mut MovePreview) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let snapshot = Snapshot::read(&mut cluster).await?;
    let scope = snapshot.layout.partitions.iter().map(key_of).collect();
    let down = snapshot.layout.brokers.iter().find(|broker| !broker.is_alive);
    let unchanged = match down.map(|broker| broker.id) {
        None => "nothing to move: the cluster is balanced".to_owned(),
        Some(id) => for_this_cluster(advice![
            format!("nothing to move while node {id} is down; if it won't return, run "),
            suggest("cluster remove").words(id)
        ]),
    };
    let proposal = Proposal::new(snapshot, Goal::Balanced, scope);
    execute::propose(&mut cluster, &proposal, (&args.reassign, args.change), &unchanged, preview)
        .await
}
