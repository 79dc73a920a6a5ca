//! Polls the cluster until moves have finished, and shows their progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::{Duration, Instant},
};

use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    offset_lookup::Partition as PartitionKey,
    reassignment::{
        progress::{Progress, first_obstacle},
        snapshot::Snapshot,
    },
};
use tidelog_client::Cluster;
use tidelog_types::BrokerId;
use tokio::time::sleep;

use super::{preview::REGROWING_TOPICS, proposal::partition_names};
use crate::{connection_flags::for_this_cluster, progress_display::ProgressDisplay};

/// The delay between two polls. It grows with the time that a poll takes, to spare large clusters.
const POLL_DELAY: Range<Duration> = Duration::from_millis(250)..Duration::from_secs(5);
/// How long a broker's metadata may lag. Only after this time does a missing move count as
/// cancelled.
const METADATA_LAG_MAX: Duration = Duration::from_secs(10);

/// What a command waits for.
#[derive(Debug)]
pub(crate) enum Awaited {
    /// These partitions have these replicas.
    Replicas(BTreeMap<PartitionKey, Vec<BrokerId>>),
    /// The controller has unregistered a node, or only the partitions that can't move are left.
    Removal { node: BrokerId, skipped: BTreeSet<PartitionKey> },
    /// No partition moves and no node is being removed.
    Idle,
}

#[derive(Debug, PartialEq, Eq)]
enum WaitState {
    Done,
    Running,
    /// Nothing works towards the goal any more, for this reason.
    Abandoned(String),
}

/// Waits for `awaited`, and returns the snapshot that shows it.
///
/// # Errors
/// Fails if no broker responds for `--timeout`, or if another client cancels the moves.
pub(crate) async fn follow(
    cluster: &mut Cluster,
    mut awaited: Awaited,
    has_decommission: bool,
) -> Result<Snapshot, Failure> {
    let (start, mut progress) = (Instant::now(), Progress::default());
    let mut display = ProgressDisplay::new(Some("the reassignments continue"));
    let (mut last_running, mut last_failover) = (start, start);
    loop {
        let poll_start = Instant::now();
        let snapshot = Snapshot::poll(cluster, has_decommission).await?;
        let (pending, state) = awaited.check(&snapshot);
        match state {
            WaitState::Done => return Ok(snapshot),
            WaitState::Running => last_running = Instant::now(),
            WaitState::Abandoned(reason) if poll_start - last_running > METADATA_LAG_MAX => {
                return Err(Failure::new(Exit::Failed, reason));
            }
            WaitState::Abandoned(_) => cluster.fail_over().await,
        }
        progress.update(start.elapsed(), &snapshot, &pending);
        let stall = progress.stands_still().then(|| {
            for_this_cluster(advice![
                "the new replicas are not catching up: is the throttle below the write rate? ",
                suggest("status"),
                " checks the nodes"
            ])
        });
        let bytes = (progress.copied().done_bytes, progress.copied().total_bytes);
        display.show(&progress.to_text(), bytes, first_obstacle(&snapshot, &pending).or(stall));
        if progress.stands_still() && last_failover.elapsed() > METADATA_LAG_MAX {
            // A broker that is cut off from the controller reports the same state forever.
            cluster.fail_over().await;
            last_failover = Instant::now();
        }
        sleep((poll_start.elapsed() * 4).clamp(POLL_DELAY.start, POLL_DELAY.end)).await;
    }
}

impl Awaited {
    /// Returns the partitions that have yet to move, and the state of the wait.
    fn check(&mut self, snapshot: &Snapshot) -> (BTreeSet<PartitionKey>, WaitState) {
        match self {
            Awaited::Replicas(targets) => check_replicas(targets, snapshot),
            Awaited::Removal { node, skipped } => {
                let pending = snapshot.partitions_on(*node);
                let is_stuck = |key| skipped.contains(key) && !snapshot.running.contains_key(key);
                let state = match snapshot.broker(*node) {
                    None => WaitState::Done,
                    Some(_) if !snapshot.draining().contains(node) => {
                        WaitState::Abandoned(format!("the removal of node {node} was cancelled"))
                    }
                    Some(_) if !pending.is_empty() && pending.iter().all(is_stuck) => {
                        WaitState::Done
                    }
                    Some(_) => WaitState::Running,
                };
                (pending, state)
            }
            Awaited::Idle => {
                let state = if snapshot.is_idle() { WaitState::Done } else { WaitState::Running };
                (snapshot.all_pending(), state)
            }
        }
    }
}

