//! Connections between nodes: dialing, accepting, reconnecting and detecting failures.

pub(crate) mod backoff;
pub(crate) mod connection;
pub(crate) mod dial;
pub(crate) mod inbound_security;
pub(crate) mod incoming_connections;
pub(crate) mod kafka_client_rejection;
pub(crate) mod login;
pub(crate) mod outbound_write_loop;
pub(crate) mod outgoing_connections;
pub(crate) mod pending_handshakes;
pub(crate) mod ping_schedule;
pub(crate) mod round_trip_times;
pub(crate) mod security;
pub(crate) mod simulated_network;
pub mod standalone_listener;
pub(crate) mod tls;
