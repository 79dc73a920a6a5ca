//! Opens connections, and says hello.

use std::{sync::Arc, time::Duration};

use tokio::{net::TcpStream, time::timeout};

use crate::{
    discovery::{behind::Behind, introduction::Introduction, survey::StoredState},
    network::connection::{Reader, Writer, split},
    shared::PeersInner,
    wire::{Broken, Hello, Kind, PROTOCOL_VERSION_MIN, Purpose, Welcome},
};

/// How long a connection may take to open. Less than the kernel waits before it asks again, so that
/// a link that heals is tried sooner.
const CONNECT_PATIENCE: Duration = Duration::from_millis(700);
/// How long the other side may take to answer a hello.
const WELCOME_PATIENCE: Duration = Duration::from_secs(1);

/// Opens a connection to a node, wherever it is by now.
pub(crate) async fn dial(
    shared: &Arc<PeersInner>,
    raft_id: u64,
    purpose: Purpose,
) -> Result<(Reader, Writer), Broken> {
    let mut broken = Broken::NotThere("nobody knows its address yet".to_owned());
    let addresses = shared.book().addresses(raft_id);
    for address in addresses {
        match open(shared, &address, purpose, Some(raft_id)).await {
            Ok((_, it, _)) if it.raft_id != raft_id => {
                shared.book().is_not_at(raft_id, &address);
                broken = Broken::NotThere(format!(
                    "at {address} is node.id {} with another data directory",
                    it.node_id
                ));
            }
            Ok((connection, ..)) => return Ok(connection),
            // Only whoever asks who is there learns that its directory was put back from a copy.
            Err(error @ Broken::Refused(_)) => {
                let _ = greet(shared, &address).await;
                broken = error;
            }
            // Nobody listens where it was: that another address is silent says no more.
            Err(Broken::Silent(_)) if broken.is_refusal() => {}
            Err(error) => broken = error,
        }
    }
    Err(broken)
}

/// Learns who is at an address.
pub(crate) async fn greet(shared: &Arc<PeersInner>, address: &str) -> Result<Introduction, Broken> {
    open(shared, address, Purpose::Greeting, None).await.map(|(_, it, _)| it)
}

/// As [`greet`], with the stored state that the node reports.
pub(crate) async fn greet_for_state(
    shared: &Arc<PeersInner>,
    address: &str,
) -> Result<(Introduction, Option<StoredState>), Broken> {
    open(shared, address, Purpose::Greeting, None).await.map(|(_, it, stored)| (it, stored))
}

async fn open(
    shared: &Arc<PeersInner>,
    address: &str,
    purpose: Purpose,
    wanted: Option<u64>,
) -> Result<((Reader, Writer), Introduction, Option<StoredState>), Broken> {
    let socket = connect(shared, address).await?;
    let (mut reader, mut writer) = split(socket, &[Kind::Welcome, Kind::Refusal], &shared.metrics)?;
    let me = shared.me();
    let hello =
        Hello { version: PROTOCOL_VERSION_MIN, purpose: Some(purpose), me: me.clone(), wanted };
    let exchange = async {
        writer.write(hello.frame()).await?;
        Welcome::parse(&reader.read().await?)
    };
    let silent = Broken::Silent(WELCOME_PATIENCE);
    let welcome = timeout(WELCOME_PATIENCE, exchange).await.unwrap_or(Err(silent))?;
    // What a node remembers that was left out doesn't count any more.
    if welcome.has_forgotten && welcome.me.generation >= me.generation {
        shared.is_behind(&me, Behind::PutBack { by: welcome.me.address.clone() });
    }
    shared.learn(&welcome.me, welcome.known);
    let behind = shared.book().behind(&me, &welcome.me);
    if let Some(why) = behind.filter(|_| purpose != Purpose::Greeting) {
        return Err(Broken::Refused(why));
    }
    reader.version = me.version_with(&welcome.me);
    reader.accept_replies(purpose);
    Ok(((reader, writer), welcome.me, welcome.stored))
}

async fn connect(shared: &Arc<PeersInner>, address: &str) -> Result<TcpStream, Broken> {
    let mut broken = Broken::NotThere(format!("{address} has no address"));
    for socket in shared.around.names.look_up(address).await? {
        match timeout(CONNECT_PATIENCE, TcpStream::connect(socket)).await {
            Ok(Ok(socket)) => return Ok(socket),
            Ok(Err(error)) => broken = error.into(),
            Err(_) => broken = Broken::Silent(CONNECT_PATIENCE),
        }
    }
    Err(broken)
}
