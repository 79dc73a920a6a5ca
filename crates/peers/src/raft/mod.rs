//! The transport for Raft messages and metadata snapshots.

pub(crate) mod arriving;
pub(crate) mod letters;
pub(crate) mod snapshots;
pub(crate) mod transport;
