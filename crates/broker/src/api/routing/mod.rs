//! Sends requests to the controller or to a coordinator's shard, and clients to the right broker.

pub(crate) mod forwarding;
pub(crate) mod group_shard_routing;
pub(crate) mod leader_hints;
mod metadata_during_failover;
pub(crate) mod offsets_topic;
pub(crate) mod partition_metadata;
pub(crate) mod reachable_brokers;
pub(crate) mod read_batches;
pub(crate) mod replica_selector;
pub(crate) mod shard_routing;
pub(crate) mod silent_brokers;
pub(crate) mod stuck_producers;
pub(crate) mod transaction_shard_routing;
