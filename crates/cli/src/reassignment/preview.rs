//! Formats what a proposal would change. The text grows with the nodes, not with the partitions.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use serde_json::{Value, json};
use tidelog_admin::{
    reassignment::{progress::format_duration, snapshot::partition_name},
    text::{NONE, abbreviated_list, bytes, count},
};
use tidelog_balancer::{Broker, Move, Placement};
use tidelog_types::BrokerId;

use super::proposal::{Proposal, partition_names, replica_list};
use crate::output::{Align, Column, format_table};

/// How many moves the preview lists, from the largest on.
const MOVES_SHOWN_MAX: usize = 10;
/// The topics whose replicas the controller keeps at a setting.
pub(super) const REGROWING_TOPICS: [(&str, &str); 2] = [
    ("__consumer_offsets", "offsets.topic.replication.factor"),
    ("__transaction_state", "transaction.state.log.replication.factor"),
];
const NODE_COLUMNS: [Column; 7] = [
    ("node", Align::Left),
    ("rack", Align::Left),
    ("state", Align::Left),
    ("replicas", Align::Right),
    ("leaders", Align::Right),
    ("size", Align::Right),
    ("receives", Align::Right),
];
const MOVE_COLUMNS: [Column; 4] = [
    ("partition", Align::Left),
    ("from", Align::Left),
    ("to", Align::Left),
    ("to copy", Align::Right),
];

/// What one node has, before or after the moves.
#[derive(Debug, Default, Clone, Copy)]
struct NodeLoad {
    replicas: u64,
    leaders: u64,
    size_bytes: u64,
}

#[derive(Debug, Default, Clone, Copy)]
struct NodeChange {
    before: NodeLoad,
    after: NodeLoad,
    received_bytes: u64,
}

pub(crate) fn format(proposal: &Proposal, warnings: &[String], throttle: Option<u64>) -> String {
    let changes = node_changes(proposal);
    let rows = proposal
        .snapshot
        .layout
        .brokers
        .iter()
        .map(|broker| node_row(broker, changes.get(&broker.id).copied().unwrap_or_default()));
    let mut text = format_table(&NODE_COLUMNS, rows) + "\n";
    if !proposal.plan.moves.is_empty() {
        text += &(largest_moves(&proposal.plan.moves) + "\n");
    }
    let received_max = changes.values().map(|change| change.received_bytes).max().unwrap_or(0);
    let lines = remarks(proposal).into_iter().chain(warnings.iter().cloned());
    let lines = lines.chain([summary(proposal, throttle, received_max)]);
    lines.fold(text, |text, line| text + &line + "\n")
}

/// Returns the fields that [`super::MOVE_LISTS`] names, with every move.
pub(crate) fn to_json(proposal: &Proposal, warnings: &[String]) -> Value {
    let ids = |ids: &[BrokerId]| Vec::from_iter(ids.iter().map(|id| id.0));
    let load = |it: NodeLoad| {
        let NodeLoad { replicas, leaders, size_bytes } = it;
        json!({ "replicas": replicas, "leaders": leaders, "bytes": size_bytes })
    };
    let changes = node_changes(proposal);
    let nodes = proposal.snapshot.layout.brokers.iter().map(|broker| {
        let NodeChange { before, after, received_bytes } =
            changes.get(&broker.id).copied().unwrap_or_default();
        json!({
            "node": broker.id.0,
            "before": load(before),
            "after": load(after),
            "received_bytes": received_bytes,
        })
    });
    let moves = proposal.plan.moves.iter().map(|it| {
        json!({
            "topic": it.topic,
            "partition": it.partition,
            "from": ids(&it.from),
            "to": ids(&it.to),
            "bytes_to_copy": it.copied_bytes,
        })
    });
    let skipped = proposal.plan.skipped.iter().map(|it| {
        json!({ "topic": it.topic, "partition": it.partition, "reason": it.reason.to_string() })
    });
    let notes = [&remarks(proposal), warnings].concat();
    json!({
        "nodes": Value::from_iter(nodes),
        "moves": Value::from_iter(moves),
        "skipped": Value::from_iter(skipped),
        "notes": notes,
    })
}

