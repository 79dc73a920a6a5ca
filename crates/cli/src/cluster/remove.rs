//! `tidelog cluster remove`: empties a node and takes it out of the cluster.
//!
//! Tidelog's controller does the steps once it has a setting. Against Apache Kafka, and below
//! the metadata level of that setting, the command does them itself.

use std::{collections::BTreeSet, time::Duration};

use clap::Args;
use kafka_protocol::messages::UnregisterBrokerRequest;
use tidelog_admin::{
    advice,
    advice::suggest,
    cluster_facts::QuorumFacts,
    command_error::{Exit, Failure},
    config::requests::Resource,
    reassignment::{
        configs::{self, CORDONED_LOG_DIRS, ConfigChange, DECOMMISSION},
        requests::{check, with_failover},
        snapshot::Snapshot,
    },
    status::diagnosis::alter_command,
    text::{abbreviated_list, count},
};
use tidelog_balancer::{Goal, Placement, SkipReason};
use tidelog_client::Cluster;
use tidelog_types::{BrokerId, ErrorCode};

use crate::{
    cluster_connection::{collect, connect},
    common_args::{BrokerArgs, Output},
    connection_flags::for_this_cluster,
    output,
    prompt::ChangeArgs,
    reassignment::{
        MovePreview, ReassignArgs,
        execute::{self, ExitNote},
        follow::Awaited,
        proposal::{Proposal, partition_names},
        throttle,
    },
};

pub(super) const HELP: &str = "\
The node gets no new replicas, and its replicas move to the other nodes. Then it gives up its vote,
is unregistered, and exits. Clients keep working. For a node that is down, the replicas are copied
from the other nodes. To exchange a node, start the new one first.

The removal continues after Ctrl-C or if the terminal closes: see `tidelog cluster moves`. With
Apache Kafka only the reassignments continue: run the command again, and once more after you stop
the empty broker.

Examples:
  tidelog cluster remove 1 --dry-run                # only the preview
  tidelog cluster remove 1 --throttle 50MB          # asks for confirmation, waits for the moves
  tidelog cluster remove 1 --cancel                 # keeps the node";

/// How many topics a suggested command names.
const SUGGESTED_TOPICS_MAX: usize = 10;
/// The interval between checks whether a controller has left.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `tidelog cluster remove`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// The node's node.id, as `tidelog status` lists it
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(i32).range(0..))]
    pub node: i32,
    /// Stop the removal and keep the node. Replicas that have moved stay where they are
    #[arg(long, conflicts_with_all = ["throttle", "no_wait"])]
    pub cancel: bool,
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

pub(super) async fn run(args: &RemoveArgs, preview: &mut MovePreview) -> Result<(), Failure> {
    let (cluster, node) = (&mut connect(&args.brokers).await?, BrokerId(args.node));
    let snapshot = name_lost_majority(Snapshot::read(cluster).await, args).await?;
    if snapshot.broker(node).is_none() && is_controller(args).await? {
        return remove_controller(cluster, args).await;
    }
    check_registered(&snapshot, node)?;
    if args.cancel {
        return cancel(cluster, &snapshot, node, args.change).await;
    }
    let proposal = name_lost_majority(propose(snapshot, node), args).await?;
    if proposal.snapshot.configs.has_decommission() {
        let validated = configs::validate(cluster, &decommission_change(node, true)).await;
        name_lost_majority(validated, args).await?;
    }
    execute::show(cluster, &proposal, &args.reassign, preview).await?;
    if !args.change.should_apply(&format!("Remove node {node}?"))? {
        return Ok(());
    }
    match proposal.snapshot.configs.has_decommission() {
        true => decommission(cluster, &proposal, node, &args.reassign).await,
        false => remove_in_steps(cluster, &proposal.snapshot, node, &args.reassign).await,
    }
}

async fn is_controller(args: &RemoveArgs) -> Result<bool, Failure> {
    let (_, facts) = Box::pin(collect(&args.brokers)).await?;
    Ok(facts.nodes.get(&args.node).is_some_and(|node| node.is_only_controller))
}

