//! Who a node says it is, and where others reach it.

use tidelog_types::{BrokerId, Uuid};

/// What a node says of itself when it opens or accepts a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Introduction {
    /// Its cluster; `None` until it founded or joined one.
    pub cluster_id: Option<Uuid>,
    /// Its `node.id`, as the operator chose it.
    pub node_id: BrokerId,
    /// Its id in the metadata group, which a wiped disk does not keep.
    pub raft_id: u64,
    /// Its data directory.
    pub directory_id: Uuid,
    /// Its process: every start has another one.
    pub incarnation_id: Uuid,
    /// `host:port` where others reach its controller listener.
    pub address: String,
    /// `cluster.seeds`, as configured.
    pub seeds: Vec<String>,
    /// Whether its directory has never been in use.
    pub is_new: bool,
    /// How often an operator has let its cluster go on without a majority.
    pub generation: u32,
    /// The newest version of the peer protocol that it speaks.
    pub version_max: u32,
}

impl Introduction {
    /// The protocol version of a connection between this node and `peer`.
    pub(crate) fn version_with(&self, peer: &Introduction) -> u32 {
        self.version_max.min(peer.version_max)
    }
}

/// The member `number` of a cluster, at an address.
#[cfg(test)]
pub(crate) fn member(number: u8, address: &str) -> Introduction {
    Introduction {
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

/// Where another node is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownPeer {
    /// Its id in the metadata group.
    pub raft_id: u64,
    /// Its `node.id`.
    pub node_id: BrokerId,
    /// `host:port` of its controller listener.
    pub address: String,
}
