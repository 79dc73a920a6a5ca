//! The broker's APIs for clients and for other nodes: dispatch, handlers and the state they share.

mod access_checks;
mod authorization;
pub(crate) mod broker;
mod change_audit;
mod cluster_refusals;
mod config_resource;
pub(crate) mod dispatch;
pub(crate) mod fetch_sessions;
mod forwarding;
mod group_shard_routing;
mod handlers;
mod internal_topic_creation;
mod leader_hints;
mod metadata_during_failover;
pub(crate) mod offsets_topic;
mod partition_metadata;
pub(crate) mod peer_service;
mod pending_reply;
mod reachable_brokers;
pub(crate) mod recompressor;
mod replica_selector;
mod request_context;
mod shard_routing;
mod throttling;
pub(crate) mod timestamp_scan_thread;
mod transaction_shard_routing;
pub(crate) mod unsupported_feature_logging;