/// Removes a node that is only a controller, or cancels that. It has no replicas to move.
async fn remove_controller(cluster: &mut Cluster, args: &RemoveArgs) -> Result<(), Failure> {
    let (node, change) = (args.node, decommission_change(BrokerId(args.node), !args.cancel));
    configs::validate(cluster, &change).await?;
    output::text(&format!(
        "node {node} is only a controller. With fewer than three controllers, the metadata quorum \
         has only one voter\n"
    ))?;
    let verb = if args.cancel { "Keep" } else { "Remove" };
    if !args.change.should_apply(&format!("{verb} node {node}?"))? {
        return Ok(());
    }
    configs::alter(cluster, &change).await?;
    if args.cancel {
        return output::text(&format!("node {node} stays\n"));
    }
    if args.reassign.no_wait {
        return output::text(&format!("started to remove node {node}\n"));
    }
    while is_controller(args).await? {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    print_removed(BrokerId(node))
}

/// Replaces a failure if the cluster has no controller, because no other remedy works then.
async fn name_lost_majority<T>(
    result: Result<T, Failure>,
    args: &RemoveArgs,
) -> Result<T, Failure> {
    if let Err(Failure::Message {
        exit: Exit::Failed | Exit::Retriable | Exit::Unavailable, ..
    }) = &result
        && let Ok((_, facts)) = Box::pin(collect(&args.brokers)).await
        && let QuorumFacts::Leaderless { .. } = facts.quorum
    {
        let message = format!(
            "cannot remove node {}: the cluster has no active controller, which needs a majority \
             of the voters",
            args.node
        );
        return Err(Failure::new(Exit::Unavailable, message)
            .tip(advice![suggest("status"), " says what to do"]));
    }
    result
}

fn check_registered(snapshot: &Snapshot, node: BrokerId) -> Result<(), Failure> {
    if snapshot.broker(node).is_some() {
        return Ok(());
    }
    let nodes: Vec<BrokerId> = snapshot.layout.brokers.iter().map(|broker| broker.id).collect();
    Err(Failure::new(Exit::NotFound, format!("the cluster has no node {node}"))
        .tip(format!("its nodes are {}", abbreviated_list(&nodes))))
}

/// Plans the moves that empty a node. Fails if the other nodes can't hold its replicas.
fn propose(mut snapshot: Snapshot, node: BrokerId) -> Result<Proposal, Failure> {
    for broker in snapshot.layout.brokers.iter_mut().filter(|broker| broker.id == node) {
        broker.placement = Placement::Draining;
    }
    let staying = snapshot.layout.brokers.len() - snapshot.draining().len();
    if staying == 0 {
        let message = format!("cannot remove node {node}: no other node would be left");
        return Err(Failure::new(Exit::Failed, message).tip("start the new node first"));
    }
    if snapshot.configs.has_decommission() {
        // Tidelog's controller shrinks these topics to the nodes that stay.
        let partitions = snapshot.layout.partitions.iter_mut();
        for partition in partitions.filter(|it| snapshot.shrinking_topics.contains(&it.topic)) {
            partition.replication_factor = partition.replication_factor.min(staying);
        }
    }
    let scope = snapshot.partitions_on(node);
    let proposal = Proposal::new(snapshot, Goal::Required, scope);
    check_enough_nodes(&proposal, node, staying)?;
    Ok(proposal)
}

fn check_enough_nodes(proposal: &Proposal, node: BrokerId, staying: usize) -> Result<(), Failure> {
    let stuck = proposal.skipped(SkipReason::TooFewBrokers);
    if stuck.is_empty() {
        return Ok(());
    }
    let names = partition_names(&stuck);
    let message =
        format!("cannot remove node {node}: no other node can take its replica of {names}");
    let too_wide = stuck.iter().filter_map(|key| proposal.snapshot.partition(key));
    let too_wide = too_wide.filter(|partition| partition.replication_factor > staying);
    let topics: BTreeSet<&str> = too_wide.map(|it| it.topic.as_str()).collect();
    let topics: Vec<&str> = topics.into_iter().take(SUGGESTED_TOPICS_MAX).collect();
    let tip = match topics.is_empty() {
        true => {
            "start the nodes that are down, or add one. A cordoned node takes no replica".into()
        }
        false => advice![
            "add a node first, or keep fewer replicas: ",
            alter_command(&topics, &format!("--replicas {staying}")),
            format!(". With min.insync.replicas set to {staying} or more"),
            ", one stopped node then blocks writes with acks=all"
        ],
    };
    Err(Failure::new(Exit::Failed, message).tip(tip))
}

/// Has Tidelog's controller remove the node.
async fn decommission(
    cluster: &mut Cluster,
    proposal: &Proposal,
    node: BrokerId,
    args: &ReassignArgs,
) -> Result<(), Failure> {
    let change = decommission_change(node, true);
    let start = async |cluster: &mut Cluster| configs::alter(cluster, &change).await;
    throttle::start_with(cluster, proposal, args.throttle, start).await?;
    if args.no_wait {
        let command = for_this_cluster(suggest("cluster moves"));
        return output::text(&format!(
            "started to remove node {node}; {command} shows the progress\n"
        ));
    }
    let skipped = proposal.plan.skipped.iter().map(|it| (it.topic.clone(), it.partition));
    let awaited = Awaited::Removal { node, skipped: skipped.collect() };
    let snapshot = execute::wait(cluster, awaited, true).await?;
    let is_registered = snapshot.broker(node).is_some();
    execute::elect_preferred(cluster, snapshot, &proposal.scope).await?;
    if is_registered {
        output::note(&format!("node {node} stays in the cluster until its last replica has moved"));
        return proposal.check_complete();
    }
    print_removed(node)
}

fn print_removed(node: BrokerId) -> Result<(), Failure> {
    output::text(&format!(
        "removed node {node}; take it out of cluster.seeds before the other nodes restart\n"
    ))
}

fn decommission_change(node: BrokerId, is_enabled: bool) -> [ConfigChange; 1] {
    [(Resource::Node(node.0), vec![(DECOMMISSION, is_enabled.then(|| "true".to_owned()))])]
}

/// Cordons and empties an Apache Kafka broker, and unregisters it if it is down.
async fn remove_in_steps(
    cluster: &mut Cluster,
    snapshot: &Snapshot,
    node: BrokerId,
    args: &ReassignArgs,
) -> Result<(), Failure> {
    let command = suggest("cluster remove").words(node);
    set_cordon(cluster, snapshot, node, Some("*")).await?;
    let unfinished =
        ExitNote::new(advice!["to finish the removal, run ", command.clone(), " again"]);
    // Until the cordon takes effect, and without one, new topics may still use the broker.
    let is_alive = loop {
        let proposal = propose(Snapshot::read(cluster).await?, node)?;
        if proposal.targets().is_empty() {
            proposal.check_complete()?;
            break proposal.snapshot.is_alive(node);
        }
        execute::execute(cluster, &proposal, args).await?;
        if args.no_wait {
            return Ok(());
        }
    };
    // The moves of an earlier run may have finished after it ended.
    throttle::remove_if_idle(cluster, false).await?;
    unfinished.dismiss();
    if is_alive {
        // A running broker would register again.
        let command = for_this_cluster(command);
        return output::text(&format!(
            "node {node} has no replicas. Stop it, then run {command} again to unregister it\n"
        ));
    }
    unregister(cluster, node).await?;
    output::text(&format!(
        "removed node {node}. An Apache Kafka controller also needs `kafka-metadata-quorum.sh \
         remove-controller`\n"
    ))
}

/// Changes the cordon of an Apache Kafka broker, if it runs and supports that (KIP-1066).
async fn set_cordon(
    cluster: &mut Cluster,
    snapshot: &Snapshot,
    node: BrokerId,
    log_dirs: Option<&str>,
) -> Result<(), Failure> {
    if !snapshot.configs.knows(node, CORDONED_LOG_DIRS) {
        if snapshot.is_alive(node) && log_dirs.is_some() {
            output::note(&format!(
                "node {node} can't be cordoned (closed to new replicas), so new topics may still \
                 use it"
            ));
        }
        return Ok(());
    }
    let change = [(Resource::Node(node.0), vec![(CORDONED_LOG_DIRS, log_dirs.map(str::to_owned))])];
    with_failover(cluster, async |cluster| configs::alter_at(cluster, Some(node), &change).await)
        .await
}

async fn unregister(cluster: &mut Cluster, node: BrokerId) -> Result<(), Failure> {
    let request = UnregisterBrokerRequest::default().with_broker_id(node.0.into());
    with_failover(cluster, async |cluster| {
        let response = cluster.send(&request, 0).await?;
        if response.error_code == ErrorCode::BrokerIdNotRegistered.code() {
            return Ok(()); // an earlier attempt succeeded
        }
        let context = format!("cannot unregister node {node}");
        check(response.error_code, &context, response.error_message.as_deref())
    })
    .await
}

async fn cancel(
    cluster: &mut Cluster,
    snapshot: &Snapshot,
    node: BrokerId,
    change: ChangeArgs,
) -> Result<(), Failure> {
    let has_decommission = snapshot.configs.has_decommission();
    let moves = snapshot.moves_off(node);
    let is_leaving = match snapshot.broker(node).map(|broker| broker.placement) {
        Some(Placement::Draining) => true,
        Some(Placement::Cordoned) => !has_decommission,
        _ => !has_decommission && !moves.is_empty(),
    };
    if !is_leaving {
        return output::text(&format!("nothing to cancel: node {node} is not being removed\n"));
    }
    let moves = count(moves.len() as u64, "running move");
    output::text(&format!("this command cancels the removal of node {node} and {moves}\n"))?;
    if !change.should_apply(&format!("Keep node {node}?"))? {
        return Ok(());
    }
    match has_decommission {
        true => configs::alter(cluster, &decommission_change(node, false)).await?,
        false => set_cordon(cluster, snapshot, node, None).await?,
    }
    // The controller may have started more moves since the preview.
    let moves = Snapshot::read(cluster).await?.moves_off(node);
    execute::cancel(cluster, &moves).await?;
    throttle::remove_if_idle(cluster, has_decommission).await?;
    let command = for_this_cluster(suggest("cluster rebalance"));
    output::text(&format!("node {node} stays; {command} moves replicas back to it\n"))
}

#[cfg(test)]
mod tests {
    use tidelog_admin::reassignment::test_snapshot::{moved, snapshot};

    use super::*;

    #[test]
    fn a_removal_moves_only_the_replicas_of_its_node() {
        let proposal = propose(snapshot(3, &[&[1, 2], &[2, 3]]), BrokerId(3)).unwrap();
        let mut moves = proposal.plan.moves;
        moves.iter_mut().for_each(|it| it.to.sort());
        assert_eq!(moves, [moved(1, &[2, 3], &[1, 2])]);
    }

    #[test]
    fn a_removal_that_cannot_finish_is_refused_with_its_remedy() {
        let mut one_down = snapshot(3, &[&[1, 2]]);
        one_down.layout.brokers[2].is_alive = false;
        for (cluster, expected) in [
            (snapshot(1, &[]), "no other node would be left"),
            (snapshot(3, &[&[1, 2, 3]]), "`tidelog topic alter t --replicas 2`. With min.insync"),
            (one_down, "its replica of t-0\n  tip: start the nodes that are down"),
        ] {
            let error = propose(cluster, BrokerId(1)).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        let error = check_registered(&snapshot(2, &[]), BrokerId(9)).unwrap_err().to_string();
        assert_eq!(error, "tidelog: the cluster has no node 9\n  tip: its nodes are 1, 2\n");
    }
}
