//! Builds snapshots for the unit tests.

use tidelog_balancer::{Move, Partition};
use tidelog_types::BrokerId;

use super::snapshot::{RunningMove, Snapshot, open_broker};
use crate::offset_lookup::Partition as PartitionKey;

/// The size of every partition.
pub const MIB: u64 = 1 << 20;

/// Returns running nodes from 1 on, and a topic `t` whose partitions have these replicas, in sync.
pub fn snapshot(nodes: i32, partitions: &[&[i32]]) -> Snapshot {
    let mut snapshot = Snapshot::default();
    snapshot.layout.brokers = (1..=nodes).map(|id| open_broker(BrokerId(id), None, true)).collect();
    for (index, replicas) in (0..).zip(partitions) {
        replicas.iter().for_each(|node| set_size(&mut snapshot, index, *node, MIB));
        snapshot.layout.partitions.push(Partition {
            topic: "t".to_owned(),
            index,
            replicas: ids(replicas),
            isr: ids(replicas),
            leader: Some(BrokerId(replicas[0])),
            size_bytes: MIB,
            replication_factor: replicas.len(),
            is_movable: true,
        });
    }
    snapshot
}

/// Starts a move whose new replicas have copied nothing.
pub fn start_move(snapshot: &mut Snapshot, index: i32, target: &[i32]) {
    let partition = &mut snapshot.layout.partitions[index as usize];
    let from = std::mem::replace(&mut partition.replicas, ids(target));
    let to = partition.replicas.clone();
    partition.is_movable = false;
    let adding = to.iter().copied().filter(|id| !from.contains(id)).collect();
    let removing: Vec<BrokerId> = from.into_iter().filter(|id| !to.contains(id)).collect();
    let replicas = [to, removing.clone()].concat();
    snapshot.running.insert(key(index), RunningMove { replicas, adding, removing });
}

pub fn set_size(snapshot: &mut Snapshot, index: i32, node: i32, bytes: u64) {
    snapshot.log_dirs.brokers.entry(node).or_default().replicas.insert(key(index), bytes);
}

pub fn moved(partition: i32, from: &[i32], to: &[i32]) -> Move {
    let copied_bytes = to.iter().filter(|id| !from.contains(id)).count() as u64 * MIB;
    Move { topic: "t".to_owned(), partition, from: ids(from), to: ids(to), copied_bytes }
}

pub fn key(index: i32) -> PartitionKey {
    ("t".to_owned(), index)
}

pub fn ids(nodes: &[i32]) -> Vec<BrokerId> {
    nodes.iter().copied().map(BrokerId).collect()
}
