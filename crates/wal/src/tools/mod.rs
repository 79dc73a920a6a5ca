//! The tools for a stopped node's data directory.

pub mod data_loss_repair;
pub mod inspect;
pub(crate) mod recovered_logs;
