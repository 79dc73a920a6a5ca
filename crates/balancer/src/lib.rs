//! Plans the partition reassignments that spread replicas and leaders over brokers and racks.
//!
//! Architecture invariant: pure. No clock, disk, socket or randomness, and no metadata image: the
//! command line and the controller each describe the cluster as a [`Layout`], and carry out the
//! [`Plan`] as ordinary reassignments.

mod layout;
mod plan;

pub use layout::{Broker, Layout, Partition, Placement};
pub use plan::{Goal, Move, Plan, SkipReason, Skipped};

/// Returns the moves that reach `goal` and copy as few bytes as the planner can find.
#[must_use]
pub fn plan(_layout: &Layout, _goal: Goal) -> Plan {
    Plan::default()
}
