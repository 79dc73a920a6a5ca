//! The state machines that take a restore point, and those that restore one.
//!
//! | machine | runs on | decides |
//! |---|---|---|
//! | [`point_attempt::PointAttempt`] | the active controller | what a restore point contains |
//! | [`pause::ClusterPause`] | the active controller | whose cuts are of one instant |
//! | [`pause::NodePause`] | each leader | when its cuts are void |
//! | [`partition_copy::PartitionCopy`] | each leader | which records it uploads |
//! | [`restore::RestoreProcedure`] | the active controller | the next step of a restore |
//! | [`load::PartitionLoad`] | each leader | what a restore appends to its log |
//!
//! A machine returns an action. The shell in `broker::backup` performs it, and reports the result
//! as an event. An event that doesn't belong to the last action is a bug of the shell, and panics.
//!
//! Architecture invariants:
//! * No machine is stored. A new controller or leader builds one from the metadata, the remote
//!   store and its log.
//! * A complete restore point names only objects that were stored.
//! * A restore overwrites no live records, and no group starts beyond the restored end.

pub mod assembly;
#[cfg(test)]
mod examples;
pub mod group_offsets;
pub mod load;
pub mod partition_copy;
pub mod pause;
pub mod point_attempt;
pub mod restore;
pub mod restored_topics;
pub mod transactions;
