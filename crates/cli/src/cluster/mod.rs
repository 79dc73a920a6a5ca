//! `tidelog cluster`: the commands that act on the whole cluster or on its nodes.

pub(crate) mod finalize_upgrade;

use clap::Subcommand;

use crate::command_error::Failure;

/// The subcommands of `tidelog cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Enables the new formats after all nodes were upgraded. No node can be downgraded afterwards.
    FinalizeUpgrade(finalize_upgrade::FinalizeArgs),
}

pub(crate) async fn run(command: &ClusterCommand) -> Result<(), Failure> {
    match command {
        ClusterCommand::FinalizeUpgrade(args) => finalize_upgrade::run(args).await,
    }
}
