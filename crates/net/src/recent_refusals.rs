//! Remembers which limits have refused connections recently, for the node's health checks.

use std::sync::Arc;

use tidelog_base::LastRejection;

use crate::{connection_registry::Refusal, limits::Limits};

/// The latest refusal of each limit on connections, over all listeners.
#[derive(Debug, Default)]
pub struct RecentRefusals {
    open_files: LastRejection,
    total: LastRejection,
    listener: LastRejection,
    per_ip: LastRejection,
    pub(crate) before_login: LastRejection,
    pub(crate) too_large_for_api: LastRejection,
}

impl Limits {
    /// Returns the record of refused connections.
    #[must_use]
    pub fn recent_refusals(&self) -> Arc<RecentRefusals> {
        Arc::clone(&self.metrics.recent_refusals)
    }
}

impl RecentRefusals {
    /// Returns the name of each limit, and whether it has refused a connection recently.
    #[must_use]
    pub fn by_limit(&self) -> [(&'static str, bool); 5] {
        [
            ("open files", self.open_files.is_recent()),
            ("max.connections", self.total.is_recent()),
            ("listener.name.NAME.max.connections", self.listener.is_recent()),
            ("max.connections.per.ip", self.per_ip.is_recent()),
            ("max.connections.before.login", self.before_login.is_recent()),
        ]
    }

    /// Returns whether a request has recently exceeded the limit of its API, which Kafka lacks.
    #[must_use]
    pub fn has_refused_large_request(&self) -> bool {
        self.too_large_for_api.is_recent()
    }

    pub(crate) fn record(&self, refusal: Refusal) {
        match refusal {
            Refusal::OpenFiles => self.open_files.record(),
            Refusal::Total => self.total.record(),
            Refusal::Listener => self.listener.record(),
            Refusal::PerIp => self.per_ip.record(),
            // A quota only slows a client down, and an operator's command reports its own failure.
            Refusal::IpCreationRate | Refusal::Operators => {}
        }
    }
}
