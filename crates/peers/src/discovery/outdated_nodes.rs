//! Refuses the nodes of 0.5.0 and earlier, and finds them before a node changes its data directory.

use std::{io, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use prometheus::Registry;
use tidelog_types::{BrokerId, Uuid};
use tokio::runtime::Builder;

use crate::{
    discovery::{
        dns::CONCURRENT_LOOKUPS_MAX,
        node_info::NodeInfo,
        seed_discovery::{Greeting, greet_each_address},
    },
    metrics::PeerMetrics,
    network::security::{Authenticator, PeerSecurity},
    shared_state::{PeersInner, PeersOptions},
    wire::PROTOCOL_VERSION,
};

/// Limits the whole search. A silent node costs only the shorter timeout of one step.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// A running node whose newest protocol version is below this release's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "node.id {node_id} at {address} runs Tidelog 0.5.0 or earlier, which can't share a cluster \
     with {this}. Either roll all nodes through 0.6.0 first, or stop all nodes once and start them \
     all with {this}",
    this = env!("CARGO_PKG_VERSION")
)]
pub struct OutdatedNode {
    node_id: BrokerId,
    address: String,
    pub(crate) cluster_id: Option<Uuid>,
}

impl OutdatedNode {
    /// Judges a peer by its newest version. The version of its hello is the same in all releases.
    pub(crate) fn of(peer: &NodeInfo) -> Option<OutdatedNode> {
        (peer.version_max < PROTOCOL_VERSION).then(|| OutdatedNode {
            node_id: peer.node_id,
            address: peer.address.clone(),
            cluster_id: peer.cluster_id,
        })
    }
}

/// Greets each address once, and returns an outdated node of the cluster of `me`. Blocks, and must
/// not run on a tokio runtime.
///
/// The greetings name no cluster, so the other nodes remember nothing of this start. A node that
/// doesn't respond counts as stopped, because it may be making the same search.
///
/// # Errors
/// If the operating system can't start a thread or a runtime.
pub fn find_outdated_node(
    me: &NodeInfo,
    addresses: &[String],
    security: Option<PeerSecurity>,
) -> io::Result<Option<OutdatedNode>> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(CONCURRENT_LOOKUPS_MAX)
        .build()?;
    let metrics = PeerMetrics::register(&Registry::new()).map_err(io::Error::other)?;
    let started = security.map(|security| Authenticator::start(security, &metrics));
    let (security, _handshakes) = started.transpose()?.unzip();
    let options = PeersOptions { security, ..PeersOptions::default() };
    let without_cluster = NodeInfo { cluster_id: None, ..me.clone() };
    let shared =
        Arc::new(PeersInner::new(without_cluster, metrics, runtime.handle().clone(), options));
    let found = runtime.block_on(search(&shared, addresses, me.cluster_id));
    // A DNS lookup may still hang.
    runtime.shutdown_background();
    Ok(found)
}

async fn search(
    shared: &Arc<PeersInner>,
    addresses: &[String],
    cluster_id: Option<Uuid>,
) -> Option<OutdatedNode> {
    let mut pending: FuturesUnordered<_> = addresses
        .iter()
        .map(|address| greet_each_address(shared, address, SEARCH_TIMEOUT))
        .collect();
    while let Some(greetings) = pending.next().await {
        let mut outdated = greetings.iter().filter_map(Greeting::outdated);
        if let Some(node) = outdated.find(|node| node.cluster_id == cluster_id) {
            return Some(node.clone());
        }
    }
    None
}
