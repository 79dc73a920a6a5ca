//! The `tidelog wal` and `tidelog raft` commands, which inspect and repair a data directory.

pub mod accept_loss;
pub mod inspect;
pub mod lead_alone;
pub mod truncated_records;
