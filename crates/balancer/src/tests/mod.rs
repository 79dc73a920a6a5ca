//! Builds layouts for the planner's tests, applies plans to them and measures the results.

mod cases;
mod properties;

use std::collections::BTreeMap;

use tidelog_types::BrokerId;

use crate::{Broker, Layout, Partition, Placement, Plan};

const GIB: u64 = 1 << 30;

/// Returns open brokers with the ids 1, 2 and so on. Each character is a rack, and `-` is none.
fn brokers(racks: &str) -> Vec<Broker> {
    let broker = |(rack, id): (char, i32)| Broker {
        id: BrokerId(id),
        rack: (rack != '-').then(|| rack.to_string()),
        is_alive: true,
        placement: Placement::Open,
        free_bytes: None,
    };
    racks.chars().zip(1..).map(broker).collect()
}

/// Returns a partition whose replicas are all in sync.
fn partition(topic: &str, index: i32, replicas: Vec<BrokerId>, size_bytes: u64) -> Partition {
    Partition {
        topic: topic.to_owned(),
        index,
        isr: replicas.clone(),
        leader: replicas.first().copied(),
        replication_factor: replicas.len(),
        replicas,
        size_bytes,
        is_movable: true,
    }
}

/// Stops a broker: it leaves every ISR, and other replicas take over its leaderships.
fn stop(layout: &mut Layout, id: BrokerId) {
    layout.brokers.iter_mut().filter(|it| it.id == id).for_each(|it| it.is_alive = false);
    for partition in &mut layout.partitions {
        partition.isr.retain(|member| *member != id);
        partition.leader = partition.isr.first().copied();
    }
}

/// Returns the layout after the plan's reassignments have ended.
fn applied(layout: &Layout, plan: &Plan) -> Layout {
    let moves: BTreeMap<_, _> =
        plan.moves.iter().map(|it| ((it.topic.as_str(), it.partition), it)).collect();
    assert_eq!(moves.len(), plan.moves.len(), "a partition moves twice");
    let mut after = layout.clone();
    for partition in &mut after.partitions {
        let Some(planned) = moves.get(&(partition.topic.as_str(), partition.index)) else {
            continue;
        };
        assert_eq!(planned.from, partition.replicas);
        let is_in_sync = |id: &&BrokerId| partition.isr.contains(id) || !planned.from.contains(id);
        partition.isr = planned.to.iter().filter(is_in_sync).copied().collect();
        partition.leader = partition.isr.first().copied();
        partition.replicas.clone_from(&planned.to);
    }
    let (old_bytes, new_bytes) = (bytes(layout), bytes(&after));
    for (broker, (old, new)) in after.brokers.iter_mut().zip(old_bytes.into_iter().zip(new_bytes)) {
        broker.free_bytes = broker.free_bytes.map(|free| free + old - new);
    }
    after
}

/// Sums `weight` over each broker's replicas. It gets the partition and the replica's position.
fn per_broker(layout: &Layout, weight: impl Fn(&Partition, usize) -> u64) -> Vec<u64> {
    let mut sums: BTreeMap<BrokerId, u64> = BTreeMap::new();
    for partition in &layout.partitions {
        for (position, id) in partition.replicas.iter().enumerate() {
            *sums.entry(*id).or_default() += weight(partition, position);
        }
    }
    layout.brokers.iter().map(|broker| sums.get(&broker.id).copied().unwrap_or(0)).collect()
}

fn counts(layout: &Layout) -> Vec<u64> {
    per_broker(layout, |_, _| 1)
}

fn bytes(layout: &Layout) -> Vec<u64> {
    per_broker(layout, |partition, _| partition.size_bytes)
}

fn leaders(layout: &Layout) -> Vec<u64> {
    per_broker(layout, |_, position| u64::from(position == 0))
}

/// Returns the difference between the largest and the smallest value.
fn gap(values: &[u64]) -> u64 {
    values.iter().max().zip(values.iter().min()).map_or(0, |(max, min)| max - min)
}

fn copied_bytes(plan: &Plan) -> u64 {
    plan.moves.iter().map(|planned| planned.copied_bytes).sum()
}
