//! The commands that need no running node: `tidelog wal`, `raft`, `cert` and `generate`.

pub mod accept_loss;
pub mod cert;
pub mod completions;
pub mod export;
pub mod force_sole_voter;
pub mod generate;
pub mod inspect;
mod inspect_json;
pub mod segment_dump;
pub mod truncated_records;
