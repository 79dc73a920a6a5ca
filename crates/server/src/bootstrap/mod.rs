//! How a node forms, joins or restores a cluster before its broker starts.

pub mod cluster_formation;
pub mod foreign_cluster;
pub mod host_name_check;
pub mod restore_from_backup;
pub mod standalone_seed_check;
