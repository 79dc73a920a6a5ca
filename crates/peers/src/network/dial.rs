//! Opens outbound connections to peers and performs the handshake.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tidelog_security::sasl::node_login::nonce;
use tokio::{net::TcpStream, time::timeout};
use tokio_util::either::Either;

use crate::{
    discovery::{
        backup_restore_detection::StoredState, node_info::NodeInfo, outdated_nodes::OutdatedNode,
        stale_directory::StaleDirectory,
    },
    network::{
        connection::{Reader, Stream, Writer, reject, split},
        login::NO_LOGIN_REMEDY,
        tls::TlsEndpoint,
    },
    shared_state::PeersInner,
    wire::{ConnectionError, FrameKind, Hello, Purpose, Welcome, rejection_frame},
};

/// The TCP connect timeout. It is shorter than the kernel's SYN retransmission delay, so that a
/// recovered link is retried sooner.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(700);
/// How long a peer may take for its part of a TLS handshake.
const TLS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a peer may take to respond to a hello, and to a proof.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(1);

/// Where a connection goes.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    /// A `host:port`.
    pub(crate) address: &'a str,
    /// One of the host's addresses; `None` for the first that accepts the connection.
    pub(crate) socket: Option<SocketAddr>,
}

/// Opens a connection to a peer, trying each of its known addresses.
pub(crate) async fn dial(
    shared: &Arc<PeersInner>,
    raft_id: u64,
    purpose: Purpose,
) -> Result<(Reader, Writer), ConnectionError> {
    let mut broken =
        ConnectionError::PeerNotFound("the node's address is not known yet".to_owned());
    let addresses = shared.book().addresses(raft_id);
    for address in addresses {
        let target = Target { address: &address, socket: None };
        match open(shared, target, purpose, Some(raft_id)).await {
            Ok((_, peer, _)) if peer.raft_id != raft_id => {
                shared.book().remove_address(raft_id, &address);
                broken = ConnectionError::PeerNotFound(format!(
                    "the node at {address} is node.id {}, with a different data directory than \
                     expected",
                    peer.node_id
                ));
            }
            Ok((connection, ..)) => return Ok(connection),
            // Follow up with a greeting: only its response shows whether this node's directory was
            // restored from a copy.
            Err(error @ ConnectionError::Rejected(_)) => {
                let _ = greet(shared, target).await;
                broken = error;
            }
            // Keep the "connection refused" error: a timeout at another address is less
            // informative.
            Err(ConnectionError::TimedOut(_)) if broken.is_refused_or_reset() => {}
            Err(error) => broken = error,
        }
    }
    Err(broken)
}

/// Performs only the handshake. Returns the node's identity, and the stored state that it reports.
pub(crate) async fn greet(
    shared: &Arc<PeersInner>,
    target: Target<'_>,
) -> Result<(NodeInfo, Option<StoredState>), ConnectionError> {
    open(shared, target, Purpose::Greeting, None).await.map(|(_, peer, stored)| (peer, stored))
}

async fn open(
    shared: &Arc<PeersInner>,
    target: Target<'_>,
    purpose: Purpose,
    wanted: Option<u64>,
) -> Result<((Reader, Writer), NodeInfo, Option<StoredState>), ConnectionError> {
    let me = shared.me();
    let supports_tls = shared.tls().is_some();
    let hello = Hello { wanted, supports_tls, ..Hello::new(me.clone(), purpose) };
    let ((mut reader, writer), welcome) = negotiate(shared, target, &hello).await?;
    if let Some(outdated) = OutdatedNode::of(&welcome.me) {
        return Err(ConnectionError::Outdated(outdated));
    }
    // Ignore the rollback claim of a peer that was excluded from the current generation.
    if welcome.is_rolled_back && welcome.me.generation >= me.generation {
        shared.mark_stale(&me, StaleDirectory::Restored { by: welcome.me.address.clone() });
    }
    shared.update_from_handshake(&welcome.me, welcome.known);
    let stale_reason = shared.book().stale_reason(&me, &welcome.me);
    if let Some(why) = stale_reason.filter(|_| purpose != Purpose::Greeting) {
        return Err(ConnectionError::Rejected(why));
    }
    reader.accept_responses(purpose);
    Ok(((reader, writer), welcome.me, welcome.stored))
}

