//! The transaction coordinator's metrics.

use std::sync::Arc;

use prometheus::{Gauge, IntCounter, IntCounterVec, IntGauge, Opts, Registry};
use tidelog_base::metrics::register;

use super::coordinator::CoordinatorMetrics;

const TOPIC: &str = "__transaction_state";

/// Metrics of the transactional ids that this broker coordinates.
#[derive(Debug)]
pub struct TransactionCoordinatorMetrics {
    /// The set that the coordinator runtime updates.
    pub runtime: Arc<CoordinatorMetrics>,
    /// The estimated memory use of all transactional ids.
    pub memory_bytes: IntGauge,
    /// The number of transactional ids.
    pub ids: IntGauge,
    /// The number of unfinished transactions.
    pub open: IntGauge,
    /// The age of the oldest unfinished transaction.
    pub oldest_open_seconds: Gauge,
    /// The number of committed transactions.
    pub commits: IntCounter,
    /// The number of transactions that their producers aborted.
    pub requested_aborts: IntCounter,
    /// The number of transactions that were aborted after their timeout.
    pub timeout_aborts: IntCounter,
    /// The number of transactions that were aborted because their producers were fenced.
    pub fencing_aborts: IntCounter,
}

impl TransactionCoordinatorMetrics {
    /// Creates all metrics and registers them.
    ///
    /// # Errors
    /// Fails if a name is already registered.
    pub fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let gauge = |name, help| register(registry, IntGauge::new(name, help)?);
        let aborts = Opts::new(
            "tidelog_transaction_aborts_total",
            "Transactions aborted, by cause: requested by the producer, timeout, or fenced by a \
             newer producer.",
        );
        let aborts = register(registry, IntCounterVec::new(aborts, &["cause"])?)?;
        let oldest_open = Gauge::new(
            "tidelog_transaction_coordinator_oldest_open_seconds",
            "Age of the oldest unfinished transaction that this node coordinates, in seconds; 0 if \
             there is none.",
        )?;
        let commits =
            IntCounter::new("tidelog_transaction_commits_total", "Transactions committed.")?;
        Ok(TransactionCoordinatorMetrics {
            runtime: Arc::new(CoordinatorMetrics::register(registry, "transaction", TOPIC)?),
            memory_bytes: gauge(
                "tidelog_transaction_memory_bytes",
                "Memory for transactional ids, in bytes, estimated every few seconds. At 90 % of \
                 transaction.memory.max.bytes, new ids are refused.",
            )?,
            ids: gauge(
                "tidelog_transactional_ids",
                "Transactional ids that this node coordinates, counted every few seconds.",
            )?,
            open: gauge(
                "tidelog_transactions_open",
                "Unfinished transactions that this node coordinates, counted every few seconds.",
            )?,
            oldest_open_seconds: register(registry, oldest_open)?,
            commits: register(registry, commits)?,
            requested_aborts: aborts.with_label_values(&["requested"]),
            timeout_aborts: aborts.with_label_values(&["timeout"]),
            fencing_aborts: aborts.with_label_values(&["fenced"]),
        })
    }
}
