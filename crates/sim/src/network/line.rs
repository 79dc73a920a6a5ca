//! The simulated network as one node's courier.

use std::{future::Future, pin::Pin, sync::Arc, time::Instant};

use tidelog_peers::{Answer, AskError, Courier, Introduction, Request};

use super::{Network, Traffic};

/// One node's way to the others.
pub struct Line {
    pub network: Arc<Network>,
    pub me: Introduction,
}

impl Courier for Line {
    fn ask(
        &self,
        raft_id: u64,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Answer, AskError>> + Send>> {
        let answering = self.network.ask(self.me.clone(), raft_id, request);
        Box::pin(answering.wait())
    }

    fn is_up(&self, raft_id: u64) -> bool {
        self.network.state().is_up(self.me.raft_id, raft_id)
    }

    fn heard_at(&self, raft_id: u64) -> Option<Instant> {
        let Traffic { heard, now, .. } = &mut *self.network.state();
        heard.get_mut(&(self.me.raft_id, raft_id))?.any.at(*now)
    }

    fn is_reached_by(&self, raft_id: u64) -> bool {
        let state = self.network.state();
        state.places.contains_key(&raft_id) && state.is_up(raft_id, self.me.raft_id)
    }

    fn exchanged_at(&self, raft_id: u64) -> Option<Instant> {
        let Traffic { heard, now, .. } = &mut *self.network.state();
        heard.get_mut(&(self.me.raft_id, raft_id))?.mutual.at(*now)
    }
}
