//! Connections between nodes: dialing, accepting, reconnecting and detecting failures.

pub(crate) mod connection;
pub(crate) mod courier;
pub(crate) mod dial;
pub(crate) mod incoming;
pub(crate) mod kafka_clients;
pub(crate) mod link;
pub(crate) mod outgoing;
pub(crate) mod pace;
pub(crate) mod round_trips;
