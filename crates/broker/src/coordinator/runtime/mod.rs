//! The coordinator runtime: it loads the shards of one internal topic, runs their plans and appends
//! their records.

mod active_shard;
mod batch_accumulator;
pub(crate) mod commands;
pub(crate) mod event_loop;
mod memory_limit;
pub(crate) mod shard;
mod shard_loader;
