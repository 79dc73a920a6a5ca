//! How the nodes of a cluster find each other and talk. Start at [`Peers::start`].
//!
//! Architecture invariants:
//! * No file, and no idea what metadata or a client's request says: a [`PeerService`] answers.
//! * One thread, on which nothing blocks or waits behind clients. Only records travel on the
//!   runtime that serves these.
//! * What another node sent is bounded before it is stored, and scanned before it is parsed.
//! * Nothing is asked twice that may have been done, and nothing is waited for without a limit.
//! * Whoever opens a connection speaks on it, and hears acknowledgements and answers.

mod discovery;
mod metrics;
mod network;
mod peers;
mod raft;
mod requests;
mod shared;
#[cfg(any(test, feature = "test-frames"))]
pub mod test_frames;
mod wire;

pub use discovery::behind::{Behind, incarnation, start_number};
pub use discovery::forming::ClusterAt;
pub use discovery::introduction::{Introduction, KnownPeer};
pub use discovery::survey::{Provenance, StoredState, Survey};
pub use metrics::PeerMetrics;
pub use network::courier::Courier;
pub use peers::{FormError, Formed, Peers};
pub use requests::request::{
    Answer, AskError, Heartbeat, LogOffsets, OffsetsQuery, PeerService, Request,
};
pub use wire::{FETCH_BYTES_MAX, PROTOCOL_VERSION};

// Fuzz bodies name the crate from outside.
#[cfg(test)]
extern crate self as tidelog_peers;

#[cfg(test)]
mod tests;
