//! The Raft transport, which routes each message to the peer's queue for its priority lane.

use std::sync::Arc;

use tidelog_raft::{LogConflict, Transport, eraftpb::Message};
use tracing::error;

use crate::{discovery::stale_directory::StaleDirectory, shared_state::PeersInner, wire::Lane};

/// Sends Raft's messages to other nodes.
pub(crate) struct PeerTransport {
    pub(crate) shared: Arc<PeersInner>,
}

impl Transport for PeerTransport {
    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            match Lane::of(&message) {
                Some(lane) => {
                    self.shared.outgoing(message.to).send_raft(&self.shared, lane, message)
                }
                None => error!(
                    kind = ?message.get_msg_type(),
                    "dropped a Raft message of a type that must not be sent to other nodes"
                ),
            }
        }
    }

    fn node_id(&self, raft_id: u64) -> Option<i32> {
        let me = self.shared.me();
        if me.raft_id == raft_id {
            return Some(me.node_id.0);
        }
        self.shared.book().node_id(raft_id).map(|node_id| node_id.0)
    }

    fn report_conflict(&mut self, conflict: LogConflict) {
        self.shared.stale_directory.send_replace(Some(match conflict {
            LogConflict::LostEntries => StaleDirectory::LostEntries,
            LogConflict::Diverged => StaleDirectory::Diverged,
        }));
    }
}
