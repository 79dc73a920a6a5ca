//! The table of a node's limits, which feeds `tidelog status`, the metrics and their alerts.
//!
//! A scrape reads the table, so a row takes no partition's lock and waits for no other thread.

use std::sync::atomic::Ordering::Relaxed;

use tidelog_protocol::{
    ApiKey,
    extensions::{node_report::NodeProblem, problem_kinds::ProblemKind as Kind},
};

use crate::{api::broker::Broker, metrics::coordinator::CoordinatorMetrics};

/// One limit of a node, and how much of it is in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeLimit {
    /// The setting that raises the limit, or the name of a fixed one. It labels the metrics.
    pub setting: &'static str,
    /// What the node rejects at the limit, such as "new groups".
    pub rejects: &'static str,
    /// The current use, in the setting's unit.
    pub used: u64,
    /// The use at which rejections begin. An alert fires at 80 % of it. 0 if no use is measured.
    pub max: u64,
    /// Whether the limit rejects work now. See [`tidelog_base::LastRejection`].
    pub is_rejecting: bool,
}

impl Broker {
    /// Returns one row for each limit.
    pub(crate) fn limits(&self) -> Vec<NodeLimit> {
        let mut limits = self.process.get().map_or_else(Vec::new, |process| (process.limits)());
        limits.extend(self.metadata_limits());
        limits.extend(self.group_size_limits());
        limits.push(self.open_transactions_limit());
        limits.extend(self.coordinator_limits());
        limits.extend(self.shares.budgets().map(|(budget, rejects, (used, max))| {
            let is_rejecting = budget.last_rejection.is_recent();
            NodeLimit { setting: budget.setting, rejects, used, max, is_rejecting }
        }));
        limits.push(self.producer_limit());
        limits.push(NodeLimit::unmeasured(
            "queued.max.response.bytes",
            "fetches, which get no records",
            self.metrics.no_response_memory.is_recent(),
        ));
        limits.push(NodeLimit::unmeasured(
            "size of a pattern",
            "new topics for a group's pattern; its log names the group",
            self.metrics.oversized_pattern.is_recent(),
        ));
        limits
    }

    fn producer_limit(&self) -> NodeLimit {
        let budget = self.replicas.producer_budget();
        NodeLimit {
            setting: "producer.memory.max.bytes",
            rejects: "new producers",
            used: budget.used_bytes() as u64,
            max: budget.full_bytes() as u64,
            is_rejecting: budget.is_full(),
        }
    }

    fn coordinator_limits(&self) -> [NodeLimit; 2] {
        let row = |setting, rejects, limit: i64, runtime: &CoordinatorMetrics| {
            let (used, tenth) = (runtime.used_bytes.load(Relaxed), limit.unsigned_abs() / 10);
            let max = limit.unsigned_abs() - tenth;
            // A full coordinator stays below `max` by up to the size of the rejected entry. The
            // lower bound keeps members that come and go from toggling the alert.
            let refused_bytes = runtime.refused_bytes.load(Relaxed);
            let mut margin = refused_bytes.clamp(tenth / 10, tenth);
            // A larger entry counts only while its client retries.
            if runtime.last_refusal.is_recent() {
                margin = margin.max(refused_bytes);
            }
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

    /// Only the active controller reports these limits, because its settings apply.
    fn metadata_limits(&self) -> Vec<NodeLimit> {
        if self.metrics.is_controller.get() == 0 {
            return Vec::new();
        }
        let image = self.image.load();
        let limits = self.effective_settings(&image).cluster_limits();
        let usage = limits
            .usage_in(&image)
            .map(|(setting, rejects, used, max)| NodeLimit::counted(setting, rejects, used, max));
        let nodes = image.cluster().brokers().count() as u64;
        let mut nodes =
            NodeLimit::counted("cluster.nodes.max", "new nodes", nodes, limits.nodes_max);
        // A cluster may run at its largest size for good, and must then still count as healthy.
        nodes.is_rejecting &= self.metrics.too_many_nodes.is_recent();
        usage.into_iter().chain([nodes]).collect()
    }

    fn group_size_limits(&self) -> [NodeLimit; 4] {
        let row = |setting, api| {
            let is_rejecting = self.metrics.api(api).full_group.is_recent();
            NodeLimit::unmeasured(setting, "new members of a full group", is_rejecting)
        };
        [
            row("group.max.size", ApiKey::JoinGroup),
            row("group.consumer.max.size", ApiKey::ConsumerGroupHeartbeat),
            row("group.share.max.size", ApiKey::ShareGroupHeartbeat),
            row("group.streams.max.size", ApiKey::StreamsGroupHeartbeat),
        ]
    }

    fn open_transactions_limit(&self) -> NodeLimit {
        NodeLimit::counted(
            "transaction.partition.max.open",
            "new transactions in a partition",
            self.metrics.most_open_transactions.load(Relaxed),
            self.settings.broker.transaction_partition_max_open as u64,
        )
    }
}

impl NodeLimit {
    /// Creates the row of a limit of which only the rejections are known.
    #[must_use]
    pub fn unmeasured(setting: &'static str, rejects: &'static str, is_rejecting: bool) -> Self {
        NodeLimit { setting, rejects, used: 0, max: 0, is_rejecting }
    }

    /// Creates the row of a limit that rejects work exactly while it is full.
    fn counted(setting: &'static str, rejects: &'static str, used: u64, max: u64) -> Self {
        NodeLimit { setting, rejects, used, max, is_rejecting: used >= max }
    }

    /// Returns the problem to report, if the limit rejects work.
    pub(crate) fn problem(&self) -> Option<NodeProblem> {
        let NodeLimit { setting, rejects, used, max, is_rejecting } = *self;
        // These limits have remedies of their own.
        let kind = match setting {
            "group.memory.max.bytes" => Kind::GroupMemory,
            "transaction.memory.max.bytes" => Kind::TransactionMemory,
            _ => Kind::LimitReached,
        };
        let detail = || match max {
            0 => format!("the node rejects {rejects} ({setting})"),
            _ if setting.ends_with(".bytes") => format!(
                "the node rejects {rejects}: {used} bytes are in use, and {setting} allows them \
                 only up to {max} bytes"
            ),
            _ => format!("the node rejects {rejects}: {used} of {max} are in use ({setting})"),
        };
        is_rejecting.then(|| kind.with_detail(detail()))
    }

    pub(crate) fn usage_ratio(&self) -> Option<f64> {
        (self.max > 0).then(|| self.used as f64 / self.max as f64)
    }
}
