//! Carries out a proposal: throttles, starts and follows its moves, and elects the leaders.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use tidelog_admin::{
    advice,
    advice::{Advice, suggest},
    command_error::{Exit, Failure},
    offset_lookup::Partition as PartitionKey,
    reassignment::{
        progress::format_duration,
        requests::{self, Reassignment},
        snapshot::{Snapshot, partition_name},
        throttle_settings,
    },
    text::count,
};
use tidelog_balancer::Move;
use tidelog_client::Cluster;

use super::{
    MovePreview, ReassignArgs,
    follow::{Awaited, follow},
    proposal::Proposal,
    rack_risks, throttle,
};
use crate::{
    connection_flags::for_this_cluster,
    output::{self, note},
    prompt::ChangeArgs,
    security_level::{self, Support},
};

/// How long elections are repeated until the metadata shows the preferred leaders.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long they wait for a node that catches up or replays, and the pause between attempts.
const REPLAY_TIMEOUT: Duration = Duration::from_mins(10);
const REPLAY_BACKOFF: Duration = Duration::from_secs(1);

/// Prints a note when it is dropped, as on Ctrl-C or after an error, unless it was dismissed.
pub(crate) struct ExitNote(Option<Advice>);

impl ExitNote {
    pub fn new(text: impl Into<Advice>) -> ExitNote {
        ExitNote(Some(text.into()))
    }

    pub fn dismiss(mut self) {
        self.0 = None;
    }
}

impl Drop for ExitNote {
    fn drop(&mut self) {
        if let Some(advice) = self.0.take() {
            note(&for_this_cluster(advice));
        }
    }
}

/// Previews a proposal, asks for confirmation, and carries it out. `unchanged` is the whole output
/// if there is nothing to do.
pub(crate) async fn propose(
    cluster: &mut Cluster,
    proposal: &Proposal,
    (args, change): (&ReassignArgs, ChangeArgs),
    unchanged: &str,
    preview: &mut MovePreview,
) -> Result<(), Failure> {
    if proposal.targets().is_empty() && proposal.leader_changes() == 0 {
        proposal.check_complete()?;
        return output::text(&format!("{unchanged}\n"));
    }
    proposal.check_room()?;
    check_policy(cluster, proposal).await?;
    show(cluster, proposal, args, preview).await?;
    if !change.should_apply("Start the reassignment?")? {
        return Ok(());
    }
    if !change.yes {
        check_unchanged(proposal, &Snapshot::read(cluster).await?)?;
    }
    execute(cluster, proposal, args).await?;
    proposal.check_complete()
}

/// Has the controller check the moves that change a number of replicas.
async fn check_policy(cluster: &Cluster, proposal: &Proposal) -> Result<(), Failure> {
    let resized = proposal.plan.moves.iter().filter(|it| it.from.len() != it.to.len());
    let resized = Vec::from_iter(resized.map(to_reassignment));
    if resized.is_empty() || security_level::support(cluster).await? != Support::Finalized {
        return Ok(());
    }
    requests::check_policy(cluster, &resized).await
}

fn to_reassignment(planned: &Move) -> Reassignment {
    ((planned.topic.clone(), planned.partition), Some(planned.to.clone()))
}

/// Prints the preview, and checks that the throttle can be set.
pub(crate) async fn show(
    cluster: &mut Cluster,
    proposal: &Proposal,
    args: &ReassignArgs,
    preview: &mut MovePreview,
) -> Result<(), Failure> {
    if args.throttle.is_some() {
        throttle_settings::check_available(cluster, &proposal.snapshot).await?;
    }
    let warnings = rack_risks::warnings(cluster, proposal).await;
    *preview = MovePreview::of(proposal, warnings);
    output::text(&preview.to_text(args.throttle))
}

/// Fails if another client has reassigned a planned partition while the question was open.
fn check_unchanged(proposal: &Proposal, now: &Snapshot) -> Result<(), Failure> {
    for planned in &proposal.plan.moves {
        let key = (planned.topic.clone(), planned.partition);
        if !now.partition(&key).is_some_and(|it| it.is_movable && it.replicas == planned.from) {
            let name = partition_name(&key);
            let message = format!(
                "nothing was changed: the state of partition {name} has changed, so the plan \
                 shown above is out of date"
            );
            return Err(Failure::new(Exit::Failed, message).tip("run the command again"));
        }
    }
    Ok(())
}

