//! Finding other nodes: their identities and addresses, seeds, and forming or joining a cluster.

pub(crate) mod address_book;
pub(crate) mod backup_restore_detection;
pub(crate) mod cluster_formation;
pub(crate) mod dns;
pub(crate) mod node_info;
pub(crate) mod outdated_nodes;
pub(crate) mod seed_discovery;
pub(crate) mod stale_directory;
