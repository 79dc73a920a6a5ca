//! Faults that several scenarios inject, and what nodes log about them.

use tidelog_tests::{cluster::Cluster, network_faults::LinkState};

/// Log lines expected while an empty directory claims a `node.id` whose previous owner may be
/// alive.
pub const WIPED_NODE_LOGS: [&str; 3] =
    ["rejected a broker", "has no cluster yet", "with different data directories"];

/// A way to isolate a node from its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// The node's process is paused.
    Paused,
    /// The node's outgoing traffic is dropped.
    OutboundDropped,
    /// The node's incoming traffic is dropped.
    InboundDropped,
    /// Traffic is dropped in both directions.
    Partitioned,
}

pub fn isolate(cluster: &mut Cluster, node: usize, isolation: Isolation) {
    match isolation {
        Isolation::Paused => cluster[node].pause(),
        Isolation::OutboundDropped => {
            set_one_way(cluster, node, LinkState::Silent, LinkState::Open)
        }
        Isolation::InboundDropped => set_one_way(cluster, node, LinkState::Open, LinkState::Silent),
        Isolation::Partitioned => cluster.links().set_links_of(node, LinkState::Silent),
    }
}

pub fn heal(cluster: &mut Cluster, node: usize, isolation: Isolation) {
    match isolation {
        Isolation::Paused => cluster[node].resume(),
        _ => cluster.links().set_links_of(node, LinkState::Open),
    }
}

/// Sets the link behaviour for a node's outgoing and incoming traffic.
fn set_one_way(cluster: &Cluster, node: usize, sent: LinkState, received: LinkState) {
    for other in cluster.numbers().filter(|other| *other != node) {
        cluster.links().set_one_way(node, other, sent);
        cluster.links().set_one_way(other, node, received);
    }
}
