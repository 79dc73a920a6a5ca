//! Accepts connections from other nodes, validates their handshake, and dispatches their messages.

use std::{
    collections::BTreeMap,
    future::ready,
    mem,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use bytes::Buf as _;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tidelog_base::lock;
use tidelog_types::{ErrorCode, Uuid};
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Handle,
    sync::oneshot,
    task::{JoinHandle, yield_now},
    time::{sleep, timeout},
};
use tracing::{error, warn};

use crate::{
    discovery::{address_book::AddressBook, node_info::NodeInfo, outdated_nodes::OutdatedNode},
    network::{
        connection::{LastReceived, OUTBOUND_TIMEOUT, Reader, Writer, move_to_current_runtime},
        inbound_security::read_hello,
        login::VerifiedLogin,
        pending_handshakes::PendingHandshakes,
        ping_schedule::PING_INTERVAL,
    },
    requests::{
        follower_connection::serve_follower,
        request::{Request, Response},
        rpc_client::{SLOTS_MAX, slots_for},
    },
    shared_state::PeersInner,
    wire::{
        ConnectionError, Frame, FrameKind, GROUP, Hello, Purpose, RpcRequest, RpcResponse, Welcome,
        WriteBuffer, raft_messages, rejection_frame,
    },
};

/// How long an accepted connection may take for its TLS handshake, its hello and its login.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of inbound connections from peers.
const CONNECTIONS_MAX: usize = 4096;
/// The backoff after `accept` fails, usually for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// A partial snapshot is dropped after this long without a new chunk.
const PARTIAL_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// The inbound connections. There is at most one per peer and purpose, so that late frames on an
/// old connection cannot interleave with those on its replacement.
#[derive(Default)]
pub(crate) struct InboundConnections {
    by_node: Mutex<BTreeMap<(u64, Purpose), InboundConnection>>,
}

struct InboundConnection {
    incarnation_id: Uuid,
    last_received: LastReceived,
    task: JoinHandle<()>,
}

impl InboundConnections {
    /// Registers a connection. Aborts the connection that it replaces, and all connections from an
    /// earlier incarnation of the peer. Returns the task of the replaced connection.
    fn insert(
        &self,
        peer: &NodeInfo,
        purpose: Purpose,
        (last_received, task): (LastReceived, JoinHandle<()>),
    ) -> Option<JoinHandle<()>> {
        let mut by_node = lock(&self.by_node);
        let of_node = (peer.raft_id, Purpose::Greeting)..=(peer.raft_id, Purpose::Records);
        for (_, older) in by_node.range(of_node) {
            if older.incarnation_id != peer.incarnation_id {
                older.task.abort();
            }
        }
        let accepted =
            InboundConnection { incarnation_id: peer.incarnation_id, last_received, task };
        let older = by_node.insert((peer.raft_id, purpose), accepted)?.task;
        older.abort();
        Some(older)
    }

    /// Closes the connections of peers whose data directory was rolled back. Such a peer is
    /// accepted if it connects before this node has read its metadata; it learns of the rollback
    /// when it reconnects.
    pub(crate) fn close_rolled_back(&self, book: &AddressBook) {
        for ((raft_id, _), accepted) in &*lock(&self.by_node) {
            if book.is_stale_incarnation(*raft_id, &accepted.incarnation_id) {
                accepted.task.abort();
            }
        }
    }

    pub(crate) fn close_all(&self) {
        lock(&self.by_node).values().for_each(|accepted| accepted.task.abort());
    }

    /// Returns when anything was last received on any inbound connection from a peer.
    pub(crate) fn last_received_at(&self, raft_id: u64) -> Option<tokio::time::Instant> {
        let of_node = (raft_id, Purpose::Greeting)..=(raft_id, Purpose::Records);
        lock(&self.by_node).range(of_node).map(|(_, accepted)| accepted.last_received.get()).max()
    }

    /// Whether a node's connection for Raft heartbeats is open, and its pings arrive.
    pub(crate) fn is_up(&self, raft_id: u64) -> bool {
        self.heartbeat_deadline(raft_id).is_some_and(|at| tokio::time::Instant::now() < at)
    }

