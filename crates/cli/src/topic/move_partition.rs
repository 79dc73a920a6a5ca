//! `tidelog topic move`: moves one partition's replicas or its leadership.

use std::{collections::BTreeSet, slice};

use clap::{ArgGroup, Args};
use tidelog_admin::{
    advice,
    advice::{Advice, suggest},
    command_error::{Exit, Failure},
    offset_lookup::{Partition, select_partitions},
    reassignment::snapshot::{Snapshot, partition_name},
    text::abbreviated_list,
};
use tidelog_balancer::{Move, Placement, Plan};
use tidelog_types::BrokerId;

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    prompt::ChangeArgs,
    reassignment::{
        MovePreview, ReassignArgs, execute,
        proposal::{Proposal, replica_list},
    },
};

pub(super) const EXAMPLES: &str = "\
The first replica is the preferred leader. A later rebalance may move the partition again.

Examples:
  tidelog topic move orders --partition 3 --to 2,4,5    node 2 leads
  tidelog topic move orders --partition 3 --leader 4    copies nothing";

/// Arguments of `tidelog topic move`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("target").required(true).multiple(true)))]
pub struct MoveArgs {
    /// The topic
    #[arg(value_name = "TOPIC")]
    pub topic: String,
    /// The partition
    #[arg(long, short, value_name = "NUMBER")]
    pub partition: i32,
    /// The nodes that get the replicas, separated by commas
    #[arg(long, value_name = "NODE", value_delimiter = ',', group = "target")]
    pub to: Vec<i32>,
    /// The replica that becomes the leader
    #[arg(long, value_name = "NODE", group = "target")]
    pub leader: Option<i32>,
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

pub(super) async fn run(args: &MoveArgs, preview: &mut MovePreview) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    cluster.find_topics(slice::from_ref(&args.topic)).await?;
    select_partitions(&cluster, &args.topic, &[args.partition])?;
    let (snapshot, key) =
        (Snapshot::read(&mut cluster).await?, (args.topic.clone(), args.partition));
    let unchanged = format!("nothing to move: {} already has these replicas", partition_name(&key));
    let to = args.to.iter().copied().map(BrokerId).collect();
    let moves = Vec::from_iter(plan(&snapshot, &key, to, args.leader.map(BrokerId))?);
    let proposal =
        Proposal { snapshot, plan: Plan { moves, skipped: Vec::new() }, scope: [key].into() };
    execute::propose(&mut cluster, &proposal, (&args.reassign, args.change), &unchanged, preview)
        .await
}

/// Checks the target, and returns the move unless the partition has these replicas in this order.
fn plan(
    snapshot: &Snapshot,
    key: &Partition,
    mut to: Vec<BrokerId>,
    leader: Option<BrokerId>,
) -> Result<Option<Move>, Failure> {
    let name = partition_name(key);
    let refuse = |exit, why: String, tip: Advice| {
        Err(Failure::new(exit, format!("cannot move {name}: {why}")).tip(tip))
    };
    let Some(partition) = snapshot.partition(key).filter(|it| it.leader.is_some()) else {
        return refuse(
            Exit::Failed,
            "the partition is offline".to_owned(),
            advice!["run ", suggest("status")],
        );
    };
    if !partition.is_movable {
        let tip = advice!["wait with ", suggest("cluster moves --watch")];
        return refuse(Exit::Failed, "the partition is still being reassigned".to_owned(), tip);
    }
    let from = partition.replicas.clone();
    if to.is_empty() {
        to.clone_from(&from);
    }
    if BTreeSet::from_iter(&to).len() < to.len() {
        return refuse(
            Exit::Usage,
            "--to names a node twice".to_owned(),
            "list each node once".into(),
        );
    }
    if let Some(leader) = leader {
        let Some(position) = to.iter().position(|id| *id == leader) else {
            let why = format!("node {leader} is not among the replicas {}", replica_list(&to));
            return refuse(Exit::Usage, why, "add it with --to".into());
        };
        to[..=position].rotate_right(1);
    }
    let added = Vec::from_iter(to.iter().filter(|id| !from.contains(id)));
    for id in &added {
        let Some(broker) = snapshot.broker(**id) else {
            let nodes = Vec::from_iter(snapshot.layout.brokers.iter().map(|it| it.id));
            let tip = format!("its nodes are {}", abbreviated_list(&nodes));
            return refuse(Exit::NotFound, format!("the cluster has no node {id}"), tip.into());
        };
        if !broker.is_alive || broker.placement != Placement::Open {
            let why = format!("node {id} is down, cordoned or being removed");
            return refuse(Exit::Failed, why, "choose another node".into());
        }
    }
    if from.contains(&to[0]) && !partition.isr.contains(&to[0]) {
        let why = format!("node {} would lead, but its replica is not in sync", to[0]);
        return refuse(
            Exit::Failed,
            why,
            "wait until it has caught up, or choose another leader".into(),
        );
    }
    let copied_bytes = partition.size_bytes.saturating_mul(added.len() as u64);
    let (topic, partition) = key.clone();
    Ok((to != from).then_some(Move { topic, partition, from, to, copied_bytes }))
}

#[cfg(test)]
mod tests {
    use tidelog_admin::reassignment::test_snapshot::{key, snapshot, start_move};

    use super::*;

    #[test]
    fn the_target_is_checked_and_its_leader_comes_first() {
        let mut cluster = snapshot(5, &[&[1, 2, 3], &[1]]);
        cluster.layout.partitions[0].isr.retain(|id| id.0 != 2);
        cluster.layout.brokers[4].is_alive = false;
        start_move(&mut cluster, 1, &[2]);
        for (partition, to, leader, expected) in [
            (0, &[][..], Some(3), "to 3,1,2"),
            (0, &[1, 4], Some(4), "to 4,1"),
            (0, &[1, 2, 3], None, "unchanged"),
            (0, &[], Some(4), "node 4 is not among the replicas 1,2,3"),
            (0, &[], Some(2), "its replica is not in sync"),
            (0, &[1, 1], None, "names a node twice"),
            (0, &[1, 5], None, "node 5 is down"),
            (0, &[1, 9], None, "has no node 9"),
            (1, &[3], None, "still being reassigned"),
        ] {
            let to = to.iter().copied().map(BrokerId).collect();
            let found = match plan(&cluster, &key(partition), to, leader.map(BrokerId)) {
                Ok(Some(planned)) => format!("to {}", replica_list(&planned.to)),
                Ok(None) => "unchanged".to_owned(),
                Err(failure) => failure.to_string(),
            };
            assert!(found.contains(expected), "{expected}: {found}");
        }
    }
}
