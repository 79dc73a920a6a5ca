//! The metrics that the coordinator runtime updates. Each coordinator registers its own set.

use prometheus::{Histogram, IntCounter, IntGauge};

/// Metrics of one coordinator's shards and their logs.
#[derive(Debug)]
pub struct CoordinatorMetrics {
    /// The number of shards that this broker owns.
    pub shards: IntGauge,
    /// The number of owned shards that can't serve requests yet.
    pub shards_loading: IntGauge,
    /// The number of completed shard loads.
    pub loads: IntCounter,
    /// The duration of shard loads.
    pub load_seconds: Histogram,
    /// The number of unreadable records that loads skipped.
    pub unreadable_records: IntCounter,
    /// The number of records appended.
    pub records: IntCounter,
    /// The number of batches appended.
    pub batches: IntCounter,
    /// The number of shard reloads after a failed append.
    pub lost: IntCounter,
    /// The number of requests rejected for lack of memory.
    pub memory_refusals: IntCounter,
}
