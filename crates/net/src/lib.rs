//! Sockets: listeners, TLS, and connections with bounded memory.
//!
//! Architecture invariant: no task, channel, timer or oneshot for a request. A connection is one
//! task and one small state machine; what it does not read, it does not hold.
//!
//! Architecture invariant: nothing here knows what a request means. Frames go to a [`Service`] in
//! the order they came, replies leave in that order.
//!
//! Architecture invariant: everything that grows has a bound in [`NetConfig`]: connections, bytes
//! of requests, requests in flight, bytes of replies, of one connection and of all. At a bound the
//! socket is not read, or the reply waits for room.
//!
//! Never in it: opening files (it only sends from open ones), the log, SASL, authorization,
//! retries.
//!
//! # Where to look
//!
//! * When a large response waits for small ones: `write_turns.rs`.
//! * Whether requests have waited during a pause of the process: `pause_detection.rs`.
//! * The limits on connections before their login: `pending_logins.rs`.

pub mod config;
mod connection;
mod connection_info;
mod connection_rate;
mod connection_registry;
mod connection_timeouts;
mod http_tls_rejection;
pub mod limits;
pub mod listener;
pub mod metrics;
mod muted_input;
mod operator_socket;
mod pause_detection;
mod pending_logins;
pub mod recent_refusals;
mod rejection_logging;
pub mod request_handler_trait;
pub mod response_memory_budget;
mod response_queue;
mod socket;
mod tls_handshake;
mod write_turns;

pub use config::{ListenerLimits, NetConfig};
pub use connection_info::{ConnectionControl, ConnectionInfo, Transport};
pub use limits::Limits;
pub use listener::{BindError, Drained, Listener, ListenerSecurity};
pub use metrics::NetMetrics;
pub use operator_socket::OperatorSocket;
pub use request_handler_trait::{CloseReason, Handled, PendingReply, Phase, Reply, Service};
pub use response_memory_budget::{ReplyBudget, ReplyReservation, SMALL_REPLY_BYTES_MAX};
