//! The transaction coordinator: the transactional ids of one partition of `__transaction_state`.

pub mod request;
pub mod settings;

pub use request::{TransactionRequest, TransactionResponse};
pub use settings::TransactionSettings;
