//! The coordinator runtime: it loads the shards of one internal topic, runs their plans and appends
//! their records.
//!
//! Architecture invariant: it knows no groups. A coordinator provides a `Shard`, its metrics and a
//! mailbox, and runs `run_coordinator` on a thread of its own.

mod active_shard;
mod batch_accumulator;
pub(crate) mod command_queue;
mod committed_copy;
pub(crate) mod coordinator_thread;
pub(crate) mod event_loop;
pub(crate) mod memory_limit;
mod owned_shard;
mod shard_context;
pub(crate) mod shard_loader;
pub(crate) mod shard_trait;
mod standby_shards;
