//! The group coordinator's metrics. Every child is resolved once, never per request.

use std::sync::{Arc, Mutex};

use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry};
use tidelog_base::metrics::register;
use tidelog_coordinator::RebalanceCause;
use tidelog_protocol::node_report_tagged_field::StalledGroup;

use super::{
    activity::lag_history::LagHistory,
    coordinator::CoordinatorMetrics,
    series_table::{SeriesTable, gauge_table},
    share_groups::ShareMetrics,
};

const TOPIC: &str = "__consumer_offsets";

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
    /// The number of groups in each state, in the order of [`STATES`].
    groups: Vec<IntGauge>,
    /// The number of rebalances by cause, in the order of [`RebalanceCause::ALL`].
    rebalances: Vec<IntCounter>,
}

/// The states of a group.
pub const STATES: [&str; 7] = [
    "Empty",
    "PreparingRebalance",
    "CompletingRebalance",
    "Stable",
    "Dead",
    "Assigning",
    "Reconciling",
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
