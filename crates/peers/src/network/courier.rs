//! Another way to the other nodes than connections: a simulation has them all in one process.
//!
//! Who is asked, how often and for how long is decided as with connections.

use std::{future::Future, pin::Pin, sync::Arc, time::Instant};

use tokio::runtime::Handle;

use crate::{
    Peers,
    discovery::introduction::Introduction,
    metrics::PeerMetrics,
    network::incoming::answer,
    requests::request::{Answer, AskError, Request},
    shared::{PeersInner, Surroundings},
};

/// Carries requests to other nodes, and their answers back.
pub trait Courier: Send + Sync + 'static {
    /// Asks the node with this Raft id.
    fn ask(
        &self,
        raft_id: u64,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Answer, AskError>> + Send>>;

    /// Whether heartbeats get through to it, as far as this node knows.
    fn is_up(&self, raft_id: u64) -> bool;

    /// When anything last came from it.
    fn heard_at(&self, raft_id: u64) -> Option<Instant>;

    /// Whether its connection to this node is up.
    fn is_reached_by(&self, raft_id: u64) -> bool {
        self.is_up(raft_id)
    }

    /// When the connections in both directions last worked.
    fn exchanged_at(&self, raft_id: u64) -> Option<Instant> {
        self.heard_at(raft_id).filter(|_| self.is_up(raft_id) && self.is_reached_by(raft_id))
    }
}

impl Peers {
    /// Reaches others by a courier. Opens no connection, starts no thread, and has its tasks run on
    /// `runtime`.
    #[must_use]
    pub fn carried(
        me: Introduction,
        courier: Arc<dyn Courier>,
        metrics: PeerMetrics,
        runtime: Handle,
    ) -> Peers {
        let around = Surroundings { courier: Some(courier), ..Surroundings::default() };
        Peers::new(Arc::new(PeersInner::new(me, metrics, runtime, around)), None)
    }

    /// The courier has found a node, or nobody where that was before. False where this node has not
    /// heard of it.
    pub fn find(&self, raft_id: u64, is_there: bool) -> bool {
        let mut book = self.shared().book();
        let is_known = book.node_id(raft_id).is_some();
        book.count(raft_id, is_there);
        book.look(raft_id, !is_there);
        drop(book);
        self.shared().tell_if_dead(raft_id);
        is_known
    }

    /// Answers what a courier has brought from another node.
    pub fn hear(
        &self,
        from: Introduction,
        request: Request,
    ) -> impl Future<Output = Answer> + Send + use<> {
        answer(Arc::clone(self.shared()), from, request)
    }
}
