//! `tidelog cluster`: the commands that act on the whole cluster or on its nodes.

mod can_stop;
mod finalize_upgrade;
mod moves;
mod rebalance;
mod recover;
mod remove;

use clap::Subcommand;
use tidelog_admin::command_error::Failure;

use crate::json_preview;

const LIFE_CYCLE: &str = "\
Turn one node into three. Stop it, and start it again with these flags. Then start two new nodes in
the same way, each with its own id and host name, and an empty directory:
  tidelog serve --node-id 1 --data-dir DIR --advertise kafka-1:9092 \\
    --set cluster.seeds=kafka-1:9093,kafka-2:9093,kafka-3:9093
On one machine, each node also needs its own ports, and the seeds name the CONTROLLER ports:
    --listen PLAINTEXT://:9192,CONTROLLER://:9193 --advertise localhost:9192 --admin :9744

Topics with the default replication factor grow to three replicas. If `tidelog status` names others
with a single copy, copy them too:
  tidelog topic alter --all --replicas 3

Add a node. Start it like the others, with the same seeds. Then give it its share:
  tidelog cluster rebalance

Remove a node, running or dead. Afterwards take it out of the seeds:
  tidelog cluster remove 1

Restart or upgrade the nodes one at a time. For each node:
  tidelog cluster can-stop 2 --wait   # then stop it with SIGTERM, and start it again

Each change shows a preview and asks first; --dry-run stops there, and --yes doesn't ask. Clients
keep working throughout. -b HOST:PORT names any running node.";

/// The subcommands of `tidelog cluster`.
#[derive(Debug, Subcommand)]
#[command(after_help = LIFE_CYCLE)]
pub enum ClusterCommand {
    /// Spreads replicas and leaders evenly over the nodes and racks
    #[command(after_help = rebalance::HELP)]
    Rebalance(rebalance::RebalanceArgs),
    /// Moves a node's replicas to the other nodes, and removes it from the cluster
    #[command(after_help = remove::HELP)]
    Remove(remove::RemoveArgs),
    /// Shows, throttles or cancels the running moves of replicas
    #[command(after_help = moves::HELP)]
    Moves(moves::MovesArgs),
    /// Says whether stopping some nodes, or a rack, would interrupt anything
    CanStop(can_stop::CanStopArgs),
    /// Shows what the replicas of offline partitions have, then runs an unclean election
    Recover(recover::RecoverArgs),
    /// Raises the metadata level. An upgrade does that by itself.
    FinalizeUpgrade(finalize_upgrade::FinalizeArgs),
}

pub(crate) async fn run(command: &ClusterCommand) -> Result<(), Failure> {
    match command {
        ClusterCommand::Rebalance(args) => {
            json_preview::run((args.output, args.change), async |preview| {
                rebalance::run(args, preview).await
            })
            .await
        }
        ClusterCommand::Remove(args) => {
            json_preview::run((args.output, args.change), async |preview| {
                remove::run(args, preview).await
            })
            .await
        }
        ClusterCommand::Moves(args) => moves::run(args).await,
        ClusterCommand::CanStop(args) => can_stop::run(args).await,
        ClusterCommand::Recover(args) => {
            json_preview::run((args.output, args.change), async |preview| {
                recover::run(args, preview).await
            })
            .await
        }
        ClusterCommand::FinalizeUpgrade(args) => finalize_upgrade::run(args).await,
    }
}