/// Starts the moves, and waits for them unless `--no-wait` is given.
pub(crate) async fn execute(
    cluster: &mut Cluster,
    proposal: &Proposal,
    args: &ReassignArgs,
) -> Result<(), Failure> {
    let (began, mut targets) = (Instant::now(), proposal.targets());
    let has_decommission = proposal.snapshot.configs.has_decommission();
    let planned = Vec::from_iter(proposal.plan.moves.iter().map(to_reassignment));
    let start = async |cluster: &mut Cluster| requests::alter(cluster, &planned).await;
    let rejected = throttle::start_with(cluster, proposal, args.throttle, start).await?;
    rejected.iter().for_each(|(key, _)| drop(targets.remove(key)));
    let moves = count(targets.len() as u64, "move");
    if args.no_wait {
        let snapshot = Snapshot::poll(cluster, false).await?;
        elect(cluster, snapshot, &proposal.scope, Vec::new(), false).await?;
        throttle::remove_if_idle(cluster, has_decommission).await?;
        let command = for_this_cluster(suggest("cluster moves"));
        output::text(&format!("started {moves}; {command} shows the progress\n"))?;
        return check_accepted(&rejected);
    }
    let followed = wait(cluster, Awaited::Replicas(targets), has_decommission).await;
    let cleaned = throttle::remove_if_idle(cluster, has_decommission).await;
    elect(cluster, followed?, &proposal.scope, leader_moves(proposal), true).await?;
    output::text(&format!("finished {moves} in {}\n", format_duration(began.elapsed())))?;
    cleaned.and(check_accepted(&rejected))
}

/// Follows moves, and says that they go on if the command ends before them.
pub(crate) async fn wait(
    cluster: &mut Cluster,
    awaited: Awaited,
    has_decommission: bool,
) -> Result<Snapshot, Failure> {
    let interrupted = ExitNote::new(advice![
        "the reassignments continue in the cluster: ",
        suggest("cluster moves"),
        " shows them, and `--watch` waits for them"
    ]);
    let followed = follow(cluster, awaited, has_decommission).await;
    if !matches!(followed, Err(Failure::Message { exit: Exit::Unavailable, .. })) {
        interrupted.dismiss();
    }
    followed
}

/// Cancels running moves. Each partition keeps its original replicas.
pub(crate) async fn cancel(cluster: &mut Cluster, keys: &[PartitionKey]) -> Result<(), Failure> {
    let cancellations: Vec<Reassignment> = keys.iter().map(|key| (key.clone(), None)).collect();
    check_accepted(&requests::alter(cluster, &cancellations).await?)
}

fn check_accepted(rejected: &[(PartitionKey, String)]) -> Result<(), Failure> {
    let Some((key, reason)) = rejected.first() else { return Ok(()) };
    let (all, first) = (count(rejected.len() as u64, "partition"), partition_name(key));
    let message = format!("the controller rejected the request for {all}; {first}: {reason}");
    Err(Failure::new(Exit::Failed, message))
}

/// Makes the preferred replicas lead, in the partitions where they are in sync and no move runs.
pub(crate) async fn elect_preferred(
    cluster: &mut Cluster,
    snapshot: Snapshot,
    scope: &BTreeSet<PartitionKey>,
) -> Result<(), Failure> {
    elect(cluster, snapshot, scope, Vec::new(), true).await
}

/// Returns the partitions whose move only makes an in-sync replica the preferred leader, in order.
fn leader_moves(proposal: &Proposal) -> Vec<PartitionKey> {
    let mut keys = BTreeSet::new();
    for planned in &proposal.plan.moves {
        let key = (planned.topic.clone(), planned.partition);
        let is_in_sync =
            |id| proposal.snapshot.partition(&key).is_some_and(|it| it.isr.contains(id));
        let copies_nothing = planned.to.iter().all(|id| planned.from.contains(id));
        if copies_nothing && planned.to.first().is_some_and(is_in_sync) {
            keys.insert(key);
        }
    }
    Vec::from_iter(keys)
}

