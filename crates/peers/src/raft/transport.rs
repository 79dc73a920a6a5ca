//! What the Raft thread writes to: each message goes to the queue that it must not wait in.

use std::sync::Arc;

use tidelog_raft::{LogConflict, Transport, eraftpb::Message};
use tracing::error;

use crate::{discovery::behind::Behind, shared::PeersInner, wire::Lane};

/// Sends Raft's messages to other nodes.
pub(crate) struct PeerTransport {
    pub(crate) shared: Arc<PeersInner>,
}

impl Transport for PeerTransport {
    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            match Lane::of(&message) {
                Some(lane) => self.shared.outgoing(message.to).post(&self.shared, lane, message),
                None => error!(kind = ?message.get_msg_type(), "Raft sent what must not leave"),
            }
        }
    }

    fn report_conflict(&mut self, conflict: LogConflict) {
        self.shared.behind.send_replace(Some(match conflict {
            LogConflict::LostEntries => Behind::LostEntries,
            LogConflict::Diverged => Behind::Diverged,
        }));
    }
}
