//! Raft messages on their way to one node: a queue that ends, and frames that hold what has
//! gathered.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use protobuf::Message as _;
use tidelog_raft::eraftpb::Message;
use tokio::sync::mpsc;
use tracing::error;

use crate::{
    network::{link::Traffic, outgoing::Cargo},
    wire::{Broken, Frame, RAFT_BYTES_MAX, RAFT_MESSAGES_MAX, raft_frame},
};

/// Most messages that may wait.
const MESSAGES_MAX: usize = RAFT_MESSAGES_MAX;
/// Most bytes that may wait; more than Raft sends without an acknowledgement.
const BYTES_MAX: usize = 32 << 20;
/// What goes into one frame, if there is more than one message.
const FRAME_BYTES: usize = 512 << 10;

/// Takes messages without waiting.
pub(crate) struct Letterbox {
    queue: mpsc::Sender<Letter>,
    waiting_bytes: Arc<AtomicUsize>,
}

/// Hands them to a connection.
pub(crate) struct Letters {
    queue: mpsc::Receiver<Letter>,
    /// Taken from the queue and not sent.
    first: Option<Letter>,
    waiting_bytes: Arc<AtomicUsize>,
}

struct Letter {
    message: Message,
    bytes: usize,
}

pub(crate) fn letterbox() -> (Letterbox, Letters) {
    let (sender, receiver) = mpsc::channel(MESSAGES_MAX);
    let waiting_bytes = Arc::new(AtomicUsize::new(0));
    let letters =
        Letters { queue: receiver, first: None, waiting_bytes: Arc::clone(&waiting_bytes) };
    (Letterbox { queue: sender, waiting_bytes }, letters)
}

impl Letterbox {
    /// Whether there was room.
    pub(crate) fn post(&self, message: Message) -> bool {
        let bytes = message.compute_size() as usize;
        if bytes > RAFT_BYTES_MAX {
            let (to, limit) = (message.to, RAFT_BYTES_MAX);
            error!(to, bytes, limit, "a Raft message is too large for any other node");
            return false;
        }
        let waiting = self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
        let is_taken =
            waiting + bytes <= BYTES_MAX && self.queue.try_send(Letter { message, bytes }).is_ok();
        if !is_taken {
            self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        is_taken
    }
}

impl Letters {
    fn take(&mut self) -> Option<Letter> {
        let letter = self.first.take().or_else(|| self.queue.try_recv().ok())?;
        self.waiting_bytes.fetch_sub(letter.bytes, Ordering::Relaxed);
        Some(letter)
    }
}

impl Traffic for Letters {
    async fn next(&mut self, _version: u32) -> Option<Frame> {
        if !self.wait().await {
            return None;
        }
        let (mut messages, mut bytes) = (Vec::new(), 0);
        // More may come while the first ones are taken.
        while messages.len() < RAFT_MESSAGES_MAX
            && let Some(letter) = self.take()
        {
            if !messages.is_empty() && bytes + letter.bytes > FRAME_BYTES {
                self.waiting_bytes.fetch_add(letter.bytes, Ordering::Relaxed);
                self.first = Some(letter);
                break;
            }
            bytes += letter.bytes;
            messages.push(letter.message);
        }
        Some(raft_frame(&messages))
    }
}

impl Cargo for Letters {
    async fn wait(&mut self) -> bool {
        if self.first.is_none() {
            self.first = self.queue.recv().await;
        }
        self.first.is_some()
    }

    fn is_over(&self) -> bool {
        self.first.is_none() && self.queue.is_closed() && self.queue.is_empty()
    }

    fn give_up(&mut self, _broken: &Broken, _was_open: bool) -> u64 {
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
    async fn what_gathered_leaves_together_and_in_order() {
        let (letterbox, mut letters) = letterbox();
        for (index, bytes) in [(1, 10), (2, 10), (3, FRAME_BYTES), (4, 10)] {
            assert!(letterbox.post(append(index, bytes)));
        }
        drop(letterbox);
        let mut frames = Vec::new();
        while let Some(frame) = letters.next(crate::PROTOCOL_VERSION).await {
            let messages = raft_messages(&frame, 1, 2).expect("what was written");
            frames.push(messages.iter().map(|message| message.index).collect::<Vec<_>>());
        }
        assert_eq!(frames, [vec![1, 2], vec![3], vec![4]]);
        assert!(letters.is_over());
        assert_eq!(letters.waiting_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_full_queue_drops_and_never_waits() {
        let (letterbox, mut letters) = letterbox();
        let mebibytes = (0..40).filter(|index| letterbox.post(append(*index, 1 << 20))).count();
        assert_eq!(mebibytes, 31);
        assert_eq!(letters.give_up(&Broken::Closed, true), 31);
        let small = (0..5000).filter(|index| letterbox.post(append(*index, 1))).count();
        assert_eq!(small, MESSAGES_MAX);
        assert!(!letterbox.post(append(1, RAFT_BYTES_MAX)), "too large for any frame");
    }
}
