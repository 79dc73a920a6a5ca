//! Plans the partition reassignments that spread replicas and leaders over brokers and racks.
//!
//! Architecture invariant: pure. No clock, disk, socket or randomness, and no metadata image: the
//! command line and the controller each describe the cluster as a [`Layout`], and carry out the
//! [`Plan`] as ordinary reassignments.
//! - The order of the brokers and partitions in a layout doesn't change the plan.
//! - Every target has a replica that is in sync, or a new one that copies from the leader.
//! - A replica waits for a rack that is down, rather than go to a rack that has more of them.
//! - No step undoes an earlier one. Racks come first, then replica counts, then bytes, then
//!   preferred leaders. Each step runs until it finds no improvement, so a second plan is empty,
//!   unless the first one was limited by disk space and has freed some.

mod assignment;
mod layout;
mod leaders;
mod load;
mod node_loss;
mod plan;
mod racks;
mod replica_bytes;
mod replica_counts;
mod required_moves;
#[cfg(test)]
mod tests;

use assignment::Assignment;
pub use layout::{Broker, Layout, Partition, Placement};
pub use node_loss::{LossEffect, RackMember, RackRisk, RackShare, Racks};
pub use plan::{Goal, Move, Plan, SkipReason, Skipped};

/// Returns the moves that reach `goal` and copy as few bytes as the planner can find. Moves and
/// skipped partitions are ordered by topic and partition index.
#[must_use]
pub fn plan(layout: &Layout, goal: Goal) -> Plan {
    let mut assignment = Assignment::new(layout);
    let skipped = required_moves::apply(&mut assignment);
    assignment.mark_healthy_partitions();
    if goal == Goal::Balanced {
        spread_replicas(&mut assignment);
    }
    leaders::spread(&mut assignment, goal);
    Plan { moves: assignment.moves(), skipped }
}

fn spread_replicas(assignment: &mut Assignment) {
    racks::spread(assignment);
    replica_counts::level(assignment);
    if !assignment.has_changes() && !replica_bytes::are_uneven(assignment) {
        return;
    }
    // An exchange keeps the counts, but may allow a move that a rack prevented before.
    while replica_bytes::level(assignment) {
        replica_counts::level(assignment);
    }
}
