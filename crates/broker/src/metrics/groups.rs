//! The group coordinator's metrics. Every child is resolved once, never per request.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry};
use tidelog_base::{lock, metrics::register};
use tidelog_coordinator::{GroupSummary, RebalanceCause, request::ResetPartition};
use tidelog_protocol::extensions::node_report::StalledGroup;

use super::{
    activity::lag_history::LagHistory,
    coordinator::CoordinatorMetrics,
    rebalance_history::RebalanceHistory,
    series_table::{SeriesTable, gauge_table},
    share_groups::ShareMetrics,
};

const TOPIC: &str = "__consumer_offsets";
/// The most pairs of group and topic that have a series.
const AT_RISK_MAX: usize = 100;
/// The most groups whose overwritten resets a node warns of.
const OVERWRITTEN_MAX: usize = 20;

/// By group, the topics and partitions without a commit, and where it began there at the latest.
pub(crate) type LatestStarts = BTreeMap<Arc<str>, Vec<(String, i32, i64)>>;

/// A reset of a running group that didn't hold.
#[derive(Debug, Clone)]
pub(crate) struct OverwrittenReset {
    pub group_id: String,
    /// The first of the affected partitions.
    pub first: ResetPartition,
}

/// A partition in which retention will soon delete records that a group has not read.
#[derive(Debug, Clone)]
pub(crate) struct UnreadRisk {
    pub rank: RiskRank,
    pub group_id: Arc<str>,
    pub topic: Arc<str>,
    pub partition: i32,
    /// Infinite if only further writes would delete the records.
    pub seconds_left: f64,
    /// Whether their size alone justifies the warning.
    pub is_near_size_limit: bool,
}

/// The kinds of groups at risk, the most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RiskRank {
    Named,
    WithMembers,
    /// These get no series, and so no alert.
    WithoutMembers,
}

/// Metrics of groups, their members and their offsets.
#[derive(Debug)]
pub struct GroupMetrics {
    /// The set that the coordinator runtime updates.
    pub runtime: Arc<CoordinatorMetrics>,
    /// The set that the leaders of share groups' partitions update.
    pub share: ShareMetrics,
    /// The estimated memory use of all groups.
    pub memory_bytes: IntGauge,
    /// The number of committed offsets.
    pub offset_commits: IntCounter,
    /// The number of members in all groups.
    pub members: IntGauge,
    /// The number of unread records, by group, topic and partition.
    pub lag_records: SeriesTable<3>,
    /// The age of the first unread record, by group, topic and partition.
    pub lag_seconds: SeriesTable<3>,
    /// The number of lags without series.
    pub lags_omitted: IntGauge,
    /// The groups that made no progress up to the latest lag measurement, for `tidelog status`.
    pub stalled: Mutex<Vec<StalledGroup>>,
    pub(crate) lag_history: Mutex<LagHistory>,
    pub(crate) latest_starts: Mutex<Arc<LatestStarts>>,
    /// The most urgent partition of each group in each topic, the most urgent first.
    pub(crate) at_risk: Mutex<Vec<UnreadRisk>>,
    pub(crate) overwritten_resets: Mutex<Vec<OverwrittenReset>>,
    pub(crate) rebalance_history: Mutex<RebalanceHistory>,
    retention_left: SeriesTable<2>,
    pub(crate) unread_checks: IntCounter,
    pub(crate) deleted_unread: IntGauge,
    /// The number of groups in each state, in the order of [`STATES`].
    groups: Vec<IntGauge>,
    /// The number of rebalances by cause, in the order of [`RebalanceCause::ALL`].
    rebalances: Vec<IntCounter>,
}

/// The states of a group.
pub const STATES: [&str; 8] = [
    "Empty",
    "PreparingRebalance",
    "CompletingRebalance",
    "Stable",
    "Dead",
    "Assigning",
    "Reconciling",
    "NotReady",
];

