//! The metrics of logins.

use prometheus::{IntCounter, IntCounterVec};
use tidelog_base::{
    metrics::{counter, counters},
    metrics_table,
};

metrics_table! {
    /// The metrics of logins.
    pub struct LoginMetrics {
        /// Logins by result: accepted, rejected, or unavailable if the node could not decide.
        pub attempts: IntCounterVec = counters("tidelog_logins_total", &["listener", "result"]);
        /// Connections closed because their login expired or their user was deleted.
        pub sessions_ended: IntCounter = counter("tidelog_login_sessions_ended_total");
    }
}
