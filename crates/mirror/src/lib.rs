//! The rules by which a mirror copies another cluster, and is promoted.
//!
//! Architecture invariant: pure. No clock, disk, socket, thread or task; time and the source's
//! responses are arguments.
//! - Nothing here is stored. Each machine resumes from the metadata and the logs.
//! - Only this crate's own state can fail an assertion, never what the source or a peer has sent.
//! - A stored group offset is not ahead of the copy.
//! - A planned promotion has all records that the source had at the last check.
//!
//! In the order of a mirror's life:
//!
//! | module | runs on | decides |
//! |---|---|---|
//! | [`new_topics`], [`settings`] | the controller | a copy's first epoch, and its settings |
//! | [`partition_copy`] | each leader | where to fetch, when to stop, and the log start |
//! | [`cycle`], [`snapshot`] | the controller | when group offsets and log starts are applied |
//! | [`group_comparison`] | the controller | which offsets are deleted, and which conflict |
//! | [`promotion`] | the controller | whether a promotion may begin |
//! | [`cut_over`] | each leader | where a promoted partition's own records begin |
//! | [`forced_commits`] | each broker | which commits are lowered after a forced promotion |
//! | [`late_writes`], [`late_commits`] | the controller | what only the source has afterwards |
//! | [`forced_aborts`] | each leader | whether the source has committed what was aborted here |
//! | [`way_back`] | `mirror copy-back` | when records and offsets may be written to the source |
//!
//! `tidelog_replica::mirror_fetch` compares a fetch response with the log, and plans the gaps.

pub mod cut_over;
pub mod cycle;
pub mod forced_aborts;
pub mod forced_commits;
pub mod group_comparison;
pub mod group_offsets;
pub mod late_aborts;
pub mod late_commits;
pub mod late_writes;
pub mod lookup;
pub mod new_topics;
pub mod obstacle;
pub mod partition_copy;
pub mod promotion;
pub mod read_batch;
pub mod settings;
pub mod snapshot;
pub mod source;
pub mod standstill;
pub mod way_back;

#[cfg(test)]
mod fixtures;
