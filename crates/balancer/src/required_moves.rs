//! Empties draining brokers and gives each partition its replication factor.

use crate::{
    Placement, SkipReason, Skipped,
    assignment::{Assignment, BrokerSlot, PartitionSlot, PartitionState},
};

/// Plans the required moves, and returns the partitions for which that failed.
pub(crate) fn apply(assignment: &mut Assignment) -> Vec<Skipped> {
    let needs_move = |partition: &PartitionState| {
        partition.original.is_movable
            && (partition.replicas.len() != partition.original.replication_factor.max(1)
                || partition.replicas.iter().any(|broker| is_draining(assignment, *broker)))
    };
    let mut skipped = Vec::new();
    for partition in assignment.largest_first(needs_move) {
        if let Err(reason) = reassign(assignment, partition) {
            let original = assignment[partition].original;
            let topic = original.topic.clone();
            skipped.push(Skipped { topic, partition: original.index, reason });
        }
    }
    skipped.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
    skipped
}

fn reassign(assignment: &mut Assignment, partition: PartitionSlot) -> Result<(), SkipReason> {
    let PartitionState { original, ref replicas, .. } = assignment[partition];
    original.leader.ok_or(SkipReason::NoLeader)?;
    let factor = original.replication_factor.max(1);
    let (mut draining, mut target): (Vec<_>, Vec<_>) =
        replicas.iter().copied().partition(|broker| is_draining(assignment, *broker));
    while target.len() > factor {
        let surplus = most_dispensable(assignment, partition, &target);
        target.retain(|broker| *broker != surplus);
    }
    let staying = target.len();
    let filled = fill(assignment, partition, &mut target, factor);
    if filled.is_err() {
        // Replacing some draining replicas is still progress. Half a factor change is not.
        if target.len() == staying || target.len() + draining.len() < factor {
            return filled;
        }
        draining.sort_by_key(|broker| !assignment.is_in_sync(partition, *broker));
        target.extend_from_slice(&draining[..factor - target.len()]);
    }
    if !target.iter().any(|broker| assignment.will_be_in_sync(partition, *broker)) {
        return Err(SkipReason::LastInSyncReplica);
    }
    assignment.set_replicas(partition, target);
    filled
}

/// Adds brokers to `target` until it has `factor` of them, or no other broker qualifies.
fn fill(
    assignment: &Assignment,
    partition: PartitionSlot,
    target: &mut Vec<BrokerSlot>,
    factor: usize,
) -> Result<(), SkipReason> {
    while target.len() < factor {
        target.push(assignment.best_target(partition, target)?);
    }
    Ok(())
}

/// Chooses the replica to drop: one in a crowded rack, else one that is down or behind, else the
/// one on the fullest broker. A broker without a rack may be unregistered, so racks don't spare it.
pub(crate) fn most_dispensable(
    assignment: &Assignment,
    partition: PartitionSlot,
    replicas: &[BrokerSlot],
) -> BrokerSlot {
    let dispensable = replicas.iter().copied().max_by_key(|broker| {
        let state = &assignment[*broker];
        let health = (!assignment.will_be_in_sync(partition, *broker), !state.is_alive);
        let is_new = assignment.needs_copy(partition, *broker);
        let rack_mates = assignment.rack_mates(*broker, replicas);
        let is_useless = !state.has_rack && health != (false, false);
        (is_useless, rack_mates, health, is_new, state.load.count, state.load.bytes)
    });
    dispensable.expect("a partition must have a replica")
}

fn is_draining(assignment: &Assignment, broker: BrokerSlot) -> bool {
    assignment[broker].placement == Placement::Draining
}
