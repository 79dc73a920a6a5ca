//! The table of a node's limits, which feeds `tidelog status`, the metrics and their alerts.
//!
//! A scrape reads the table, so a row takes no partition's lock and waits for no other thread.

use std::sync::atomic::Ordering::Relaxed;

use tidelog_protocol::node_report_tagged_field::{NodeProblem, NodeProblemKind as Kind};

use super::broker::Broker;
use crate::metrics::coordinator::CoordinatorMetrics;

/// One limit of a node, and how much of it is in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeLimit {
    /// The setting that raises the limit. It is also the label of the limit's metrics.
    pub setting: &'static str,
    /// What the node rejects at the limit, such as "new groups".
    pub rejects: &'static str,
    /// The current use, in the setting's unit.
    pub used: u64,
    /// The use at which rejections begin. An alert fires at 80 % of it.
    pub max: u64,
    /// Whether the limit rejects work now. See [`tidelog_base::LastRejection`].
    pub is_rejecting: bool,
}

impl Broker {
    /// Returns one row for each limit.
    pub(super) fn limits(&self) -> Vec<NodeLimit> {
        let mut limits = Vec::new();
        limits.extend(self.coordinator_limits());
        limits
    }

    fn coordinator_limits(&self) -> [NodeLimit; 2] {
        let row = |setting, rejects, limit: i64, runtime: &CoordinatorMetrics| {
            let (used, tenth) = (runtime.used_bytes.load(Relaxed), limit.unsigned_abs() / 10);
            let max = limit.unsigned_abs() - tenth;
            // A full coordinator stays below `max` by up to the size of the rejected entry. The
            // lower bound keeps members that come and go from toggling the alert.
            let margin = runtime.refused_bytes.load(Relaxed).clamp(tenth / 10, tenth);
            let is_rejecting = used + margin > max;
            NodeLimit { setting, rejects, used, max, is_rejecting }
        };
        let settings = self.effective_settings(&self.image.load());
        let (groups, settings) = (&self.metrics.coordinator, &settings.broker);
        let transactions = &self.metrics.transaction_coordinator;
        [
            row(
                "group.memory.max.bytes",
                "new groups",
                settings.group_memory_max_bytes,
                &groups.runtime,
            ),
            row(
                "transaction.memory.max.bytes",
                "new transactional ids",
                settings.transaction_memory_max_bytes,
                &transactions.runtime,
            ),
        ]
    }
}

impl NodeLimit {
    /// Returns the problem to report, if the limit rejects work.
    pub(super) fn problem(&self) -> Option<NodeProblem> {
        let NodeLimit { setting, rejects, used, max, is_rejecting } = *self;
        // These limits have remedies of their own.
        let kind = match setting {
            "group.memory.max.bytes" => Kind::GroupMemory,
            "transaction.memory.max.bytes" => Kind::TransactionMemory,
            _ => Kind::LimitReached,
        };
        let detail = || format!("it rejects {rejects}: {used} of {max} are in use ({setting})");
        is_rejecting.then(|| kind.with_detail(detail()))
    }

    pub(super) fn usage_ratio(&self) -> f64 {
        self.used as f64 / self.max.max(1) as f64
    }
}