impl GroupMetrics {
    /// Creates all metrics and registers them.
    ///
    /// # Errors
    /// When a name is registered already.
    pub fn register(
        registry: &Registry,
        lags_omitted: IntGauge,
    ) -> Result<GroupMetrics, prometheus::Error> {
        let counter = |name, help| register(registry, IntCounter::new(name, help)?);
        let gauge = |name, help| register(registry, IntGauge::new(name, help)?);
        let (lag_records, lag_seconds) = register_lag(registry)?;
        Ok(GroupMetrics {
            runtime: Arc::new(CoordinatorMetrics::register(registry, "group", TOPIC)?),
            share: ShareMetrics::register(registry)?,
            stalled: Mutex::default(),
            lag_history: Mutex::default(),
            latest_starts: Mutex::default(),
            at_risk: Mutex::default(),
            overwritten_resets: Mutex::default(),
            rebalance_history: Mutex::default(),
            retention_left: gauge_table(
                registry,
                "tidelog_group_retention_left_seconds",
                "Time until retention may delete records that a group has not read, only for the \
                 groups at risk that have members or are in retention.groups; infinite if that \
                 needs further writes. At most 100 series.",
                ["group", "topic"],
            )?,
            unread_checks: counter(
                "tidelog_group_unread_checks_total",
                "Completed checks of all groups on this node for records that they miss.",
            )?,
            deleted_unread: gauge(
                "tidelog_group_deleted_unread_offsets",
                "Offsets that were deleted unread, summed over the cluster's recorded losses.",
            )?,
            memory_bytes: gauge(
                "tidelog_group_memory_bytes",
                "Memory for groups, members and offsets, in bytes, estimated every few seconds. At \
                 90 % of group.memory.max.bytes, new groups are refused.",
            )?,
            offset_commits: counter(
                "tidelog_group_offset_commits_total",
                "Offsets committed, each for one partition.",
            )?,
            members: gauge(
                "tidelog_group_members",
                "Members of all groups that this node coordinates, counted every few seconds.",
            )?,
            lag_records,
            lag_seconds,
            lags_omitted,
            groups: register_groups(registry)?,
            rebalances: register_rebalances(registry)?,
        })
    }

    /// Sets the number of groups in each state, in the order of [`STATES`].
    pub fn set_groups(&self, counts: &[i64; STATES.len()]) {
        self.groups.iter().zip(counts).for_each(|(gauge, count)| gauge.set(*count));
    }

    /// Replaces the warnings of unread records.
    pub(crate) fn set_at_risk(&self, mut risks: Vec<&UnreadRisk>) {
        risks.sort_by_key(|it| (it.rank, it.seconds_left as u64, &it.group_id, it.partition));
        let mut seen = BTreeSet::new();
        let first = risks.into_iter().filter(|it| seen.insert((&it.group_id, &it.topic)));
        let risks = Vec::from_iter(first.cloned());
        let alerting =
            risks.iter().take(AT_RISK_MAX).filter(|it| it.rank < RiskRank::WithoutMembers);
        let labels = |it: &UnreadRisk| [it.group_id.to_string(), it.topic.to_string()];
        self.retention_left.replace(alerting.map(|it| (labels(it), it.seconds_left)));
        *lock(&self.at_risk) = risks;
    }

    /// Replaces the warnings of resets that didn't hold.
    pub(crate) fn set_overwritten_resets(&self, groups: &[GroupSummary<'_>], now_ms: i64) {
        let resets = groups.iter().filter_map(|group| {
            let first = group.overwritten_reset(now_ms)?;
            Some(OverwrittenReset { group_id: group.group_id.to_owned(), first })
        });
        *lock(&self.overwritten_resets) = resets.take(OVERWRITTEN_MAX).collect();
    }

    /// Counts the start of a rebalance.
    pub fn count_rebalance(&self, cause: RebalanceCause) {
        let index = RebalanceCause::ALL.iter().position(|known| *known == cause);
        self.rebalances[index.expect("the rebalance cause must have a metric")].inc();
    }
}

fn register_lag(
    registry: &Registry,
) -> Result<(SeriesTable<3>, SeriesTable<3>), prometheus::Error> {
    let table = |name, help| {
        let help = format!("{help} At most group.lag.metrics.max series.");
        gauge_table(registry, name, &help, ["group", "topic", "partition"])
    };
    let records = table(
        "tidelog_group_lag_records",
        "Records that a group has not read yet in a partition; 0 if only transaction markers and \
         aborted records are left. If it keeps rising, the group is too slow.",
    );
    let seconds = table(
        "tidelog_group_lag_seconds",
        "Age of the first record that a group has not read yet in a partition, in seconds; 0 if \
         there is none.",
    );
    Ok((records?, seconds?))
}

fn register_groups(registry: &Registry) -> Result<Vec<IntGauge>, prometheus::Error> {
    let help = "Groups that this node coordinates, by state, counted every few seconds.";
    let groups = IntGaugeVec::new(Opts::new("tidelog_groups", help), &["state"])?;
    let groups = register(registry, groups)?;
    Ok(STATES.iter().map(|state| groups.with_label_values(&[state])).collect())
}

fn register_rebalances(registry: &Registry) -> Result<Vec<IntCounter>, prometheus::Error> {
    let opts = Opts::new(
        "tidelog_group_rebalances_total",
        "Rebalances of groups, by cause. The log names the groups.",
    );
    let rebalances = register(registry, IntCounterVec::new(opts, &["cause"])?)?;
    let causes = RebalanceCause::ALL.iter();
    Ok(causes.map(|cause| rebalances.with_label_values(&[cause.name()])).collect())
}
