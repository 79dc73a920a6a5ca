//! Stops the start of a new node whose only seed accepts no other nodes.
//!
//! Published compose files often name one voter for all nodes. That node finds only itself among
//! its seeds and runs alone, so the others would wait for ever. Its settings are also those of a
//! single node: only the others can notice the mistake.

use std::{
    io::ErrorKind,
    net::{TcpStream, ToSocketAddrs as _},
    sync::mpsc::{RecvTimeoutError, sync_channel},
    thread,
    time::Duration,
};

use anyhow::bail;
use tidelog_broker::{NodeSettings, config::Endpoint};
use tidelog_peers::{Peers, standalone_listener::is_standalone};

/// How long a seed that starts at the same time gets to open its controller listener.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a node with one role. Kafka's brokers wait this long for their controller.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs `form`, which waits for a cluster until `peers` are stopped, and aborts it if the only seed
/// is standalone or refuses connections. A seed that doesn't resolve or respond is waited for as
/// usual: its machine may still be starting.
///
/// # Errors
/// If there is one seed, and it accepts no other nodes.
pub fn watch<T>(
    settings: &NodeSettings,
    peers: &Peers,
    form: impl FnOnce() -> T,
) -> anyhow::Result<T> {
    let seeds = settings.broker.seeds().unwrap_or_default();
    let [seed] = seeds.as_slice() else { return Ok(form()) };
    let address = &seed.address;
    let timeout = settings.broker.only_role().map_or(LISTEN_TIMEOUT, |_| CONTROLLER_TIMEOUT);
    let (forming, ended) = sync_channel::<()>(0);
    thread::scope(|scope| {
        let watcher = scope.spawn(move || {
            while ended.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
                if accepts_no_nodes(address) {
                    peers.stop();
                    return true;
                }
            }
            false
        });
        let formed = form();
        drop(forming);
        if watcher
            .join()
            .expect("the thread that probes the address in cluster.seeds must not panic")
        {
            bail!(
                "{address}, the only seed, is standalone or refuses connections. A node that lists \
                 only itself in cluster.seeds accepts no other nodes, except brokers if it has \
                 process.roles=controller. List the controller listeners of all nodes in \
                 cluster.seeds (or controller.quorum.voters) on every node, including the seed. If \
                 the seed already belongs to a cluster, start the seed before this node"
            );
        }
        Ok(formed)
    })
}

fn accepts_no_nodes(Endpoint { host, port }: &Endpoint) -> bool {
    let mut is_refused = false;
    for address in (host.as_str(), *port).to_socket_addrs().into_iter().flatten() {
        match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
            Ok(socket) if !is_standalone(&socket) => return false,
            Ok(_) => is_refused = true,
            Err(error) => is_refused |= error.kind() == ErrorKind::ConnectionRefused,
        }
    }
    is_refused
}
