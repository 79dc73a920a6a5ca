//! The transaction coordinator: the transactional ids of one partition of `__transaction_state`.
//!
//! Start at [`TransactionShard::plan`]. The rules for one id are in `planner`.
//! - Every record holds the id's whole state, so a compacted log loads like the full one.
//! - Only a Prepare record decides a transaction that has partitions, and only
//!   [`TransactionRequest::MarkersWritten`] completes it. In between, the id's record doesn't
//!   change.
//! - No producer gets the epoch 32767. It is reserved for the marker that fences epoch 32766.
//! - No timeout depends on the wall clock.

pub mod request;
pub mod settings;

mod metadata;
mod plan;
mod planner;
mod record;
mod shard;
#[cfg(test)]
mod tests;

pub use metadata::TransactionMetadata;
pub use plan::{TransactionEvent, TransactionNotice, TransactionPlan};
pub use record::TransactionRecord;
pub use request::{TransactionRequest, TransactionResponse, WriteMarkers};
pub use settings::TransactionSettings;
pub use shard::{TransactionShard, TransactionSummary};
