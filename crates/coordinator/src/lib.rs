//! The coordinators' cores: consumer groups, their committed offsets and transactions as replayable
//! state machines.
//!
//! Architecture invariant: pure. No clock, disk, socket, thread or task; time and random ids are
//! arguments. Nothing here blocks, knows an API version or reads a partition's log. A request that
//! cannot complete yet is stored by its [`RequestId`] and gets its response from a later plan.
//! - Planning changes nothing. State changes only when a plan's events are replayed, and only the
//!   records among them are durable. A shard loaded from the records has their generations and
//!   offsets, and gives each member a full session timeout to heartbeat.
//! - A plan is computed on a copy of the one group that it concerns. The copy shares the members,
//!   so the cost of a request does not grow with the group's size. Only an assignor's does.
//! - A partition of a consumer group has at most one owner. It gets the next one only after the
//!   record of its release. The same holds for an active task of a Streams group.
//! - Every request gets exactly one response, in some plan.
//!
//! # Where to look
//!
//! * When a partition moves to another member: `assignor/` and `group/modern/reconciliation.rs`.
//! * Streams groups: `group/streams/topic_resolution.rs` derives the tasks and internal topics.
//!   `assignor/sticky.rs` and `group/streams/reconciliation.rs` move the tasks.
//! * Where a group starts in an added or held partition: `shard/added_partitions.rs`, and before
//!   its first commit `shard/uncommitted_topics.rs`. `shard/empty_partitions.rs` and
//!   `shard/new_topics.rs` have the other partitions that it reads from their start.
//! * The reset of a running group: `shard/running_reset.rs` and `shard/provisional_members.rs`.
//! * The offsets that a group has missed: `missed_records.rs`.
//! * The offsets that a mirror changes or deletes: `shard/mirrored_offsets.rs`.

pub mod missed_records;
pub mod modern_request;
pub mod partitioner;
pub mod record;
pub mod request;
pub mod settings;
pub mod shard;
pub mod state_change_events;
pub mod transaction;

mod assignor;
mod cluster_metadata;
mod eviction;
mod group;
mod memory_estimate;
mod rebalance_member;
#[cfg(test)]
mod tests;

pub use cluster_metadata::{ClusterMetadata, MirroredPartition};
pub use eviction::Evictable;
pub use memory_estimate::MemoryGrowth;
pub use partitioner::partition_for;
pub use rebalance_member::RebalanceMember;
pub use record::{GroupRecord, RecordError};
pub use request::{GroupRequest, GroupResponse, Now, RequestId};
pub use settings::{GroupSettings, MigrationPolicy, RebalanceProtocols};
pub use shard::{GroupShard, GroupSummary, Planned, Rebalance, RebalanceCause};
pub use state_change_events::Event;
