//! Sends snapshots of the metadata in pieces, goes on where a connection broke, and tells Raft how
//! it ended: a snapshot without an outcome would stop everything that follows it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, checksum};
use protobuf::Message as _;
use tidelog_raft::{Report, eraftpb::Message};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tracing::{info, warn};

use crate::{
    requests::{questions::Asker, request::Answer},
    shared::PeersInner,
    wire::{GROUP, Question, Reply},
};

/// Bytes of one piece.
const PIECE_BYTES: usize = 1 << 20;
/// Snapshots that may wait: the newest replaces the others.
const QUEUE_MAX: usize = 4;

/// Takes snapshots for one node without waiting.
pub(crate) struct Snapshots {
    queue: mpsc::Sender<Message>,
}

impl Snapshots {
    /// Whether there was room.
    pub(crate) fn post(&self, message: Message) -> bool {
        self.queue.try_send(message).is_ok()
    }
}

pub(crate) fn snapshots(shared: &Arc<PeersInner>, raft_id: u64, asker: Asker) -> Snapshots {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    shared.runtime.spawn(deliver_all(Arc::clone(shared), raft_id, asker, receiver));
    Snapshots { queue: sender }
}

async fn deliver_all(
    shared: Arc<PeersInner>,
    raft_id: u64,
    asker: Asker,
    mut queue: mpsc::Receiver<Message>,
) {
    let mut next = queue.recv().await;
    while let Some(message) = next.take() {
        let index = message.get_snapshot().get_metadata().index;
        let patience = shared.around.snapshot_patience;
        let outcome = deliver(&asker, message, &mut queue, patience).await;
        if let Outcome::Replaced(newer) = outcome {
            next = Some(newer);
            continue;
        }
        let delivered = matches!(outcome, Outcome::Delivered);
        match &outcome {
            Outcome::Failed(why) => {
                shared.metrics.snapshots_failed.inc();
                warn!(raft_id, index, why, "a snapshot of the metadata did not reach another node");
            }
            _ => {
                shared.metrics.snapshots_sent.inc();
                info!(raft_id, index, "another node has a snapshot of the metadata");
            }
        }
        shared.report(Report::Snapshot { raft_id, delivered });
        next = queue.recv().await;
    }
}

enum Outcome {
    Delivered,
    Failed(String),
    /// Raft has sent another one, whose outcome is the one it waits for.
    Replaced(Message),
}

async fn deliver(
    asker: &Asker,
    mut message: Message,
    queue: &mut mpsc::Receiver<Message>,
    patience: Duration,
) -> Outcome {
    let data = std::mem::take(&mut message.mut_snapshot().data);
    let begin = Question::SnapshotBegin {
        group: GROUP,
        message: message.write_to_bytes().expect("raft-rs's messages require no field").into(),
        data_bytes: data.len() as u64,
        data_crc: checksum(CrcAlgorithm::Crc32Iscsi, &data) as u32,
    };
    let (mut question, mut most_held) = (begin.clone(), 0);
    let mut deadline = Instant::now() + patience;
    let mut why = "no answer".to_owned();
    loop {
        if let Ok(newer) = queue.try_recv() {
            return Outcome::Replaced(newer);
        }
        let Ok(reply) = timeout_at(deadline, asker.ask(question)).await else {
            return Outcome::Failed(why);
        };
        question = match reply {
            Ok(Reply::SnapshotHeld(held)) if held == data.len() as u64 => {
                return Outcome::Delivered;
            }
            Ok(Reply::SnapshotHeld(held)) if held < data.len() as u64 => {
                if held > most_held {
                    (most_held, deadline) = (held, Instant::now() + patience);
                }
                piece(&data, held)
            }
            Ok(Reply::Answer(Answer::Refused { message, .. })) => return Outcome::Failed(message),
            Ok(reply) => return Outcome::Failed(format!("not an answer to a snapshot: {reply:?}")),
            Err(error) => {
                why = error.to_string();
                begin.clone()
            }
        };
    }
}

fn piece(data: &Bytes, held: u64) -> Question {
    let start = held as usize;
    let end = data.len().min(start + PIECE_BYTES);
    Question::SnapshotPiece { position: held, data: data.slice(start..end) }
}
