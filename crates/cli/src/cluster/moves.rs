//! `tidelog cluster moves`: shows, throttles and cancels the running reassignments.

use std::{cmp::Reverse, time::Duration};

use clap::Args;
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    reassignment::{
        MoveRow, Moves,
        progress::Copied,
        snapshot::{Snapshot, partition_name},
        throttle_settings,
    },
    text::{NONE, bytes, count},
};
use tidelog_client::Cluster;
use tidelog_types::BrokerId;

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    connection_flags::for_this_cluster,
    output::{self, Align, Column, format_table},
    prompt::ChangeArgs,
    reassignment::{execute, follow::Awaited, proposal::replica_list, throttle},
};

const METADATA_LAG_MAX: Duration = Duration::from_secs(2);

pub(super) const HELP: &str = "\
`cluster rebalance`, `cluster remove` and `topic alter --replicas` start moves. A move copies a
partition to its new nodes, and deletes the old replicas only when the new ones are in sync.

Examples:
  tidelog cluster moves                             # what moves, and what it waits for
  tidelog cluster moves --watch                     # a progress bar, until all have finished
  tidelog cluster moves --throttle 200MB            # or: --throttle off
  tidelog cluster moves --cancel                    # the partitions keep their old replicas";

/// How many moves the table lists. JSON has all.
const MOVES_SHOWN_MAX: usize = 50;
const COLUMNS: [Column; 5] = [
    ("partition", Align::Left),
    ("from", Align::Left),
    ("to", Align::Left),
    ("copied", Align::Right),
    ("waits for", Align::Left),
];
const IDLE: &str = "no partition is moving\n";

/// Arguments of `tidelog cluster moves`.
#[derive(Debug, Args)]
pub struct MovesArgs {
    /// Show the progress until all moves and removals have finished
    #[arg(long, short, conflicts_with_all = ["output", "dry_run"])]
    pub watch: bool,
    /// Change the limit for copying, in bytes per second on each node, such as 50MB; or off
    #[arg(long, value_name = "RATE|off", value_parser = parse_throttle, conflicts_with = "dry_run")]
    pub throttle: Option<Throttle>,
    /// Cancel all moves. Their partitions keep their old replicas
    #[arg(long, conflicts_with_all = ["watch", "throttle", "output"])]
    pub cancel: bool,
    /// Whether `--cancel` asks.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// A limit in bytes per second, or none.
#[derive(Debug, Clone, Copy)]
pub struct Throttle(Option<u64>);

fn parse_throttle(text: &str) -> Result<Throttle, String> {
    match text {
        "off" => Ok(Throttle(None)),
        _ => throttle::parse_rate(text).map(Some).map(Throttle).map_err(|it| it + ", or off"),
    }
}

pub(super) async fn run(args: &MovesArgs) -> Result<(), Failure> {
    let cluster = &mut connect(&args.brokers).await?;
    let snapshot = Snapshot::read(cluster).await?;
    let has_decommission = snapshot.configs.has_decommission();
    let is_idle = snapshot.is_idle();
    if args.cancel && !is_idle {
        return cancel(cluster, &snapshot, args.change).await;
    }
    if is_idle && !args.change.dry_run {
        remove_leftover_throttle(cluster, has_decommission).await?;
    }
    let rate = match args.throttle {
        Some(Throttle(None)) => {
            throttle_settings::remove(cluster, has_decommission).await.map(|_| None)?
        }
        Some(Throttle(Some(rate))) if !is_idle => {
            throttle_settings::set(cluster, &snapshot, &[], rate).await.map(|()| Some(rate))?
        }
        _ if is_idle => None,
        _ => throttle_settings::rate(cluster, &snapshot).await?,
    };
    let moves = Moves::of(&snapshot, rate);
    match args.output {
        Output::Json => output::json(&moves)?,
        Output::Table => output::text(&to_text(&moves))?,
    }
    if args.watch && !is_idle {
        execute::wait(cluster, Awaited::Idle, has_decommission).await?;
        remove_leftover_throttle(cluster, has_decommission).await?;
        output::text("all moves have finished\n")?;
    }
    Ok(())
}

/// A user who may only look gets the list anyway.
async fn remove_leftover_throttle(
    cluster: &mut Cluster,
    has_decommission: bool,
) -> Result<(), Failure> {
    match throttle::remove_if_idle(cluster, has_decommission).await {
        Err(failure) if failure.is_refusal() => {
            output::note("the throttle is still set, and this user may not remove it");
            Ok(())
        }
        outcome => outcome,
    }
}

async fn cancel(
    cluster: &mut Cluster,
    snapshot: &Snapshot,
    change: ChangeArgs,
) -> Result<(), Failure> {
    check_cancellable(snapshot)?;
    let moves = count(snapshot.running.len() as u64, "move");
    let rate = throttle_settings::rate(cluster, snapshot).await?;
    output::text(&to_text(&Moves::of(snapshot, rate)))?;
    if !change.should_apply(&format!("Cancel {moves} and delete what was copied?"))? {
        return Ok(());
    }
    execute::cancel(cluster, &snapshot.running.keys().cloned().collect::<Vec<_>>()).await?;
    throttle::remove_if_idle(cluster, snapshot.configs.has_decommission()).await?;
    output::text(&format!("cancelled {moves}\n"))?;
    note_kept_replicas(cluster, snapshot).await
}

/// Names the new replicas that the controller has kept, because no other has all records.
async fn note_kept_replicas(cluster: &mut Cluster, before: &Snapshot) -> Result<(), Failure> {
    // A broker's metadata may not show the cancellation yet.
    let retries = cluster.retry.start().within(METADATA_LAG_MAX);
    loop {
        let kept = kept_replicas(before, &Snapshot::poll(cluster, false).await?);
        if kept.is_empty() || retries.backoff(()).await.is_err() {
            for (name, node) in kept {
                output::note(&for_this_cluster(advice![
                    format!("{name} keeps its new replica on node {node}"),
                    ", because no old one was in sync. Remove it later with ",
                    suggest("topic move")
                ]));
            }
            return Ok(());
        }
    }
}

/// Returns the replicas that moves were adding and that still exist, with their partitions' names.
fn kept_replicas(before: &Snapshot, now: &Snapshot) -> Vec<(String, BrokerId)> {
    let mut kept = Vec::new();
    for (key, running) in &before.running {
        let Some(partition) = now.partition(key).filter(|it| it.is_movable) else { continue };
        for node in running.adding.iter().filter(|node| partition.replicas.contains(node)) {
            kept.push((partition_name(key), *node));
        }
    }
    kept
}

fn check_cancellable(snapshot: &Snapshot) -> Result<(), Failure> {
    let Some(node) = snapshot.draining().first().copied() else { return Ok(()) };
    let message = format!("node {node} is being removed, so its moves would start again");
    Err(Failure::new(Exit::Failed, message).tip(advice![
        "cancel the removal with ",
        suggest("cluster remove").words(node).words("--cancel")
    ]))
}

fn to_text(report: &Moves) -> String {
    let mut text = String::new();
    if !report.moves.is_empty() {
        let copied = Copied::sum(report.moves.iter().map(|it| it.copied)).to_text();
        let moves = count(report.moves.len() as u64, "move");
        let limit = report
            .throttle_bytes_per_second
            .map_or(String::new(), |rate| format!(", throttled to {}/s on each node", bytes(rate)));
        text += &format!("{}\n{moves}, {copied} copied{limit}\n", table(&report.moves));
    }
    for removal in &report.removals {
        let left = count(removal.replicas_left as u64, "replica");
        text += &format!("node {} is being removed, and has {left} left\n", removal.node);
    }
    text.extend(report.removal_obstacle.iter().map(|cause| format!("{cause}\n")));
    if text.is_empty() { IDLE.to_owned() } else { text }
}

/// Lists the moves that wait for something first, then those with the most bytes left.
fn table(moves: &[MoveRow]) -> String {
    let mut moves = Vec::from_iter(moves);
    moves.sort_by_key(|MoveRow { copied, waits_for, .. }| {
        (waits_for.is_none(), Reverse(copied.total_bytes.saturating_sub(copied.done_bytes)))
    });
    let hidden = moves.len().saturating_sub(MOVES_SHOWN_MAX);
    let rows = moves.into_iter().take(MOVES_SHOWN_MAX).map(|row| {
        vec![
            partition_name(&(row.topic.clone(), row.partition)),
            replica_list(&row.from),
            replica_list(&row.to),
            row.copied.to_text(),
            row.waits_for.as_deref().unwrap_or(NONE).to_owned(),
        ]
    });
    let table = format_table(&COLUMNS, rows);
    match hidden {
        0 => table,
        _ => format!("{table}... and {hidden} more; -o json lists all\n"),
    }
}

#[cfg(test)]
mod tests {
    use tidelog_admin::reassignment::test_snapshot::{MIB, key, set_size, snapshot, start_move};
    use tidelog_balancer::Placement;

