//! The group coordinator's metrics. Every child is resolved once, never per request.

use std::sync::Arc;

use prometheus::{
    GaugeVec, Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts,
    Registry,
};
use tidelog_coordinator::RebalanceCause;

use super::coordinator::CoordinatorMetrics;

/// Histogram buckets for the time to load a shard, in seconds.
const LOAD_SECONDS: &[f64] = &[0.001, 0.01, 0.1, 0.5, 1.0, 5.0, 30.0, 120.0];

/// Metrics of groups, their members and their offsets.
#[derive(Debug)]
pub struct GroupMetrics {
    /// The set that the coordinator runtime updates.
    pub runtime: Arc<CoordinatorMetrics>,
    /// The estimated memory use of all groups.
    pub memory_bytes: IntGauge,
    /// The number of committed offsets.
    pub offset_commits: IntCounter,
    /// The number of members in all groups.
    pub members: IntGauge,
    /// The number of unread records, by group, topic and partition.
    pub lag_records: IntGaugeVec,
    /// The age of the first unread record, by group, topic and partition.
    pub lag_seconds: GaugeVec,
    /// The number of groups in each state, in the order of [`STATES`].
    groups: Vec<IntGauge>,
    /// The number of rebalances by cause, in the order of [`RebalanceCause::ALL`].
    rebalances: Vec<IntCounter>,
}

/// The states of a group.
pub const STATES: [&str; 5] =
    ["Empty", "PreparingRebalance", "CompletingRebalance", "Stable", "Dead"];

impl GroupMetrics {
    /// Creates all metrics and registers them.
    ///
    /// # Errors
    /// When a name is registered already.
    pub fn register(registry: &Registry) -> Result<GroupMetrics, prometheus::Error> {
        let counter = |name, help| register(registry, IntCounter::new(name, help)?);
        let gauge = |name, help| register(registry, IntGauge::new(name, help)?);
        let (lag_records, lag_seconds) = register_lag(registry)?;
        Ok(GroupMetrics {
            runtime: Arc::new(register_runtime(registry)?),
            memory_bytes: gauge(
                "tidelog_group_memory_bytes",
                "Memory for groups, members and offsets, in bytes, estimated every few seconds. At \
                 90 % of group.memory.max.bytes, new groups and members are refused.",
            )?,
            offset_commits: counter(
                "tidelog_group_offset_commits_total",
                "Offsets committed, each for one partition.",
            )?,
            members: gauge(
                "tidelog_group_members",
                "Members of all groups that this node manages, counted every few seconds.",
            )?,
            lag_records,
            lag_seconds,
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
        self.rebalances[index.expect("all causes are in the list")].inc();
    }
}

fn register_runtime(registry: &Registry) -> Result<CoordinatorMetrics, prometheus::Error> {
    let counter = |name, help| register(registry, IntCounter::new(name, help)?);
    let gauge = |name, help| register(registry, IntGauge::new(name, help)?);
    Ok(CoordinatorMetrics {
        shards: gauge(
            "tidelog_group_coordinator_partitions",
            "Partitions of __consumer_offsets whose groups this node manages.",
        )?,
        shards_loading: gauge(
            "tidelog_group_coordinator_partitions_loading",
            "Partitions of __consumer_offsets that are loading or failed to. Their groups get \
             no answer, so this should soon be 0.",
        )?,
        loads: counter(
            "tidelog_group_coordinator_loads_total",
            "Partitions of __consumer_offsets that were loaded.",
        )?,
        load_seconds: register_load_seconds(registry)?,
        unreadable_records: counter(
            "tidelog_group_coordinator_unreadable_records_total",
            "Records of __consumer_offsets that were skipped because they can't be read. \
             Should be 0.",
        )?,
        records: counter(
            "tidelog_group_coordinator_records_total",
            "Records written to __consumer_offsets.",
        )?,
        batches: counter(
            "tidelog_group_coordinator_batches_total",
            "Batches written to __consumer_offsets. Each can hold records of many requests.",
        )?,
        lost: counter(
            "tidelog_group_coordinator_lost_total",
            "Times that a partition of __consumer_offsets was loaded again because it refused \
             a write.",
        )?,
        memory_refusals: counter(
            "tidelog_group_memory_refusals_total",
            "Requests refused because groups use up their memory. If it rises, raise \
             group.memory.max.bytes.",
        )?,
    })
}

fn register_load_seconds(registry: &Registry) -> Result<Histogram, prometheus::Error> {
    let help = "Time to load a partition of __consumer_offsets, in seconds.";
    let opts = HistogramOpts::new("tidelog_group_coordinator_load_seconds", help);
    register(registry, Histogram::with_opts(opts.buckets(LOAD_SECONDS.to_vec()))?)
}

fn register_lag(registry: &Registry) -> Result<(IntGaugeVec, GaugeVec), prometheus::Error> {
    let labels = &["group", "topic", "partition"];
    let opts =
        |name, help| Opts::new(name, format!("{help} At most group.lag.metrics.max series."));
    let records = opts(
        "tidelog_group_lag_records",
        "Records that a group has not read yet in a partition; 0 if only transaction markers and \
         aborted records are left. If it keeps rising, the group is too slow.",
    );
    let seconds = opts(
        "tidelog_group_lag_seconds",
        "Age of the first record that a group has not read yet in a partition, in seconds; 0 if \
         there is none.",
    );
    let records = register(registry, IntGaugeVec::new(records, labels)?)?;
    Ok((records, register(registry, GaugeVec::new(seconds, labels)?)?))
}

fn register_groups(registry: &Registry) -> Result<Vec<IntGauge>, prometheus::Error> {
    let help = "Groups that this node manages, by state, counted every few seconds.";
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

fn register<M>(registry: &Registry, metric: M) -> Result<M, prometheus::Error>
where
    M: prometheus::core::Collector + Clone + 'static,
{
    registry.register(Box::new(metric.clone()))?;
    Ok(metric)
}