/// Forgets the targets that were reached and those of deleted topics.
fn check_replicas(
    targets: &mut BTreeMap<PartitionKey, Vec<BrokerId>>,
    snapshot: &Snapshot,
) -> (BTreeSet<PartitionKey>, WaitState) {
    let is_running = |key: &PartitionKey| snapshot.running.contains_key(key);
    targets.retain(|key, target| {
        is_running(key) || snapshot.partition(key).is_some_and(|it| it.replicas != *target)
    });
    let pending: Vec<PartitionKey> = targets.keys().cloned().collect();
    let state = match pending.iter().any(is_running) {
        true => WaitState::Running,
        false if pending.is_empty() => WaitState::Done,
        false => WaitState::Abandoned(why_abandoned(&pending)),
    };
    (pending.into_iter().collect(), state)
}

fn why_abandoned(moves: &[PartitionKey]) -> String {
    let names = partition_names(moves);
    // The preview omits this topic, which grows back only if the built-in registry owns it.
    let registry = ("_schemas", "offsets.topic.replication.factor");
    let mut regrowing = REGROWING_TOPICS.into_iter().chain([registry]);
    match regrowing.find(|(topic, _)| moves.iter().all(|it| it.0 == *topic)) {
        Some((topic, key)) => format!(
            "these moves were cancelled or undone: {names}. Tidelog grows {topic} back to {key}, \
             so lower that first for fewer replicas"
        ),
        None => format!("these moves were cancelled or replaced by other moves: {names}"),
    }
}

#[cfg(test)]
mod tests {
    use tidelog_admin::reassignment::test_snapshot::{ids, key, snapshot, start_move};
    use tidelog_balancer::Placement;

    use super::*;

    #[test]
    fn an_undone_move_of_an_internal_topic_names_the_setting() {
        for topic in ["__consumer_offsets", "_schemas"] {
            let reason = why_abandoned(&[(topic.to_owned(), 0)]);
            assert!(reason.contains("offsets.topic.replication.factor"), "{reason}");
        }
    }

    #[test]
    fn a_move_is_done_only_when_the_metadata_shows_its_target() {
        let mut awaited = Awaited::Replicas([(key(0), ids(&[2])), (key(7), ids(&[2]))].into());
        let mut cluster = snapshot(2, &[&[1]]);
        let reason = "these moves were cancelled or replaced by other moves: t-0".to_owned();
        assert_eq!(awaited.check(&cluster), ([key(0)].into(), WaitState::Abandoned(reason)));
        start_move(&mut cluster, 0, &[2]);
        assert_eq!(awaited.check(&cluster), ([key(0)].into(), WaitState::Running));
        assert_eq!(awaited.check(&snapshot(2, &[&[2]])), ([].into(), WaitState::Done));
    }

    #[test]
    fn a_removal_ends_when_the_node_is_gone_or_only_skipped_partitions_are_left() {
        let mut awaited = Awaited::Removal { node: BrokerId(2), skipped: [key(1)].into() };
        let cancelled = WaitState::Abandoned("the removal of node 2 was cancelled".to_owned());
        let cases: [(&[&[i32]], _, _); 4] = [
            (&[&[2], &[2]], Placement::Draining, WaitState::Running),
            (&[&[1], &[2]], Placement::Draining, WaitState::Done),
            (&[&[1], &[1]], Placement::Draining, WaitState::Running),
            (&[&[2], &[2]], Placement::Open, cancelled),
        ];
        for (partitions, placement, expected) in cases {
            let mut cluster = snapshot(2, partitions);
            cluster.layout.brokers[1].placement = placement;
            assert_eq!(awaited.check(&cluster).1, expected, "{partitions:?}");
        }
        assert_eq!(awaited.check(&snapshot(1, &[&[1]])).1, WaitState::Done);
    }
}