fn node_changes(proposal: &Proposal) -> BTreeMap<BrokerId, NodeChange> {
    let mut changes: BTreeMap<BrokerId, NodeChange> = BTreeMap::new();
    for (partition, replicas, leader) in proposal.outcomes() {
        let add = |load: &mut NodeLoad| {
            load.replicas += 1;
            load.size_bytes += partition.size_bytes;
        };
        partition.replicas.iter().for_each(|id| add(&mut changes.entry(*id).or_default().before));
        for id in replicas {
            let change = changes.entry(id).or_default();
            add(&mut change.after);
            change.after.leaders += u64::from(leader == Some(id));
            if !partition.replicas.contains(&id) {
                change.received_bytes += partition.size_bytes;
            }
        }
        if let Some(id) = partition.leader {
            changes.entry(id).or_default().before.leaders += 1;
        }
    }
    changes
}

fn node_row(broker: &Broker, change: NodeChange) -> Vec<String> {
    let state = match (broker.is_alive, broker.placement) {
        (true, Placement::Open) => "up",
        (true, Placement::Cordoned) => "cordoned",
        (true, Placement::Draining) => "leaving",
        (false, Placement::Draining) => "down, leaving",
        (false, _) => "down",
    };
    let cell = |format: fn(NodeLoad) -> String| match [change.before, change.after].map(format) {
        [before, after] if before == after => before,
        [before, after] => format!("{before} -> {after}"),
    };
    vec![
        broker.id.to_string(),
        broker.rack.clone().unwrap_or(NONE.to_owned()),
        state.to_owned(),
        cell(|load| load.replicas.to_string()),
        cell(|load| load.leaders.to_string()),
        cell(|load| bytes(load.size_bytes)),
        bytes(change.received_bytes),
    ]
}

fn largest_moves(moves: &[Move]) -> String {
    let mut largest: Vec<&Move> = moves.iter().collect();
    largest.sort_by_key(|it| Reverse(it.copied_bytes));
    let rows = largest.iter().take(MOVES_SHOWN_MAX).map(|it| {
        let name = partition_name(&(it.topic.clone(), it.partition));
        vec![name, replica_list(&it.from), replica_list(&it.to), bytes(it.copied_bytes)]
    });
    let table = format_table(&MOVE_COLUMNS, rows);
    match moves.len().saturating_sub(MOVES_SHOWN_MAX) {
        0 => table,
        hidden => format!("{table}... and {hidden} more\n"),
    }
}

/// Returns a line for each thing that the plan leaves out, gives up or doesn't know.
fn remarks(proposal: &Proposal) -> Vec<String> {
    let Proposal { snapshot, .. } = proposal;
    let mut lines = Vec::new();
    let mut reasons = Vec::new();
    for reason in proposal.plan.skipped.iter().map(|skipped| skipped.reason) {
        if !reasons.contains(&reason) {
            reasons.push(reason);
            let skipped = proposal.skipped(reason);
            let all = count(skipped.len() as u64, "partition");
            lines.push(format!("skipped {all} ({reason}): {}", partition_names(&skipped)));
        }
    }
    let shrinking = proposal.plan.moves.iter().filter(|it| it.to.len() < it.from.len());
    let shrinking = Vec::from_iter(shrinking.map(|it| (it.topic.clone(), it.partition)));
    if !shrinking.is_empty() {
        let (all, names) =
            (count(shrinking.len() as u64, "partition"), partition_names(&shrinking));
        lines.push(format!("warning: {all} will have fewer replicas than now: {names}"));
    }
    for (topic, key) in REGROWING_TOPICS {
        if shrinking.iter().any(|(name, _)| name == topic) {
            lines.push(format!("warning: Tidelog grows {topic} back to {key}; lower that first"));
        }
    }
    if !snapshot.running.is_empty() {
        let running = count(snapshot.running.len() as u64, "running move");
        lines.push(format!("this preview assumes that {running} will finish"));
    }
    let alive = snapshot.layout.brokers.iter().filter(|it| it.is_alive).map(|it| it.id);
    let silent: Vec<BrokerId> =
        alive.filter(|id| !snapshot.log_dirs.brokers.contains_key(&id.0)).collect();
    if !silent.is_empty() {
        let nodes = abbreviated_list(&silent);
        lines.push(format!("sizes may be too low, because these nodes reported no sizes: {nodes}"));
    }
    lines
}

