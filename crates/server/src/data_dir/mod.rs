//! The data directory: its identity, copy detection, disk reserve and topic names.

pub mod identity;
pub mod original;
pub mod reserve;
pub mod topic_names;
