//! Transactions: their clients, and the model that checks them.
//!
//! Only some scenarios have transactions. Their clients draw from a random stream of their own.

pub mod clients;
pub mod exhausted_epochs;
pub mod model;

use tidelog_types::ProducerId;

/// The internal topic that stores the state of transactional ids.
pub const STATE_TOPIC: &str = "__transaction_state";
/// The group that stores how far the copiers have read. It has no members.
pub const GROUP: &str = "copiers";
/// The number of transactional ids.
pub const COPIERS: usize = 3;

/// Identifies a copier: a transactional id, and the processes that use it one after the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CopierId(usize);

/// Identifies a transaction as its client sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionNumber(usize);

impl CopierId {
    fn all() -> impl Iterator<Item = CopierId> {
        (0..COPIERS).map(CopierId)
    }

    fn transactional_id(self) -> String {
        format!("copier-{}", self.0)
    }

    /// The id that decides the keys and values of this copier's records. Unlike the id in its
    /// batches, it never changes. No other producer has it.
    pub fn author(self) -> ProducerId {
        ProducerId(900 + self.0 as i64)
    }

    /// The producer id of a copier that starts with nearly exhausted epochs.
    fn first_producer_id(self) -> ProducerId {
        ProducerId(950 + self.0 as i64)
    }
}
