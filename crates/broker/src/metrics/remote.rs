//! The metrics of tiered storage and backups.

use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge, Registry};
use tidelog_base::{
    metrics::{counter, counters, gauge, histogram},
    metrics_table,
};

/// The name and the values of two labels.
type Labels = [(&'static str, &'static [&'static str]); 2];

const REQUEST_LABELS: Labels =
    [("action", &["copy", "delete", "list", "read", "write"]), ("outcome", &["failed", "ok"])];
const FAILURE_LABELS: Labels = [
    ("activity", &["backup", "maintain", "read", "repair", "replicate", "restore", "upload"]),
    ("cause", &["damage", "unavailable"]),
];
const PAUSE_SECONDS: &[f64] = &[0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.4];

metrics_table! {
    /// The metrics of tiered storage and backups.
    pub struct RemoteMetrics {
        /// Requests to the remote store, by action and outcome. Retries within one don't count.
        pub requests: IntCounterVec =
            zeroed_counters("tidelog_remote_requests_total", REQUEST_LABELS);
        /// Failed work with the remote store, by activity and cause: unavailable, or damage.
        pub failures: IntCounterVec =
            zeroed_counters("tidelog_remote_failures_total", FAILURE_LABELS);
        /// Bytes written to the remote store.
        pub written_bytes: IntCounter = counter("tidelog_remote_written_bytes_total");
        /// Bytes read from the remote store.
        pub read_bytes: IntCounter = counter("tidelog_remote_read_bytes_total");
        /// Bytes of records in the remote store, for the partitions led here.
        pub log_bytes: IntGauge = gauge("tidelog_remote_log_size_bytes");
        /// Estimated bytes of the tiered partitions led here that are not uploaded yet.
        pub lag_bytes: IntGauge = gauge("tidelog_remote_upload_lag_bytes");
        /// How long the oldest due upload has been waiting, in seconds.
        pub lag_seconds: IntGauge = gauge("tidelog_remote_upload_lag_seconds");
        /// Memory for uploads and cached remote reads. Its limit is remote.memory.max.bytes.
        pub memory_bytes: IntGauge = gauge("tidelog_remote_memory_bytes");
        /// Seconds since the last complete restore point, or since backups began; 0 if off.
        pub backup_age_seconds: IntGauge = gauge("tidelog_backup_age_seconds");
        /// backup.interval.ms in seconds, or 0 while backups are off.
        pub backup_interval_seconds: IntGauge = gauge("tidelog_backup_interval_seconds");
        /// How long this node's leaders have delayed acknowledgements for a restore point.
        pub backup_pause_seconds: Histogram =
            histogram("tidelog_backup_pause_seconds", PAUSE_SECONDS);
    }
}

/// Registers counters whose series all exist from the start. Prometheus' `increase` misses the
/// first increment of a series that appears with it.
fn zeroed_counters(
    registry: &Registry,
    name: &str,
    help: &str,
    [(first, first_values), (second, second_values)]: Labels,
) -> prometheus::Result<IntCounterVec> {
    let counters = counters(registry, name, help, &[first, second])?;
    for a in first_values {
        for b in second_values {
            counters.get_metric_with_label_values(&[a, b])?;
        }
    }
    Ok(counters)
}
