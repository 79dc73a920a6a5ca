//! A Kafka client for the `tidelog` commands, the web console, mirrors and the load tool.
//!
//! [`Cluster`] caches metadata and connections, and reports a lost connection to its caller.
//! [`RetryingClient`] caches neither, and retries on the next bootstrap server, so it survives
//! broker restarts. Both take a [`RetryPolicy`].
//!
//! Architecture invariant: every connection to a broker is opened by [`Wire::connect`], so each
//! has the TLS and the login of its [`ClientSecurity`]. A client with a [`Relay`] opens none.
//!
//! This crate contains no group membership, no record batching and no code that a broker needs.

mod client_security;
mod cluster;
mod connection;
mod framed_socket;
mod leader_and_offset_lookup;
mod login;
mod page_client;
mod partitioner;
mod relay;
pub mod request_builders;
mod resolve_and_connect;
mod response_lengths;
mod response_memory;
mod retry;
mod retrying_client;
mod security_error;
pub mod shutdown_signal;
mod socket;

pub use client_security::{ClientSecurity, CommandConfigError, bootstrap_servers};
pub use cluster::{Cluster, ClusterError};
pub use connection::{
    Client, ClientConfig, ClientError, ServedVersions, decode_response, encode_request,
    throttle_time,
};
pub use framed_socket::{Wire, is_closed_by_peer};
pub use leader_and_offset_lookup::{AttemptError, Leader, check_code, find_leader, find_leaders};
pub use page_client::{Page, PageClient, PageError};
pub use partitioner::partition_of_key;
pub use relay::{Relay, RelayedResponse};
pub use resolve_and_connect::{ConnectError, connect_any, handshake_any, operator_socket};
pub use response_memory::ResponseMemory;
pub use retry::{Retries, RetryPolicy, is_retriable_code};
pub use retrying_client::{OperationError, RetryingClient};
pub use security_error::{
    MISSING_RIGHT_REMEDY, SecurityError, explain_code, is_authorization_code,
};
