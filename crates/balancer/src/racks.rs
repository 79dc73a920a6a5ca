//! Spreads each partition's replicas over the racks as evenly as the open brokers allow.

use crate::{
    assignment::{Assignment, BrokerSlot, PartitionSlot},
    required_moves::most_dispensable,
};

/// Moves replicas out of racks that have two more of a partition's replicas than another rack.
pub(crate) fn spread(assignment: &mut Assignment) {
    for partition in assignment.largest_first(|partition| partition.is_healthy) {
        while let Some((from, to)) = better_rack(assignment, partition) {
            assignment.move_replica(partition, from, to);
        }
    }
}

fn better_rack(
    assignment: &Assignment,
    partition: PartitionSlot,
) -> Option<(BrokerSlot, BrokerSlot)> {
    let replicas = &assignment[partition].replicas;
    let from = most_dispensable(assignment, partition, replicas);
    let crowding = assignment.rack_mates(from, replicas);
    let is_better =
        |to: BrokerSlot| assignment.rack_mates(to, replicas) < crowding && !replicas.contains(&to);
    // Most partitions end here, without the search for the best target.
    if crowding == 0 || !assignment.brokers().any(is_better) {
        return None;
    }
    let others: Vec<_> = replicas.iter().copied().filter(|broker| *broker != from).collect();
    let to = assignment.best_target(partition, &others).ok()?;
    is_better(to).then_some((from, to))
}
