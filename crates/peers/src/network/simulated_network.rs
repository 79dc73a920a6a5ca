//! Lets a simulation replace TCP connections with in-process delivery of requests.
//!
//! Routing, retries and timeouts work as they do with real connections.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::runtime::Handle;

use crate::{
    Peers,
    discovery::node_info::NodeInfo,
    metrics::PeerMetrics,
    network::incoming_connections::handle_request,
    requests::request::{Request, Response, RpcError},
    shared_state::{PeersInner, PeersOptions},
};

/// Delivers requests to other nodes, and their responses back, without sockets.
pub trait SimulatedNetwork: Send + Sync + 'static {
    /// Sends a request to the node with this Raft id.
    fn send(
        &self,
        raft_id: u64,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Response, RpcError>> + Send>>;

    /// Returns whether heartbeats reach the peer, as far as this node knows.
    fn is_up(&self, raft_id: u64) -> bool;

    /// Returns when anything was last received from the peer.
    fn last_received_at(&self, raft_id: u64) -> Option<Instant>;

    /// Returns whether the peer's connection to this node is up.
    fn is_inbound_up(&self, raft_id: u64) -> bool {
        self.is_up(raft_id)
    }

    /// Returns the shortest round trip to any peer. See [`Peers::pipelined_round_trip`].
    fn pipelined_round_trip(&self) -> Option<Duration> {
        None
    }

    /// When the connections in both directions last worked.
    fn exchanged_at(&self, raft_id: u64) -> Option<Instant> {
        self.last_received_at(raft_id)
            .filter(|_| self.is_up(raft_id) && self.is_inbound_up(raft_id))
    }
}

impl Peers {
    /// Creates a `Peers` on a simulated network. It opens no connection, starts no thread, and runs
    /// its tasks on `runtime`.
    #[must_use]
    pub fn simulated(
        me: NodeInfo,
        network: Arc<dyn SimulatedNetwork>,
        metrics: PeerMetrics,
        runtime: Handle,
    ) -> Peers {
        let options = PeersOptions { simulated_network: Some(network), ..PeersOptions::default() };
        Peers::new(Arc::new(PeersInner::new(me, metrics, runtime, options)), None)
    }

    /// Records that the simulated network reached a peer, or that the peer refused the connection.
    /// Returns false if the peer is unknown to this node.
    pub fn set_reachable(&self, raft_id: u64, is_reachable: bool) -> bool {
        let mut book = self.shared().book();
        let is_known = book.node_id(raft_id).is_some();
        book.count_connection(raft_id, is_reachable);
        book.record_dial(raft_id, !is_reachable);
        drop(book);
        self.shared().notify_if_dead(raft_id);
        is_known
    }

    /// Handles a request that the simulated network delivered from another node.
    pub fn handle_request(
        &self,
        from: NodeInfo,
        request: Request,
    ) -> impl Future<Output = Response> + Send + use<> {
        handle_request(Arc::clone(self.shared()), from, request)
    }
}