    /// Returns when the next frame is overdue on a node's open connection for Raft heartbeats.
    pub(crate) fn heartbeat_deadline(&self, raft_id: u64) -> Option<tokio::time::Instant> {
        let by_node = lock(&self.by_node);
        let open = by_node.get(&(raft_id, Purpose::Urgent)).filter(|it| !it.task.is_finished())?;
        Some(open.last_received.deadline(PING_INTERVAL + OUTBOUND_TIMEOUT))
    }

    fn is_full(&self) -> bool {
        let mut by_node = lock(&self.by_node);
        by_node.retain(|_, accepted| !accepted.task.is_finished());
        by_node.len() >= CONNECTIONS_MAX
    }
}

/// Accepts connections until the node stops.
pub(crate) async fn listen(shared: Arc<PeersInner>, listener: TcpListener) {
    tokio::spawn(expire_partial_snapshots(Arc::clone(&shared)));
    let mut handshakes = PendingHandshakes::default();
    loop {
        match listener.accept().await {
            Ok((socket, from)) => {
                let task = tokio::spawn(handshake(Arc::clone(&shared), socket, from));
                if let Some(evicted) = handshakes.add(from, task.abort_handle()) {
                    shared.log_rejection(
                        evicted,
                        "too many connections have not completed their handshake",
                    );
                    // Let the evicted task close its socket, and the others read their hellos.
                    yield_now().await;
                }
            }
            Err(error) => {
                warn!(%error, "cannot accept a connection from another node");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Periodically frees a partial snapshot whose sender has not resumed. A connection's task cannot
/// do this, because it is aborted when a new connection replaces it.
async fn expire_partial_snapshots(shared: Arc<PeersInner>) {
    let mut seen = None;
    loop {
        sleep(PARTIAL_SNAPSHOT_TIMEOUT).await;
        seen = lock(&shared.snapshot_receiver).drop_if_stalled(seen);
    }
}

/// Performs the handshake on an accepted socket, and starts serving the peer if it is admitted.
async fn handshake(shared: Arc<PeersInner>, socket: TcpStream, from: SocketAddr) {
    let exchange = async {
        let greeted = read_hello(&shared, socket, from).await?;
        let ((reader, mut writer), hello, login) = greeted.ok_or(ConnectionError::Closed)?;
        let purpose = admit(&shared, &hello, login, from, &mut writer).await?;
        Ok((reader, writer, hello.me, purpose))
    };
    let silent = ConnectionError::TimedOut(HELLO_TIMEOUT);
    match timeout(HELLO_TIMEOUT, exchange).await.unwrap_or(Err(silent)) {
        Ok((_, _, _, Purpose::Greeting)) => {}
        // A node that gives up in the middle of a TLS handshake resets the connection.
        Err(ConnectionError::Closed | ConnectionError::Io(_)) => {}
        Ok((reader, writer, peer, purpose)) => {
            let runtime = match (purpose, shared.attached()) {
                (Purpose::Records, Some(attached)) => attached.runtime.clone(),
                _ => Handle::current(),
            };
            let last_received = reader.last_received();
            let serving = serve_connection(
                Arc::clone(&shared),
                (reader, writer),
                peer.clone(),
                purpose,
                from,
            );
            let (older, replaced_task) = oneshot::channel::<Option<JoinHandle<()>>>();
            let task = runtime.spawn(async move {
                // Don't read before the replaced connection's task has ended.
                if let Ok(Some(older)) = replaced_task.await {
                    let _ = older.await;
                }
                serving.await;
            });
            let _ = older.send(shared.inbound.insert(&peer, purpose, (last_received, task)));
            // Check again: the metadata may have been loaded since the welcome was sent.
            shared.inbound.close_rolled_back(&shared.book());
        }
        Err(broken) => shared.log_rejection(from, &broken.to_string()),
    }
}

/// Responds to a hello. If the peer wanted a different node, it only receives this node's identity,
/// as for a greeting.
async fn admit(
    shared: &Arc<PeersInner>,
    hello: &Hello,
    login: Option<VerifiedLogin>,
    from: SocketAddr,
    writer: &mut Writer,
) -> Result<Purpose, ConnectionError> {
    let me = shared.me();
    if let Some(outdated) = OutdatedNode::of(&hello.me) {
        *lock(&shared.last_outdated) = Some((outdated, Instant::now()));
    }
    let mut verdict = shared.book().validate_hello(&me, hello);
    if shared.inbound.is_full() {
        verdict = Err(format!("{} has too many connections from other nodes", me.address));
    }
    let purpose = match verdict {
        Ok(_) if hello.wanted.is_some_and(|wanted| wanted != me.raft_id) => Purpose::Greeting,
        Ok(Purpose::Records) if shared.attached().is_none() => {
            let why = format!("node.id {} at {} is still starting", me.node_id, me.address);
            writer.write(rejection_frame(&why)).await?;
            return Ok(Purpose::Greeting);
        }
        Ok(purpose) => purpose,
        Err(why) => {
            writer.write(rejection_frame(&why)).await?;
            return Err(ConnectionError::Rejected(why));
        }
    };
    let is_rolled_back = shared.book().is_rolled_back(&hello.me);
    shared.update_from_handshake(&hello.me, Vec::new());
    shared.book().update_observed_ip(&hello.me, from.ip());
    shared.on_peer_connected(hello.me.raft_id);
    let known = shared.book().advertised_peers();
    let stored = shared.stored();
    let welcome = Welcome { me, known, is_rolled_back, stored }.frame();
    let mut frames = WriteBuffer::from(welcome.clone());
    if let Some(login) = login {
        frames.add(login.proof_frame(&welcome));
    }
    writer.write(frames).await?;
    Ok(purpose)
}

/// A guard that counts an open inbound connection in the address book.
struct ConnectionGuard {
    shared: Arc<PeersInner>,
    raft_id: u64,
}

impl ConnectionGuard {
    fn new(shared: Arc<PeersInner>, raft_id: u64) -> ConnectionGuard {
        shared.book().count_connection(raft_id, true);
        ConnectionGuard { shared, raft_id }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.shared.book().count_connection(self.raft_id, false);
        self.shared.notify_if_dead(self.raft_id);
    }
}

async fn serve_connection(
    shared: Arc<PeersInner>,
    connection: (Reader, Writer),
    peer: NodeInfo,
    purpose: Purpose,
    from: SocketAddr,
) {
    let _guard = ConnectionGuard::new(Arc::clone(&shared), peer.raft_id);
    let is_unprotected = shared.is_unprotected(&connection.0);
    let serving = async {
        match purpose {
            Purpose::Greeting => Ok(()),
            Purpose::Urgent | Purpose::Appends => serve_raft(&shared, connection, &peer).await,
            Purpose::Requests | Purpose::Snapshots => {
                serve_requests(&shared, connection, &peer).await
            }
            Purpose::Records => {
                let serving = serve_replication(&shared, connection, &peer);
                shared.stopping.run_until_cancelled(serving).await.unwrap_or(Ok(()))
            }
        }
    };
    let ended = shared.run_connection(Some(peer.node_id), is_unprotected, serving).await;
    if let Err(ConnectionError::Protocol(why) | ConnectionError::Rejected(why)) = ended {
        shared.log_rejection(from, &why);
    }
}

/// Reads Raft messages from a connection and passes them to the local Raft node.
async fn serve_raft(
    shared: &PeersInner,
    (mut reader, mut writer): (Reader, Writer),
    peer: &NodeInfo,
) -> Result<(), ConnectionError> {
    let to = shared.me().raft_id;
    reader.accept(&[FrameKind::Ping, FrameKind::SlowPing, FrameKind::Raft]);
    loop {
        let frame = reader.read_with_timeout().await?;
        if frame.kind == FrameKind::Raft {
            let messages = raft_messages(&frame, peer.raft_id, to)?;
            // Until Raft is attached, drop the messages as a network might. Raft resends them.
            if let Some(attached) = shared.attached() {
                messages.into_iter().for_each(|message| attached.group.step(message));
            }
        }
        writer.write_with_timeout(Frame::ACK).await?;
    }
}

async fn serve_replication(
    shared: &PeersInner,
    connection: (Reader, Writer),
    peer: &NodeInfo,
) -> Result<(), ConnectionError> {
    let attached =
        shared.attached().expect("the node must have started before it serves replica fetches");
    serve_follower(&attached.service, move_to_current_runtime(connection, &shared.metrics)?, peer)
        .await
}

/// Handles the requests on a connection concurrently, and sends the responses in order of
/// completion. Acknowledgements and responses that are ready together share a system call.
async fn serve_requests(
    shared: &Arc<PeersInner>,
    (mut reader, mut writer): (Reader, Writer),
    peer: &NodeInfo,
) -> Result<(), ConnectionError> {
    reader.accept(&[FrameKind::Ping, FrameKind::SlowPing, FrameKind::Request]);
    let mut in_flight = FuturesUnordered::new();
    let mut slots_used = 0;
    let mut outgoing = WriteBuffer::default();
    loop {
        let has_room = !outgoing.is_full();
        let frame = tokio::select! {
            biased;
            Some((number, slots, response)) = in_flight.next(), if has_room => {
                slots_used -= slots;
                outgoing.add(response_frame(number, RpcResponse::Response(response)));
                continue;
            }
            frame = reader.read_with_timeout(), if has_room => frame?,
            () = ready(()), if outgoing.has_remaining() => {
                writer.write_with_timeout(mem::take(&mut outgoing)).await?;
                continue;
            }
        };
        outgoing.add(Frame::ACK);
        if frame.kind != FrameKind::Request {
            continue;
        }
        match RpcRequest::parse(&frame)? {
            (number, RpcRequest::Request(request)) => {
                let slots = slots_for(frame.body.len());
                slots_used += slots;
                if slots_used > SLOTS_MAX {
                    return Err(ConnectionError::Protocol(
                        "the peer has too many requests in flight".to_owned(),
                    ));
                }
                let response = handle_request(Arc::clone(shared), peer.clone(), request);
                // Spawn the handler, so that it runs to completion even if the peer disconnects.
                let task = tokio::spawn(response);
                in_flight.push(async move { (number, slots, response_or_error(task.await)) });
            }
            (number, rpc) => {
                let rpc_response = receive_snapshot(shared, peer.raft_id, rpc)?;
                outgoing.add(response_frame(number, rpc_response));
            }
        }
    }
}

/// Handles a request from a peer or from this node itself.
pub(crate) async fn handle_request(
    shared: Arc<PeersInner>,
    from: NodeInfo,
    request: Request,
) -> Response {
    let Ok(_permit) = shared.requests.try_acquire() else {
        let message = "too many requests from other nodes are in flight".to_owned();
        return Response::Rejected { code: ErrorCode::ThrottlingQuotaExceeded, message };
    };
    match shared.attached() {
        Some(attached) => attached.service.handle(&from, request).await,
        None => Response::NotLeader { leader: None },
    }
}

fn response_or_error(result: Result<Response, tokio::task::JoinError>) -> Response {
    result.unwrap_or_else(|error| {
        error!(%error, "failed to handle a request from another node");
        let message = "the node failed to handle the request; see its log".to_owned();
        Response::Rejected { code: ErrorCode::UnknownServerError, message }
    })
}

/// Encodes a response. One that exceeds the frame limit is replaced by an error response.
pub(crate) fn response_frame(number: u64, reply: RpcResponse) -> Frame {
    let frame = reply.frame(number);
    let (bytes, limit) = (frame.body_bytes(), frame.kind.bytes_max());
    if bytes <= limit {
        return frame;
    }
    let message =
        format!("the response of {bytes} bytes exceeds the limit of {limit} between nodes");
    let rejection = Response::Rejected { code: ErrorCode::MessageTooLarge, message };
    RpcResponse::Response(rejection).frame(number)
}

fn receive_snapshot(
    shared: &PeersInner,
    from: u64,
    rpc: RpcRequest,
) -> Result<RpcResponse, ConnectionError> {
    let to = shared.me().raft_id;
    let mut receiver = lock(&shared.snapshot_receiver);
    let (reply, message) = match rpc {
        RpcRequest::SnapshotBegin { group, .. } if group != GROUP => {
            return Err(ConnectionError::Protocol(format!(
                "the peer sent a snapshot of the unknown Raft group {group}"
            )));
        }
        RpcRequest::SnapshotBegin { message, data_bytes, data_crc, .. } => {
            receiver.begin(&message, (from, to), (data_bytes, data_crc))?
        }
        RpcRequest::SnapshotChunk { position, data } => receiver.add(from, position, &data)?,
        RpcRequest::Request(_) | RpcRequest::Cancel => {
            return Err(ConnectionError::Protocol(
                "the peer sent an ordinary request on a snapshot connection".to_owned(),
            ));
        }
    };
    drop(receiver);
    if let (Some(message), Some(attached)) = (message, shared.attached()) {
        attached.group.step(message);
    }
    Ok(reply)
}