/// `partitions` are those whose election counts as requested already.
async fn elect(
    cluster: &mut Cluster,
    mut snapshot: Snapshot,
    scope: &BTreeSet<PartitionKey>,
    mut partitions: Vec<PartitionKey>,
    awaits_successor: bool,
) -> Result<(), Failure> {
    let mut waiting_since = None;
    let retries = cluster.retry.start().within(ELECTION_TIMEOUT);
    loop {
        partitions = pending_elections(&snapshot, scope, &partitions)?;
        if partitions.is_empty() {
            return Ok(());
        }
        let rejection = requests::elect_preferred(cluster, &partitions).await?;
        if retries.backoff(()).await.is_err() {
            let left = count(partitions.len() as u64, "partition");
            if !awaits_successor {
                note(&format!("the preferred leader election may not have finished in {left}"));
                return Ok(());
            }
            let name = partition_name(&partitions[0]);
            let since = waiting_since.get_or_insert_with(|| {
                let reason = rejection.unwrap_or_default();
                note(&format!("waiting for the preferred leader of {name}. {reason}"));
                Instant::now()
            });
            if since.elapsed() > REPLAY_TIMEOUT {
                let message = format!("the preferred replica doesn't lead {left}, such as {name}");
                let tip = advice!["check ", suggest("status"), ", and run the command again"];
                return Err(Failure::new(Exit::Failed, message).tip(tip));
            }
            tokio::time::sleep(REPLAY_BACKOFF).await;
        }
        snapshot = Snapshot::poll(cluster, false).await?;
    }
}

/// Returns the partitions whose preferred replica is to lead, in order. An election that was
/// `requested` stays pending while that replica is out of the ISR, and fails if its node is down.
fn pending_elections(
    snapshot: &Snapshot,
    scope: &BTreeSet<PartitionKey>,
    requested: &[PartitionKey],
) -> Result<Vec<PartitionKey>, Failure> {
    let mut pending = Vec::new();
    for key in scope {
        let Some(partition) = snapshot.partition(key) else { continue };
        let (Some(leader), Some(&preferred)) = (partition.leader, partition.replicas.first())
        else {
            continue;
        };
        if leader == preferred || !partition.is_movable {
            continue;
        }
        let was_requested = requested.binary_search(key).is_ok();
        if was_requested && !snapshot.is_alive(preferred) {
            let name = partition_name(key);
            let message = format!("node {preferred} went down before it could lead {name}");
            let tip = "start that node, and run the command again";
            return Err(Failure::new(Exit::Failed, message).tip(tip));
        }
        if was_requested || partition.isr.contains(&preferred) {
            pending.push(key.clone());
        }
    }
    Ok(pending)
}

#[cfg(test)]
mod tests {
    use tidelog_admin::reassignment::test_snapshot::{key, moved, snapshot, start_move};
    use tidelog_balancer::Plan;

    use super::*;

    #[test]
    fn a_requested_election_stays_pending_while_the_preferred_replica_is_out_of_sync() {
        let scope = [key(0)].into();
        let mut now = snapshot(2, &[&[1, 2]]);
        let other = now.layout.partitions[0].replicas[1];
        now.layout.partitions[0].leader = Some(other);
        assert_eq!(pending_elections(&now, &scope, &[]).ok(), Some(vec![key(0)]));
        now.layout.partitions[0].isr = vec![other];
        assert_eq!(pending_elections(&now, &scope, &[]).ok(), Some(vec![]));
        assert_eq!(pending_elections(&now, &scope, &[key(0)]).ok(), Some(vec![key(0)]));
        now.layout.brokers[0].is_alive = false;
        assert!(pending_elections(&now, &scope, &[key(0)]).is_err());
    }

    #[test]
    fn a_confirmed_plan_does_not_undo_a_change_made_since_its_preview() {
        let plan = Plan { moves: vec![moved(0, &[1], &[2])], skipped: Vec::new() };
        let proposal = Proposal { snapshot: snapshot(3, &[&[1]]), plan, scope: [key(0)].into() };
        let mut moving = snapshot(3, &[&[3]]);
        start_move(&mut moving, 0, &[1]);
        for (now, is_accepted) in
            [(snapshot(3, &[&[1]]), true), (snapshot(3, &[&[1, 3]]), false), (moving, false)]
        {
            assert_eq!(check_unchanged(&proposal, &now).is_ok(), is_accepted, "{now:?}");
        }
    }
}
