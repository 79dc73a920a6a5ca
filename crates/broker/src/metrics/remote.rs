//! The metrics of tiered storage.

use prometheus::{IntCounter, IntCounterVec, IntGauge};
use tidelog_base::{
    metrics::{counter, counters, gauge},
    metrics_table,
};

metrics_table! {
    /// The metrics of tiered storage.
    pub struct RemoteMetrics {
        /// Requests to the remote store, by action and outcome. Retries within one don't count.
        pub requests: IntCounterVec =
            counters("tidelog_remote_requests_total", &["action", "outcome"]);
        /// Failed work with the remote store, by activity and cause: unavailable, or damage.
        pub failures: IntCounterVec =
            counters("tidelog_remote_failures_total", &["activity", "cause"]);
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
    }
}
