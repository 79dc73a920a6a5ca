//! The coordinator runtime: state machines over internal topics, and the loops that own them.
//!
//! Architecture invariants:
//! * Only one thread changes a shard, and only by replaying the shard's own plans.
//! * A response or an effect leaves only once every record that its plan could have seen is on all
//!   in-sync replicas. Nothing is rolled back: if an append fails, the shard is reloaded.
//! * No group has its own timer, task or lock. A shard reports its next deadline.
//! * Commands, pending records and parked responses are bounded. While the command queue is full,
//!   sockets are not read. A full shard rejects requests, and doesn't delay the other shards.

pub(crate) mod group;
pub(crate) mod internal_topics;
pub(crate) mod runtime;
pub(crate) mod transaction;

pub(crate) use self::internal_topics::CoordinatorKind;
