//! The follower's side of replication: it fetches from each leader and reports what is durable.

pub(super) mod durable_offsets;
pub(super) mod fetcher;
mod pipeline_depth;
pub(super) mod repair;
