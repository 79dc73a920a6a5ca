//! Sends metadata snapshots to a peer in chunks, and resumes after a connection failure.
//!
//! Every outcome is reported to Raft, which sends the peer nothing further until it has one.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, checksum};
use protobuf::Message as _;
use tidelog_raft::{TransportReport, eraftpb::Message};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tracing::{info, warn};

use crate::{
    requests::{request::Response, rpc_client::RpcClient},
    shared_state::PeersInner,
    wire::{GROUP, RpcRequest, RpcResponse},
};

/// The size of one snapshot chunk, in bytes.
const CHUNK_BYTES: usize = 1 << 20;
/// The maximum number of queued snapshots. The newest supersedes the others.
const QUEUE_MAX: usize = 4;

/// Queues snapshots for one peer without blocking.
pub(crate) struct SnapshotSender {
    queue: mpsc::Sender<Message>,
}

impl SnapshotSender {
    /// Queues a snapshot. Returns false if the queue is full.
    pub(crate) fn try_send(&self, message: Message) -> bool {
        self.queue.try_send(message).is_ok()
    }
}

pub(crate) fn spawn_snapshot_sender(
    shared: &Arc<PeersInner>,
    raft_id: u64,
    client: RpcClient,
) -> SnapshotSender {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    shared.runtime.spawn(deliver_all(Arc::clone(shared), raft_id, client, receiver));
    SnapshotSender { queue: sender }
}

async fn deliver_all(
    shared: Arc<PeersInner>,
    raft_id: u64,
    client: RpcClient,
    mut queue: mpsc::Receiver<Message>,
) {
    let mut next = queue.recv().await;
    while let Some(message) = next.take() {
        let index = message.get_snapshot().get_metadata().index;
        let stall_timeout = shared.options.snapshot_timeout;
        let outcome = deliver(&client, message, &mut queue, stall_timeout).await;
        if let TransferOutcome::Replaced(newer) = outcome {
            next = Some(newer);
            continue;
        }
        let delivered = matches!(outcome, TransferOutcome::Delivered);
        let node_id = shared.book().node_id(raft_id).map(|id| id.0);
        match &outcome {
            TransferOutcome::Failed(why) => {
                shared.metrics.snapshots_failed.inc();
                warn!(node_id, index, why, "cannot send a metadata snapshot to another node");
            }
            _ => {
                shared.metrics.snapshots_sent.inc();
                info!(node_id, index, "sent a metadata snapshot to another node");
            }
        }
        shared.report(TransportReport::Snapshot { raft_id, delivered });
        next = queue.recv().await;
    }
}

enum TransferOutcome {
    Delivered,
    Failed(String),
    /// Raft has queued a newer snapshot, and now waits for the outcome of that one.
    Replaced(Message),
}

async fn deliver(
    client: &RpcClient,
    mut message: Message,
    queue: &mut mpsc::Receiver<Message>,
    stall_timeout: Duration,
) -> TransferOutcome {
    let data = std::mem::take(&mut message.mut_snapshot().data);
    let begin = RpcRequest::SnapshotBegin {
        group: GROUP,
        message: message.write_to_bytes().expect("a Raft message must be encodable").into(),
        data_bytes: data.len() as u64,
        data_crc: checksum(CrcAlgorithm::Crc32Iscsi, &data) as u32,
    };
    let (mut request, mut most_received) = (begin.clone(), 0);
    let mut deadline = Instant::now() + stall_timeout;
    let mut why = "the snapshot transfer timed out".to_owned();
    loop {
        if let Ok(newer) = queue.try_recv() {
            return TransferOutcome::Replaced(newer);
        }
        let Ok(reply) = timeout_at(deadline, client.send(request)).await else {
            return TransferOutcome::Failed(why);
        };
        request = match reply {
            Ok(RpcResponse::SnapshotReceived(received)) if received == data.len() as u64 => {
                return TransferOutcome::Delivered;
            }
            Ok(RpcResponse::SnapshotReceived(received)) if received < data.len() as u64 => {
                if received > most_received {
                    (most_received, deadline) = (received, Instant::now() + stall_timeout);
                }
                chunk_request(&data, received)
            }
            Ok(RpcResponse::Response(Response::Rejected { message, .. })) => {
                return TransferOutcome::Failed(message);
            }
            Ok(reply) => {
                return TransferOutcome::Failed(format!(
                    "unexpected response to a snapshot chunk: {reply:?}"
                ));
            }
            Err(error) => {
                why = error.to_string();
                begin.clone()
            }
        };
    }
}

fn chunk_request(data: &Bytes, position: u64) -> RpcRequest {
    let start = position as usize;
    let end = data.len().min(start + CHUNK_BYTES);
    RpcRequest::SnapshotChunk { position, data: data.slice(start..end) }
}
