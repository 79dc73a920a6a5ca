//! The transport of a client that runs inside a broker's process.

use std::{fmt, io, pin::Pin};

use bytes::Bytes;

/// A response without its length prefix.
pub type RelayedResponse<'a> = Pin<Box<dyn Future<Output = io::Result<Bytes>> + Send + 'a>>;

/// Carries one user's requests to any broker, in place of sockets and logins. Concurrent requests
/// may be executed in any order.
pub trait Relay: fmt::Debug + Send + Sync {
    /// Sends a request, which has no length prefix, to the broker that advertises `server`.
    fn exchange<'a>(&'a self, server: &'a str, request: Bytes) -> RelayedResponse<'a>;
}
