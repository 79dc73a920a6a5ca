//! The transport for Raft messages and metadata snapshots.

pub(crate) mod raft_outbox;
pub(crate) mod raft_transport;
pub(crate) mod snapshot_receiver;
pub(crate) mod snapshot_sender;
