//! The transaction coordinator's settings.

use std::time::Duration;

/// The limits and periods of a transaction shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionSettings {
    /// The longest transaction timeout that a producer may request. `transaction.max.timeout.ms`
    pub timeout_max: Duration,
    /// How long an idle transactional id is kept. `transactional.id.expiration.ms`
    pub id_expiration: Duration,
    /// The interval between scans for expired ids.
    /// `transaction.remove.expired.transaction.cleanup.interval.ms`
    pub id_expiration_check_interval: Duration,
}

impl Default for TransactionSettings {
    /// Returns Kafka's defaults.
    fn default() -> TransactionSettings {
        TransactionSettings {
            timeout_max: Duration::from_mins(15),
            id_expiration: Duration::from_hours(7 * 24),
            id_expiration_check_interval: Duration::from_hours(1),
        }
    }
}
