//! What a node remembers about its recent activity, for the web console and `tidelog top`.
//!
//! All of it is in memory, bounded, and lost at a restart.

pub(crate) mod client_load;
pub(crate) mod connected_clients;
pub(crate) mod event_log;
pub(crate) mod lag_history;
pub(crate) mod partition_load;
mod timeline;
pub(crate) mod traffic_history;

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the machine's time, by which the console lines up the samples of all nodes.
pub(crate) fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64
}
