//! Moves replicas between nodes, for `topic alter --replicas` and the `cluster` commands.
//!
//! A command reads a [`Snapshot`], plans a [`Proposal`], previews it, starts ordinary
//! reassignments and follows them. All state is in the cluster, so the command may end at any time.

pub(crate) mod execute;
pub(crate) mod follow;
mod preview;
pub(crate) mod proposal;
mod rack_risks;
pub(crate) mod throttle;

use std::collections::BTreeSet;

use clap::Args;
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    reassignment::snapshot::{Snapshot, key_of},
    text::count,
};
use tidelog_balancer::{Goal, Placement};
use tidelog_client::Cluster;

pub(crate) use self::preview::MovePreview;
use self::proposal::{Proposal, partition_names};
use crate::prompt::ChangeArgs;

/// The flags of a command that moves replicas.
#[derive(Debug, Clone, Copy, Args)]
pub struct ReassignArgs {
    /// Limit the copying to this many bytes per second on each node, such as 50MB
    #[arg(long, value_name = "RATE", value_parser = throttle::parse_rate)]
    pub throttle: Option<u64>,
    /// Start the moves and return; `tidelog cluster moves` shows their progress
    #[arg(long)]
    pub no_wait: bool,
}

/// Gives every partition of these topics `factor` replicas, after a preview and a confirmation.
pub(crate) async fn change_replication_factor(
    cluster: &mut Cluster,
    topics: &[String],
    factor: usize,
    args: &ReassignArgs,
    change: ChangeArgs,
    preview: &mut MovePreview,
) -> Result<(), Failure> {
    let proposal = propose_factor(Snapshot::read(cluster).await?, topics, factor)?;
    let unchanged = format!("every partition has {} already", count(factor as u64, "replica"));
    execute::propose(cluster, &proposal, (args, change), &unchanged, preview).await
}

fn propose_factor(
    mut snapshot: Snapshot,
    topics: &[String],
    factor: usize,
) -> Result<Proposal, Failure> {
    let topics: BTreeSet<&String> = topics.iter().collect();
    let (mut scope, mut busy, mut grows) = (BTreeSet::new(), Vec::new(), false);
    for partition in snapshot.layout.partitions.iter_mut().filter(|it| topics.contains(&it.topic)) {
        if !partition.is_movable && partition.replicas.len() != factor {
            busy.push(key_of(partition));
        }
        grows |= partition.replicas.len() < factor;
        partition.replication_factor = factor;
        scope.insert(key_of(partition));
    }
    if !busy.is_empty() {
        let message = format!("these partitions are still moving: {}", partition_names(&busy));
        return Err(Failure::new(Exit::Failed, message).tip(advice![
            "wait with ",
            suggest("cluster moves --watch"),
            ", or stop them with `--cancel`"
        ]));
    }
    let nodes = snapshot.layout.brokers.iter().filter(|it| it.placement != Placement::Draining);
    let nodes = nodes.count();
    if grows && factor > nodes {
        let message = format!("{factor} replicas need {factor} nodes, but the cluster has {nodes}");
        return Err(Failure::new(Exit::Failed, message)
            .tip(advice![suggest("cluster --help").without_flags(), " shows how to add nodes"]));
    }
    Ok(Proposal::new(snapshot, Goal::Required, scope))
}

#[cfg(test)]
mod tests {
    use tidelog_admin::reassignment::test_snapshot::{snapshot, start_move};

    use super::*;

    #[test]
    fn a_replication_factor_changes_only_the_named_topics() {
        let mut cluster = snapshot(3, &[&[1], &[1, 2, 3], &[1]]);
        cluster.layout.partitions[2].topic = "u".to_owned();
        let proposal = propose_factor(cluster, &["t".to_owned()], 2).unwrap();
        let moves = proposal.plan.moves.iter();
        let moves: Vec<_> =
            moves.map(|it| (it.topic.as_str(), it.partition, it.to.len())).collect();
        assert_eq!(moves, [("t", 0, 2), ("t", 1, 2)]);
    }

    #[test]
    fn a_replication_factor_that_cannot_be_reached_is_refused() {
        for (factor, expected) in [
            (3, None),
            (2, Some("these partitions are still moving: t-0")),
            (4, Some("4 replicas need 4 nodes, but the cluster has 3")),
        ] {
            let mut cluster = snapshot(3, &[&[1]]);
            if factor < 4 {
                start_move(&mut cluster, 0, &[1, 2, 3]);
            }
            let error = propose_factor(cluster, &["t".to_owned()], factor).err();
            let line = error.and_then(|it| it.to_string().lines().next().map(str::to_owned));
            assert_eq!(line, expected.map(|message| format!("tidelog: {message}")));
        }
    }
}
