//! The metrics that the coordinator runtime updates. Each coordinator registers its own set.

use std::sync::{Mutex, atomic::AtomicU64};

use prometheus::{Histogram, HistogramOpts, IntCounter, IntGauge, Registry};
use tidelog_base::{LastRejection, metrics::register};
use tidelog_types::TopicIdPartition;

/// Histogram buckets for the time to load a shard, in seconds.
const LOAD_SECONDS: &[f64] = &[0.001, 0.01, 0.1, 0.5, 1.0, 5.0, 30.0, 120.0];

/// Metrics of one coordinator's shards and their logs.
#[derive(Debug)]
pub struct CoordinatorMetrics {
    /// The number of shards that this broker owns.
    pub shards: IntGauge,
    /// The number of owned shards that can't serve requests yet.
    pub shards_loading: IntGauge,
    /// The number of standby shards that have caught up.
    pub standby_shards: IntGauge,
    /// The estimated memory use of the standby shards.
    pub standby_bytes: IntGauge,
    /// The partitions whose standby shards are still replaying. They are not exported.
    pub replaying: Mutex<Vec<TopicIdPartition>>,
    /// The number of completed shard loads.
    pub loads: IntCounter,
    /// The duration of shard loads.
    pub load_seconds: Histogram,
    /// The number of unreadable records that loads skipped.
    pub unreadable_records: IntCounter,
    /// The number of records appended.
    pub records: IntCounter,
    /// The number of batches appended.
    pub batches: IntCounter,
    /// The number of shard reloads after a failed append.
    pub lost: IntCounter,
    /// The number of idle groups or transactional ids that were removed to make room.
    pub evictions: IntCounter,
    /// The number of requests rejected for lack of memory.
    pub memory_refusals: IntCounter,
    /// The memory that the last of those requests needed. It is not exported.
    pub refused_bytes: AtomicU64,
    /// When that request was rejected.
    pub last_refusal: LastRejection,
    /// The memory of the owned shards, which is more recent than the exported sample.
    pub used_bytes: AtomicU64,
}

impl CoordinatorMetrics {
    /// Registers the metrics of the `kind` coordinator, whose shards are stored in `topic`.
    pub(super) fn register(
        registry: &Registry,
        kind: &str,
        topic: &str,
    ) -> Result<CoordinatorMetrics, prometheus::Error> {
        let name = |suffix| format!("tidelog_{kind}_{suffix}");
        let counter = |suffix, help| register(registry, IntCounter::new(name(suffix), help)?);
        let gauge = |suffix, help| register(registry, IntGauge::new(name(suffix), help)?);
        let load_help = format!("Time to load a partition of {topic}, in seconds.");
        let load_opts = HistogramOpts::new(name("coordinator_load_seconds"), load_help);
        let load_seconds = Histogram::with_opts(load_opts.buckets(LOAD_SECONDS.to_vec()))?;
        Ok(CoordinatorMetrics {
            shards: gauge(
                "coordinator_partitions",
                format!("Partitions of {topic} whose {kind}s this node coordinates."),
            )?,
            shards_loading: gauge(
                "coordinator_partitions_loading",
                format!(
                    "Partitions of {topic} that are loading or failed to. Their {kind}s get no \
                     response, so this should soon be 0."
                ),
            )?,
            standby_shards: gauge(
                "coordinator_partitions_standby",
                format!("Partitions of {topic} that this node follows and has loaded in advance."),
            )?,
            standby_bytes: gauge(
                "standby_memory_bytes",
                format!(
                    "Memory for partitions of {topic} that are loaded in advance, in bytes. They \
                     use the free part of {kind}.memory.max.bytes."
                ),
            )?,
            loads: counter(
                "coordinator_loads_total",
                format!("Partitions of {topic} that were loaded."),
            )?,
            load_seconds: register(registry, load_seconds)?,
            unreadable_records: counter(
                "coordinator_unreadable_records_total",
                format!(
                    "Records of {topic} that were skipped because they can't be read. Should be 0."
                ),
            )?,
            records: counter("coordinator_records_total", format!("Records written to {topic}."))?,
            batches: counter(
                "coordinator_batches_total",
                format!("Batches written to {topic}. Each can hold records of many requests."),
            )?,
            lost: counter(
                "coordinator_lost_total",
                format!(
                    "Times that a partition of {topic} was loaded again because it refused a write."
                ),
            )?,
            evictions: counter(
                "evictions_total",
                format!("Idle entries of {topic} that were removed to make room for new ones."),
            )?,
            replaying: Mutex::default(),
            refused_bytes: AtomicU64::new(0),
            last_refusal: LastRejection::default(),
            used_bytes: AtomicU64::new(0),
            memory_refusals: counter(
                "memory_refusals_total",
                format!(
                    "Requests refused because {kind}s use up their memory. If it rises, raise \
                     {kind}.memory.max.bytes."
                ),
            )?,
        })
    }
}
