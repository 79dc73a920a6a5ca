//! The metrics that the coordinator runtime updates. Each coordinator registers its own set.

use prometheus::{Histogram, IntCounter, IntGauge};

/// Metrics of one coordinator's shards and their logs.
#[derive(Debug)]
pub struct CoordinatorMetrics {
    /// Shards that this broker looks after.
    pub shards: IntGauge,
    /// Those of them that cannot answer yet.
    pub shards_loading: IntGauge,
    /// Shards that were loaded.
    pub loads: IntCounter,
    /// How long that took.
    pub load_seconds: Histogram,
    /// Records that were passed over.
    pub unreadable_records: IntCounter,
    /// Records appended.
    pub records: IntCounter,
    /// Batches they were appended in.
    pub batches: IntCounter,
    /// Shards that were loaded again, because their log did not take what they planned.
    pub lost: IntCounter,
    /// Requests that there was no room in memory for.
    pub memory_refusals: IntCounter,
}
