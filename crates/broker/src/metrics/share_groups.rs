//! The metrics of the share groups that read this broker's partitions.

use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts, Registry};
use tidelog_base::metrics::register;

/// What share consumers do with records, and the memory that takes.
#[derive(Debug)]
pub struct ShareMetrics {
    /// Records that were locked for a consumer.
    pub delivered: IntCounter,
    /// Acknowledged records, indexed by Kafka's number for the type.
    pub acknowledged: [IntCounter; 5],
    /// Records whose lock expired or whose session ended.
    pub abandoned: IntCounter,
    /// Records that reached their delivery limit.
    pub exhausted: IntCounter,
    /// Records that were written to a dead-letter topic.
    pub dead_letters: IntCounter,
    /// The estimated memory of sessions and locks, which `share.memory.max.bytes` limits.
    pub memory_bytes: IntGauge,
}

impl ShareMetrics {
    pub(super) fn register(registry: &Registry) -> Result<ShareMetrics, prometheus::Error> {
        let help = "Records of share groups in the partitions that this node leads, by event. \
                    Records are abandoned when their lock expires or their session ends, and \
                    exhausted at their delivery limit.";
        let records =
            IntCounterVec::new(Opts::new("tidelog_share_records_total", help), &["event"]);
        let records = register(registry, records?)?;
        let event = |name: &str| records.with_label_values(&[name]);
        let help = "Estimated memory for share sessions and record locks, in bytes. Its limit is \
                    share.memory.max.bytes.";
        Ok(ShareMetrics {
            delivered: event("delivered"),
            acknowledged: ["skipped", "accepted", "released", "rejected", "renewed"].map(event),
            abandoned: event("abandoned"),
            exhausted: event("exhausted"),
            dead_letters: event("dead_letter"),
            memory_bytes: register(registry, IntGauge::new("tidelog_share_memory_bytes", help)?)?,
        })
    }
}
