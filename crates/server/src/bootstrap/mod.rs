//! How a node forms, joins or restores a cluster before its broker starts.

pub mod cluster;
pub mod restore;
pub mod sole_seed;
pub mod strangers;
