//! How the nodes of a cluster find each other and talk. Start at [`Peers::start`].
//!
//! Architecture invariants:
//! * No file, and no idea what metadata or a client's request says: a [`PeerService`] answers.
//! * One thread, on which nothing blocks or waits behind clients. Only records travel on the
//!   runtime that serves these.
//! * What another node sent is bounded before it is stored, and scanned before it is parsed.
//! * Nothing is asked twice that may have been done, and nothing is waited for without a limit.
//! * Whoever opens a connection speaks on it, and hears acknowledgements and answers.

mod arriving;
mod behind;
mod book;
mod connection;
mod courier;
mod dial;
mod followers;
mod forming;
mod incoming;
mod introduction;
mod kafka_clients;
mod leader;
mod letters;
mod link;
mod metrics;
mod names;
mod outgoing;
mod pace;
mod peers;
mod questions;
mod request;
mod round_trips;
mod seeds;
mod shared;
mod snapshots;
mod survey;
#[cfg(any(test, feature = "test-frames"))]
pub mod test_frames;
mod transport;
mod wire;

pub use behind::{Behind, incarnation, start_number};
pub use courier::Courier;
pub use forming::ClusterAt;
pub use introduction::{Introduction, KnownPeer};
pub use metrics::PeerMetrics;
pub use peers::{FormError, Formed, Peers};
pub use request::{Answer, AskError, Heartbeat, LogOffsets, OffsetsQuery, PeerService, Request};
pub use survey::{Provenance, StoredState, Survey};
pub use wire::{FETCH_BYTES_MAX, PROTOCOL_VERSION};

// Fuzz bodies name the crate from outside.
#[cfg(test)]
extern crate self as tidelog_peers;

#[cfg(test)]
mod tests;
