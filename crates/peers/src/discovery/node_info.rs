//! The identity and address that a node presents to its peers.

use tidelog_types::{BrokerId, Uuid};

/// The identity that a node sends in the handshake, when it opens or accepts a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node's cluster; `None` until it has founded or joined one.
    pub cluster_id: Option<Uuid>,
    /// The `node.id` that the operator configured.
    pub node_id: BrokerId,
    /// The node's id in the metadata Raft group. A wiped disk gets a new one.
    pub raft_id: u64,
    /// The id of the node's data directory.
    pub directory_id: Uuid,
    /// The id of the node's process, which changes with every start.
    pub incarnation_id: Uuid,
    /// The advertised `host:port` of the node's controller listener.
    pub address: String,
    /// `cluster.seeds`, as configured. If a seed names several nodes, a new node appends the
    /// addresses of all nodes that it has found.
    pub seeds: Vec<String>,
    /// Whether the node's data directory has never been used.
    pub is_new: bool,
    /// The number of times that an operator has forced the cluster to continue without a majority.
    pub generation: u32,
    /// The newest version of the peer protocol that the node supports.
    pub version_max: u32,
}

/// Returns the identity of cluster member `number` at `address`, for tests.
#[cfg(test)]
pub(crate) fn member(number: u8, address: &str) -> NodeInfo {
    NodeInfo {
        cluster_id: Some(Uuid([1; 16])),
        node_id: BrokerId(i32::from(number)),
        raft_id: 100 + u64::from(number),
        directory_id: Uuid([number; 16]),
        incarnation_id: Uuid([number; 16]),
        address: address.to_owned(),
        seeds: Vec::new(),
        is_new: false,
        generation: 0,
        version_max: crate::PROTOCOL_VERSION,
    }
}

/// A peer's ids and address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownPeer {
    /// The peer's id in the metadata Raft group.
    pub raft_id: u64,
    /// The peer's `node.id`.
    pub node_id: BrokerId,
    /// The `host:port` of the peer's controller listener.
    pub address: String,
}