    use super::*;

    #[test]
    fn a_new_replica_that_outlasts_its_cancellation_is_named() {
        let mut before = snapshot(3, &[&[1], &[1]]);
        start_move(&mut before, 0, &[2]);
        start_move(&mut before, 1, &[3]);
        let kept = kept_replicas(&before, &snapshot(3, &[&[1], &[1, 3]]));
        assert_eq!(kept, [(partition_name(&key(1)), BrokerId(3))]);
    }

    #[test]
    fn the_list_begins_with_the_moves_that_wait() {
        let mut cluster = snapshot(3, &[&[1], &[1]]);
        assert_eq!(to_text(&Moves::of(&cluster, None)), IDLE);
        start_move(&mut cluster, 0, &[2]);
        start_move(&mut cluster, 1, &[3]);
        set_size(&mut cluster, 1, 3, MIB / 2);
        cluster.layout.brokers[0].placement = Placement::Draining;
        cluster.layout.brokers[2].is_alive = false;
        let expected = "\
PARTITION  FROM  TO                COPIED  WAITS FOR
t-1        1     3   512.0 KiB of 1.0 MiB  node 3, which is down
t-0        1     2         0 B of 1.0 MiB  -

2 moves, 512.0 KiB of 2.0 MiB copied, throttled to 1.0 MiB/s on each node
node 1 is being removed, and has 2 replicas left
";
        assert_eq!(to_text(&Moves::of(&cluster, Some(MIB))), expected);
        let error = check_cancellable(&cluster).unwrap_err().to_string();
        assert!(error.contains("`tidelog cluster remove 1 --cancel`"), "{error}");
    }

    #[test]
    fn a_removal_without_moves_says_why() {
        let mut cluster = snapshot(2, &[&[1, 2]]);
        cluster.layout.brokers[0].placement = Placement::Draining;
        let expected = "node 1 is being removed, and has 1 replica left\n\
                        t-0 can't move: too few brokers can take a replica\n";
        assert_eq!(to_text(&Moves::of(&cluster, None)), expected);
        cluster.shrinking_topics.insert("t".to_owned());
        assert_eq!(
            to_text(&Moves::of(&cluster, None)),
            "node 1 is being removed, and has 1 replica left\n"
        );
    }
}
