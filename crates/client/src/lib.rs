//! A Kafka client for the `tidelog` commands and the load tool.
//!
//! Architecture invariant: every connection to a broker is opened by [`Wire::connect`].
//!
//! Never in it: anything that a broker needs, group membership, record batching.

mod connect;
mod connection;
mod partitioner;
pub mod requests;
pub mod stop;
mod wire;

pub use connect::{ConnectError, connect, connect_any};
pub use connection::{
    Client, ClientConfig, ClientError, ServedVersions, decode_response, encode_request,
};
pub use partitioner::partition_of_key;
pub use wire::Wire;
