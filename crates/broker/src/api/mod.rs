//! The broker's APIs for clients and for other nodes: dispatch, handlers and the state they share.

mod access;
mod automatic_creation;
pub(crate) mod broker;
mod config_resource;
pub(crate) mod dispatch;
mod fair_pool;
pub(crate) mod fetch_sessions;
pub(crate) mod handlers;
pub(crate) mod heartbeat_pacer;
mod internal_topic_creation;
pub(crate) mod large_responses;
pub(crate) mod operator;
pub(crate) mod peer_service;
mod pending_reply;
pub(crate) mod policy_defaults;
pub(crate) mod reports;
mod request_context;
pub(crate) mod routing;
mod schema_ids;
mod streams_topics;
pub(crate) mod unsupported_feature_logging;
