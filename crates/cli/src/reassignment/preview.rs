//! Formats what a proposal would change. The text grows with the nodes, not with the partitions.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use serde::Serialize;
use tidelog_admin::{
    reassignment::{node_ids, progress::format_duration, snapshot::partition_name},
    text::{NONE, abbreviated_list, bytes, count},
};
use tidelog_balancer::{Broker, Placement};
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

/// What a proposal would change.
#[derive(Debug, Default, Serialize)]
pub(crate) struct MovePreview {
    nodes: Vec<NodePreview>,
    moves: Vec<PlannedMove>,
    skipped: Vec<SkippedPartition>,
    /// What the plan leaves out, gives up, risks or doesn't know.
    notes: Vec<String>,
    leader_changes: usize,
}

#[derive(Debug, Serialize)]
struct NodePreview {
    node: i32,
    rack: Option<String>,
    state: &'static str,
    #[serde(flatten)]
    change: NodeChange,
}

/// What one node has, before or after the moves.
#[derive(Debug, Default, Clone, Copy, Serialize)]
struct NodeLoad {
    replicas: u64,
    leaders: u64,
    #[serde(rename = "bytes")]
    size_bytes: u64,
}

#[derive(Debug, Default, Clone, Copy, Serialize)]
struct NodeChange {
    before: NodeLoad,
    after: NodeLoad,
    received_bytes: u64,
}

#[derive(Debug, Serialize)]
struct PlannedMove {
    topic: String,
    partition: i32,
    from: Vec<i32>,
    to: Vec<i32>,
    bytes_to_copy: u64,
}

#[derive(Debug, Serialize)]
struct SkippedPartition {
    topic: String,
    partition: i32,
    reason: String,
}

impl MovePreview {
    pub(super) fn of(proposal: &Proposal, warnings: Vec<String>) -> MovePreview {
        let changes = node_changes(proposal);
        let nodes = proposal.snapshot.layout.brokers.iter().map(|broker| NodePreview {
            node: broker.id.0,
            rack: broker.rack.clone(),
            state: state_of(broker),
            change: changes.get(&broker.id).copied().unwrap_or_default(),
        });
        let moves = proposal.plan.moves.iter().map(|it| PlannedMove {
            topic: it.topic.clone(),
            partition: it.partition,
            from: node_ids(&it.from),
            to: node_ids(&it.to),
            bytes_to_copy: it.copied_bytes,
        });
        let skipped = proposal.plan.skipped.iter().map(|it| SkippedPartition {
            topic: it.topic.clone(),
            partition: it.partition,
            reason: it.reason.to_string(),
        });
        MovePreview {
            nodes: nodes.collect(),
            moves: moves.collect(),
            skipped: skipped.collect(),
            notes: remarks(proposal).into_iter().chain(warnings).collect(),
            leader_changes: proposal.leader_changes(),
        }
    }

    pub(super) fn to_text(&self, throttle: Option<u64>) -> String {
        let mut text = format_table(&NODE_COLUMNS, self.nodes.iter().map(node_row)) + "\n";
        if !self.moves.is_empty() {
            text += &(largest_moves(&self.moves) + "\n");
        }
        text.extend(self.notes.iter().map(|note| format!("{note}\n")));
        text + &summary(self, throttle) + "\n"
    }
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

fn state_of(broker: &Broker) -> &'static str {
    match (broker.is_alive, broker.placement) {
        (true, Placement::Open) => "up",
        (true, Placement::Cordoned) => "cordoned",
        (true, Placement::Draining) => "leaving",
        (false, Placement::Draining) => "down, leaving",
        (false, _) => "down",
    }
}

fn node_row(NodePreview { node, rack, state, change }: &NodePreview) -> Vec<String> {
    let cell = |format: fn(NodeLoad) -> String| match [change.before, change.after].map(format) {
        [before, after] if before == after => before,
        [before, after] => format!("{before} -> {after}"),
    };
    vec![
        node.to_string(),
        rack.clone().unwrap_or(NONE.to_owned()),
        (*state).to_owned(),
        cell(|load| load.replicas.to_string()),
        cell(|load| load.leaders.to_string()),
        cell(|load| bytes(load.size_bytes)),
        bytes(change.received_bytes),
    ]
}

fn largest_moves(moves: &[PlannedMove]) -> String {
    let mut largest: Vec<&PlannedMove> = moves.iter().collect();
    largest.sort_by_key(|it| Reverse(it.bytes_to_copy));
    let rows = largest.iter().take(MOVES_SHOWN_MAX).map(|it| {
        let name = partition_name(&(it.topic.clone(), it.partition));
        vec![name, replica_list(&it.from), replica_list(&it.to), bytes(it.bytes_to_copy)]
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

fn summary(preview: &MovePreview, throttle: Option<u64>) -> String {
    let moves = &preview.moves;
    let received_max = preview.nodes.iter().map(|it| it.change.received_bytes).max().unwrap_or(0);
    let line = format!(
        "{}, {} to copy, {}",
        count(moves.len() as u64, "move"),
        bytes(moves.iter().map(|it| it.bytes_to_copy).sum()),
        count(preview.leader_changes as u64, "leader change"),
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
    use tidelog_balancer::{Move, Plan, SkipReason, Skipped};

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
        assert_eq!(MovePreview::of(&proposal, Vec::new()).to_text(Some(MIB / 64)), expected);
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
        let proposal = proposal(cluster, moves, (5000..10_000).map(offline).collect());
        let text = MovePreview::of(&proposal, Vec::new()).to_text(None);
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
