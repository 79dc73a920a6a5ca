//! The [`Transport`] trait through which a Raft node sends messages, and two simple
//! implementations.
//!
//! A transport never blocks. It drops messages that do not fit, as a network might, and raft-rs
//! resends them. Each peer should get one ordered stream, because a reordered rejection causes a
//! needless read of old entries.

use crossbeam::channel::{Receiver, Sender, TrySendError, bounded};
use raft::eraftpb::Message;

/// Sends the Raft thread's outgoing messages to peers.
pub trait Transport: Send + 'static {
    /// Sends messages in order, without blocking. Some may never arrive.
    fn send(&mut self, messages: Vec<Message>);

    /// Reports that the leader's messages show a log restored from a backup. This node rejects
    /// those messages.
    fn report_conflict(&mut self, _conflict: LogConflict) {}

    /// Returns the `node.id` of a member, which may be this node, if it is known. Used for logging.
    fn node_id(&self, _raft_id: u64) -> Option<i32> {
        None
    }
}

/// How a node's log and its leader's contradict each other. No crash causes either.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogConflict {
    /// This node lacks entries that it has acknowledged.
    LostEntries,
    /// The leader's entries differ from ones that this node has committed.
    Diverged,
}

/// One message and the group it belongs to.
#[derive(Debug, Clone)]
pub struct Envelope {
    /// The Raft group.
    pub group: u32,
    /// raft-rs's message; `to` and `from` are Raft ids.
    pub message: Message,
}

/// The transport of a sole voter, which has no peers.
#[derive(Debug, Default, Clone, Copy)]
pub struct NoTransport;

impl Transport for NoTransport {
    fn send(&mut self, messages: Vec<Message>) {
        assert!(
            messages.is_empty(),
            "a standalone node tried to send {} Raft messages",
            messages.len()
        );
    }
}

/// A transport over one bounded channel, which a test or a sender thread drains.
#[derive(Debug)]
pub struct ChannelTransport {
    group: u32,
    queue: Sender<Envelope>,
    dropped: u64,
}

impl ChannelTransport {
    /// A transport of one group and the queue that it fills, at most `messages_max` long.
    #[must_use]
    pub fn new(group: u32, messages_max: usize) -> (ChannelTransport, Receiver<Envelope>) {
        let (queue, receiver) = bounded(messages_max);
        (ChannelTransport { group, queue, dropped: 0 }, receiver)
    }
}

impl Transport for ChannelTransport {
    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            let envelope = Envelope { group: self.group, message };
            match self.queue.try_send(envelope) {
                Ok(()) => {}
                Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) => self.dropped += 1,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_and_never_waits() {
        let (mut transport, queue) = ChannelTransport::new(7, 2);
        let messages: Vec<Message> =
            (1..=3).map(|to| Message { to, ..Message::default() }).collect();
        transport.send(messages);
        let arrived: Vec<(u32, u64)> = queue.try_iter().map(|e| (e.group, e.message.to)).collect();
        assert_eq!(arrived, [(7, 1), (7, 2)]);
        assert_eq!(transport.dropped, 1);
    }
}