/// Sends the hello over TLS if both nodes have it. While plaintext is allowed, a plaintext hello
/// finds that out: a node without TLS would reset a handshake, and then count as dead.
async fn negotiate(
    shared: &Arc<PeersInner>,
    target: Target<'_>,
    hello: &Hello,
) -> Result<((Reader, Writer), Welcome), ConnectionError> {
    let in_plaintext =
        async { send_hello(shared, Either::Left(connect(shared, target).await?), hello).await };
    let Some(tls) = shared.tls() else {
        return in_plaintext.await.map_err(|broken| match broken {
            ConnectionError::TlsOffered(why) => ConnectionError::Rejected(why),
            broken => broken,
        });
    };
    if shared.is_plaintext_allowed() {
        match shared.run_connection(None, true, in_plaintext).await {
            Err(ConnectionError::TlsOffered(_)) => {}
            result => return result,
        }
    }
    let stream = authenticate(tls, connect(shared, target).await?, target.address).await?;
    send_hello(shared, stream, hello).await
}

/// Performs the TLS handshake, and checks that the server is a node.
async fn authenticate(
    tls: &TlsEndpoint,
    socket: TcpStream,
    address: &str,
) -> Result<Stream, ConnectionError> {
    let handshake = timeout(TLS_TIMEOUT, tls.connect(socket, address)).await;
    let stream = handshake.map_err(|_| ConnectionError::TimedOut(TLS_TIMEOUT))??;
    let verdict = tls.authorize(&stream);
    let stream = Either::Right(Box::new(stream));
    if let Err(why) = verdict {
        reject(stream, rejection_frame(&why)).await;
        return Err(ConnectionError::Rejected(why));
    }
    Ok(stream)
}

/// Sends the hello, and logs in if both nodes have a login.
async fn send_hello(
    shared: &PeersInner,
    stream: Stream,
    hello: &Hello,
) -> Result<((Reader, Writer), Welcome), ConnectionError> {
    let accepts: &[FrameKind] = match shared.logins() {
        Some(_) => &[FrameKind::Challenge, FrameKind::Welcome, FrameKind::Refusal],
        None => &[FrameKind::Welcome, FrameKind::Refusal],
    };
    let mut connection = split(stream, accepts, &shared.metrics)?;
    let hello = Hello { login_nonce: shared.logins().map(|_| nonce()), ..hello.clone() }.frame();
    let silent = |_| ConnectionError::TimedOut(WELCOME_TIMEOUT);
    let exchange = async {
        connection.1.write(hello.clone()).await?;
        connection.0.read().await
    };
    let response = timeout(WELCOME_TIMEOUT, exchange).await.map_err(silent)??;
    if let (Some(logins), FrameKind::Challenge) = (shared.logins(), response.kind) {
        let login = logins.respond(&mut connection, hello, response);
        let welcome = timeout(WELCOME_TIMEOUT, login).await.map_err(silent)??;
        connection.0.has_login = true;
        return Ok((connection, welcome));
    }
    let welcome = Welcome::parse(&response)?;
    if shared.logins().is_some() && !shared.is_plaintext_allowed() {
        return Err(ConnectionError::Rejected(format!(
            "this node requires a login between nodes, and node.id {} has none. {NO_LOGIN_REMEDY}",
            welcome.me.node_id
        )));
    }
    Ok((connection, welcome))
}

async fn connect(
    shared: &PeersInner,
    Target { address, socket }: Target<'_>,
) -> Result<TcpStream, ConnectionError> {
    let mut broken = ConnectionError::PeerNotFound(format!("cannot resolve {address}"));
    let sockets = match socket {
        Some(socket) => vec![socket],
        None => shared.options.resolver.resolve(address).await?,
    };
    for socket in sockets {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(socket)).await {
            Ok(Ok(socket)) => {
                socket.set_nodelay(true)?;
                return Ok(socket);
            }
            Ok(Err(error)) => broken = error.into(),
            Err(_) => broken = ConnectionError::TimedOut(CONNECT_TIMEOUT),
        }
    }
    Err(broken)
}
