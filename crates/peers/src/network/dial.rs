//! Opens outbound connections to peers and performs the handshake.

use std::{sync::Arc, time::Duration};

use tokio::{net::TcpStream, time::timeout};

use crate::{
    discovery::{
        backup_restore_detection::StoredState, node_info::NodeInfo, stale_directory::StaleDirectory,
    },
    network::connection::{Reader, Writer, split},
    shared_state::PeersInner,
    wire::{ConnectionError, FrameKind, Hello, PROTOCOL_VERSION_MIN, Purpose, Welcome},
};

/// The TCP connect timeout. It is shorter than the kernel's SYN retransmission delay, so that a
/// recovered link is retried sooner.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(700);
/// How long a peer may take to respond to a hello.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(1);

/// Opens a connection to a peer, trying each of its known addresses.
pub(crate) async fn dial(
    shared: &Arc<PeersInner>,
    raft_id: u64,
    purpose: Purpose,
) -> Result<(Reader, Writer), ConnectionError> {
    let mut broken = ConnectionError::PeerNotFound("nobody knows its address yet".to_owned());
    let addresses = shared.book().addresses(raft_id);
    for address in addresses {
        match open(shared, &address, purpose, Some(raft_id)).await {
            Ok((_, peer, _)) if peer.raft_id != raft_id => {
                shared.book().remove_address(raft_id, &address);
                broken = ConnectionError::PeerNotFound(format!(
                    "at {address} is node.id {} with another data directory",
                    peer.node_id
                ));
            }
            Ok((connection, ..)) => return Ok(connection),
            // Follow up with a greeting: only its response shows whether this node's directory was
            // restored from a copy.
            Err(error @ ConnectionError::Rejected(_)) => {
                let _ = greet(shared, &address).await;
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

/// Performs only the handshake with an address, and returns the identity of the node there.
pub(crate) async fn greet(
    shared: &Arc<PeersInner>,
    address: &str,
) -> Result<NodeInfo, ConnectionError> {
    open(shared, address, Purpose::Greeting, None).await.map(|(_, peer, _)| peer)
}

/// As [`greet`], with the stored state that the node reports.
pub(crate) async fn greet_for_state(
    shared: &Arc<PeersInner>,
    address: &str,
) -> Result<(NodeInfo, Option<StoredState>), ConnectionError> {
    open(shared, address, Purpose::Greeting, None).await.map(|(_, peer, stored)| (peer, stored))
}

async fn open(
    shared: &Arc<PeersInner>,
    address: &str,
    purpose: Purpose,
    wanted: Option<u64>,
) -> Result<((Reader, Writer), NodeInfo, Option<StoredState>), ConnectionError> {
    let socket = connect(shared, address).await?;
    let (mut reader, mut writer) =
        split(socket, &[FrameKind::Welcome, FrameKind::Refusal], &shared.metrics)?;
    let me = shared.me();
    let hello =
        Hello { version: PROTOCOL_VERSION_MIN, purpose: Some(purpose), me: me.clone(), wanted };
    let exchange = async {
        writer.write(hello.frame()).await?;
        Welcome::parse(&reader.read().await?)
    };
    let silent = ConnectionError::TimedOut(WELCOME_TIMEOUT);
    let welcome = timeout(WELCOME_TIMEOUT, exchange).await.unwrap_or(Err(silent))?;
    // Ignore the rollback claim of a peer that was excluded from the current generation.
    if welcome.is_rolled_back && welcome.me.generation >= me.generation {
        shared.mark_stale(&me, StaleDirectory::Restored { by: welcome.me.address.clone() });
    }
    shared.update_from_handshake(&welcome.me, welcome.known);
    let stale_reason = shared.book().stale_reason(&me, &welcome.me);
    if let Some(why) = stale_reason.filter(|_| purpose != Purpose::Greeting) {
        return Err(ConnectionError::Rejected(why));
    }
    reader.version = me.version_with(&welcome.me);
    reader.accept_responses(purpose);
    Ok(((reader, writer), welcome.me, welcome.stored))
}

async fn connect(shared: &Arc<PeersInner>, address: &str) -> Result<TcpStream, ConnectionError> {
    let mut broken = ConnectionError::PeerNotFound(format!("{address} has no address"));
    for socket in shared.options.resolver.resolve(address).await? {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(socket)).await {
            Ok(Ok(socket)) => return Ok(socket),
            Ok(Err(error)) => broken = error.into(),
            Err(_) => broken = ConnectionError::TimedOut(CONNECT_TIMEOUT),
        }
    }
    Err(broken)
}
