//! A bounded queue of outgoing Raft messages for one peer, which are batched into frames.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use protobuf::Message as _;
use tidelog_raft::eraftpb::Message;
use tokio::sync::mpsc;
use tracing::error;

use crate::{
    network::{outbound_write_loop::FrameSource, outgoing_connections::SendQueue},
    wire::{ConnectionError, Frame, RAFT_BYTES_MAX, RAFT_MESSAGES_MAX, raft_frame},
};

/// The maximum number of queued messages.
const MESSAGES_MAX: usize = RAFT_MESSAGES_MAX;
/// The maximum size of the queued messages, in bytes. It exceeds what Raft sends without an
/// acknowledgement.
const BYTES_MAX: usize = 32 << 20;
/// The size limit of a frame that batches several messages.
const FRAME_BYTES: usize = 512 << 10;

/// The sending end of a peer's Raft message queue. It never blocks.
pub(crate) struct RaftOutbox {
    queue: mpsc::Sender<QueuedMessage>,
    queued_bytes: Arc<AtomicUsize>,
}

/// The receiving end of a peer's Raft message queue, which the connection drains.
pub(crate) struct OutboxReceiver {
    queue: mpsc::Receiver<QueuedMessage>,
    /// A message that was taken from the queue but not sent yet.
    peeked: Option<QueuedMessage>,
    queued_bytes: Arc<AtomicUsize>,
}

struct QueuedMessage {
    message: Message,
    bytes: usize,
}

pub(crate) fn raft_outbox() -> (RaftOutbox, OutboxReceiver) {
    let (sender, receiver) = mpsc::channel(MESSAGES_MAX);
    let queued_bytes = Arc::new(AtomicUsize::new(0));
    let outbox_receiver =
        OutboxReceiver { queue: receiver, peeked: None, queued_bytes: Arc::clone(&queued_bytes) };
    (RaftOutbox { queue: sender, queued_bytes }, outbox_receiver)
}

impl RaftOutbox {
    /// Queues a message. Returns false if it was dropped because the queue is full or the message
    /// is too large.
    pub(crate) fn try_send(&self, message: Message) -> bool {
        let bytes = message.compute_size() as usize;
        if bytes > RAFT_BYTES_MAX {
            let (to, limit) = (message.to, RAFT_BYTES_MAX);
            error!(
                to_raft_id = to,
                bytes, limit, "dropped a Raft message that exceeds the size limit"
            );
            return false;
        }
        let queued = self.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let is_queued = queued + bytes <= BYTES_MAX
            && self.queue.try_send(QueuedMessage { message, bytes }).is_ok();
        if !is_queued {
            self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        is_queued
    }
}

impl OutboxReceiver {
    fn take(&mut self) -> Option<QueuedMessage> {
        let queued = self.peeked.take().or_else(|| self.queue.try_recv().ok())?;
        self.queued_bytes.fetch_sub(queued.bytes, Ordering::Relaxed);
        Some(queued)
    }
}

impl FrameSource for OutboxReceiver {
    async fn next(&mut self) -> Option<Frame> {
        if !self.wait().await {
            return None;
        }
        let (mut messages, mut bytes) = (Vec::new(), 0);
        // Bound the count, because more messages may arrive while the queue is drained.
        while messages.len() < RAFT_MESSAGES_MAX
            && let Some(queued) = self.take()
        {
            if !messages.is_empty() && bytes + queued.bytes > FRAME_BYTES {
                self.queued_bytes.fetch_add(queued.bytes, Ordering::Relaxed);
                self.peeked = Some(queued);
                break;
            }
            bytes += queued.bytes;
            messages.push(queued.message);
        }
        Some(raft_frame(&messages))
    }

    fn awaits_response(&self) -> bool {
        false
    }
}

impl SendQueue for OutboxReceiver {
    async fn wait(&mut self) -> bool {
        if self.peeked.is_none() {
            self.peeked = self.queue.recv().await;
        }
        self.peeked.is_some()
    }

    fn is_finished(&self) -> bool {
        self.peeked.is_none() && self.queue.is_closed() && self.queue.is_empty()
    }

    fn on_disconnect(&mut self, _broken: &ConnectionError, _was_open: bool) -> u64 {
        std::iter::from_fn(|| self.take()).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use tidelog_raft::eraftpb::Entry;

    use super::*;
    use crate::wire::raft_messages;

    fn append(index: u64, bytes: usize) -> Message {
        let entry = Entry { data: vec![7; bytes].into(), ..Entry::default() };
        let msg_type = tidelog_raft::eraftpb::MessageType::MsgAppend;
        Message {
            msg_type,
            from: 1,
            to: 2,
            index,
            entries: vec![entry].into(),
            ..Message::default()
        }
    }

    #[tokio::test]
    async fn queued_messages_are_batched_and_keep_their_order() {
        let (outbox, mut receiver) = raft_outbox();
        for (index, bytes) in [(1, 10), (2, 10), (3, FRAME_BYTES), (4, 10)] {
            assert!(outbox.try_send(append(index, bytes)));
        }
        drop(outbox);
        let mut frames = Vec::new();
        while let Some(frame) = receiver.next().await {
            let messages = raft_messages(&frame, 1, 2).expect("what was written");
            frames.push(messages.iter().map(|message| message.index).collect::<Vec<_>>());
        }
        assert_eq!(frames, [vec![1, 2], vec![3], vec![4]]);
        assert!(receiver.is_finished());
        assert_eq!(receiver.queued_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_full_queue_drops_and_never_waits() {
        let (outbox, mut receiver) = raft_outbox();
        let mebibytes = (0..40).filter(|index| outbox.try_send(append(*index, 1 << 20))).count();
        assert_eq!(mebibytes, 31);
        assert_eq!(receiver.on_disconnect(&ConnectionError::Closed, true), 31);
        let small = (0..5000).filter(|index| outbox.try_send(append(*index, 1))).count();
        assert_eq!(small, MESSAGES_MAX);
        assert!(!outbox.try_send(append(1, RAFT_BYTES_MAX)), "too large for any frame");
    }
}
