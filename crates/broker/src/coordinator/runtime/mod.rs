//! The coordinator runtime: it loads the shards of one internal topic, runs their plans and appends
//! their records.
//!
//! Architecture invariant: it knows no groups. A coordinator provides a `Shard`, its metrics and a
//! mailbox, and runs `run_coordinator` on a thread of its own.

mod active_shard;
mod batch_accumulator;
pub(crate) mod commands;
pub(crate) mod event_loop;
mod memory_limit;
pub(crate) mod shard;
mod shard_loader;
