//! Node-to-node networking: discovery, cluster formation, Raft transport and RPC. Start at
//! [`Peers::start`].
//!
//! Architecture invariants:
//! * No file I/O, and no knowledge of what metadata or a client request contains: a [`PeerService`]
//!   handles requests.
//! * One dedicated thread, on which nothing blocks or queues behind client traffic. Only replica
//!   fetch traffic runs on the runtime that serves clients, and the cryptography of handshakes has
//!   a thread of its own.
//! * Where TLS or a login is required, no frame is acted on before both nodes are authenticated.
//! * Input from a peer is size-checked before it is buffered, and scanned before it is parsed.
//! * A request that may have been executed is never retried, and every wait has a timeout.
//! * The node that opens a connection sends on it, and receives only acknowledgements and
//!   responses.

mod discovery;
#[cfg(any(test, feature = "test-frames"))]
pub mod fuzz_decoder;
mod metrics;
mod network;
mod peers;
mod raft;
mod requests;
mod shared_state;
mod wire;

pub use discovery::backup_restore_detection::{Provenance, StoredState, Survey};
pub use discovery::cluster_formation::SeedCluster;
pub use discovery::node_info::{KnownPeer, NodeInfo};
pub use discovery::outdated_nodes::{OutdatedNode, find_outdated_node};
pub use discovery::stale_directory::{StaleDirectory, incarnation, start_number};
pub use metrics::PeerMetrics;
pub use network::login::PeerLogin;
pub use network::security::{NodePrincipals, PeerSecurity};
pub use network::simulated_network::SimulatedNetwork;
pub use network::standalone_listener;
pub use peers::{FormError, Formed, Peers};
pub use requests::follower_connection::PIPELINE_DEPTH_MAX;
pub use requests::request::{
    ClientRequest, Heartbeat, LogOffsets, NextRecord, OffsetsQuery, PeerService, Request, Response,
    RpcError,
};
pub use wire::{FETCH_BYTES_MAX, PROTOCOL_VERSION};

// The shared fuzz target bodies refer to this crate by its external name.
#[cfg(test)]
extern crate self as tidelog_peers;

#[cfg(test)]
mod tests;
