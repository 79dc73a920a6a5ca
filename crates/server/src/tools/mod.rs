//! The `tidelog wal` and `tidelog raft` commands, which inspect and repair a data directory.

pub mod accept_loss;
pub mod cert;
pub mod force_sole_voter;
pub mod inspect;
pub mod truncated_records;