fn summary(proposal: &Proposal, throttle: Option<u64>, received_max: u64) -> String {
    let moves = &proposal.plan.moves;
    let line = format!(
        "{}, {} to copy, {}",
        count(moves.len() as u64, "move"),
        bytes(moves.iter().map(|it| it.copied_bytes).sum()),
        count(proposal.leader_changes() as u64, "leader change"),
    );
    match throttle.filter(|rate| received_max > *rate) {
        Some(rate) => {
            let time = format_duration(Duration::from_secs(received_max / rate));
            format!("{line}; at least {time} at {}/s", bytes(rate))
        }
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use tidelog_admin::reassignment::{
        snapshot::{Snapshot, key_of},
        test_snapshot::{MIB, moved, snapshot, start_move},
    };
    use tidelog_balancer::{Plan, SkipReason, Skipped};

    use super::*;

    fn proposal(snapshot: Snapshot, moves: Vec<Move>, skipped: Vec<Skipped>) -> Proposal {
        let scope = snapshot.layout.partitions.iter().map(key_of).collect();
        Proposal { snapshot, plan: Plan { moves, skipped }, scope }
    }

    fn offline(partition: i32) -> Skipped {
        Skipped { topic: "t".to_owned(), partition, reason: SkipReason::NoLeader }
    }

    #[test]
    fn the_preview_names_the_setting_that_undoes_a_move() {
        let shrink = Move { topic: "__consumer_offsets".to_owned(), ..moved(0, &[1, 2], &[1]) };
        let lines = remarks(&proposal(snapshot(2, &[&[1, 2]]), vec![shrink], Vec::new()));
        assert!(lines[1].contains("offsets.topic.replication.factor"), "{lines:?}");
    }

    #[test]
    fn the_preview_shows_each_node_before_and_after() {
        let mut cluster = snapshot(4, &[&[1, 2], &[1, 2], &[4], &[1]]);
        cluster.layout.brokers[0].rack = Some("a\nb".to_owned());
        cluster.layout.brokers[3].is_alive = false;
        cluster.layout.partitions[2].leader = None;
        start_move(&mut cluster, 3, &[2]);
        let moves = vec![moved(0, &[1, 2], &[2, 1]), moved(1, &[1, 2], &[3, 2])];
        let proposal = proposal(cluster, moves, vec![offline(2)]);
        let expected = "\
NODE  RACK  STATE  REPLICAS  LEADERS                SIZE  RECEIVES
1     a\\nb  up       2 -> 1   3 -> 0  2.0 MiB -> 1.0 MiB       0 B
2     -     up            3   0 -> 2             3.0 MiB       0 B
3     -     up       0 -> 1   0 -> 1      0 B -> 1.0 MiB   1.0 MiB
4     -     down          1        0             1.0 MiB       0 B

PARTITION  FROM  TO   TO COPY
t-1        1,2   3,2  1.0 MiB
t-0        1,2   2,1      0 B

skipped 1 partition (the partition has no leader to copy from): t-2
this preview assumes that 1 running move will finish
sizes may be too low, because these nodes reported no sizes: 3
2 moves, 1.0 MiB to copy, 3 leader changes; at least 1m 4s at 16.0 KiB/s
";
        assert_eq!(format(&proposal, &[], Some(MIB / 64)), expected);
        let error = proposal.check_complete().unwrap_err().to_string();
        let reason = "1 partition could not move; t-2: the partition has no leader";
        assert!(error.contains(reason), "{error}");
        assert!(error.contains("`tidelog cluster recover`"), "{error}");
    }

    #[test]
    fn the_preview_names_the_partitions_that_lose_replicas() {
        let moves = vec![moved(0, &[1], &[1, 2]), moved(1, &[1, 2, 3], &[1, 2])];
        let proposal = proposal(snapshot(3, &[&[1], &[1, 2, 3]]), moves, Vec::new());
        let expected = "warning: 1 partition will have fewer replicas than now: t-1";
        assert_eq!(remarks(&proposal), [expected]);
    }

    #[test]
    fn the_preview_of_ten_thousand_partitions_fits_on_a_screen() {
        let cluster = snapshot(2, &vec![&[1][..]; 10_000]);
        let moves = (0..5000).map(|index| moved(index, &[1], &[2])).collect();
        let text =
            format(&proposal(cluster, moves, (5000..10_000).map(offline).collect()), &[], None);
        assert!(text.lines().count() <= 24 && text.len() < 1500, "{text}");
        assert!(text.contains("... and 4990 more\n"), "{text}");
        assert!(text.ends_with("5000 moves, 4.9 GiB to copy, 5000 leader changes\n"), "{text}");
    }

    #[test]
    fn only_a_preferred_replica_that_is_in_sync_takes_over() {
        let mut cluster = snapshot(2, &[&[1, 2], &[1, 2]]);
        cluster.layout.partitions.iter_mut().for_each(|it| it.leader = Some(BrokerId(2)));
        cluster.layout.partitions[1].isr = vec![BrokerId(2)];
        assert_eq!(proposal(cluster, Vec::new(), Vec::new()).leader_changes(), 1);
    }
}
