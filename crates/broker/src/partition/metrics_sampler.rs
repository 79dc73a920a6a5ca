//! Samples the metrics that need a partition's lock, so that a scrape never takes one.
//!
//! The pause between two samples grows with the number of partitions. So the work of sampling has
//! a fixed rate, however many partitions there are and however often the node is scraped.

use std::{cmp::Reverse, collections::BTreeMap, io, sync::Arc, time::Duration};

use tidelog_types::BrokerId;

use crate::{
    common::timer_thread::TimerThread,
    metrics::{BrokerMetrics, keep_first, series_table::SeriesTable},
    partition::replica_manager::{ReplicaManager, Topics},
};

/// The shortest pause between two samples.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The pause for each replica on this node.
const PAUSE_PER_REPLICA: Duration = Duration::from_millis(1);
/// The number of series of `tidelog_log_largest_bytes`.
const LARGEST_LOGS: usize = 50;

/// The inputs of a sample.
pub(crate) struct MetricsSampler {
    pub replicas: Arc<ReplicaManager>,
    pub metrics: Arc<BrokerMetrics>,
    /// The maximum number of topics with a size series. `topic.metrics.max`
    pub topics_max: usize,
    /// The maximum number of partitions with a size series. `partition.metrics.max`
    pub partitions_max: usize,
}

struct ReplicaSize<'a> {
    topic: &'a str,
    partition: i32,
    bytes: u64,
    is_leader: bool,
}

impl MetricsSampler {
    /// Takes the first sample, and starts a thread that takes the others.
    ///
    /// # Errors
    /// Fails if the thread can't be spawned.
    pub fn start(self) -> io::Result<TimerThread> {
        TimerThread::start("metrics", self.sample(), move || self.sample())
    }

    /// Takes one sample. Returns the pause until the next.
    pub fn sample(&self) -> Duration {
        let topics = Arc::clone(&self.replicas.topics());
        self.sample_replication(&topics);
        let sizes = replica_sizes(&topics);
        self.export_topic_sizes(&sizes);
        self.export_partition_sizes(sizes);
        let damage = self.replicas.damaged_partitions();
        self.metrics.logs.unavailable.set(damage.unavailable.count as i64);
        self.metrics.logs.damaged.set(damage.damaged.count as i64);
        PAUSE_MIN.max(PAUSE_PER_REPLICA * u32::try_from(damage.hosted).unwrap_or(u32::MAX))
    }

    fn sample_replication(&self, topics: &Topics) {
        let (mut under_min_isr, mut lags) = (0, BTreeMap::<BrokerId, i64>::new());
        let led = topics.iter().flat_map(|topic| topic.led_partitions());
        for replication in led.filter_map(|partition| partition.replication_status()) {
            under_min_isr += i64::from(replication.is_under_min_isr);
            for (follower, lag) in replication.lags {
                let greatest = lags.entry(follower).or_default();
                *greatest = lag.max(*greatest);
            }
        }
        let metrics = &self.metrics.replication;
        metrics.under_min_isr.set(under_min_isr);
        metrics.lag.replace(lags.into_iter().map(|(id, lag)| ([id.to_string()], lag as f64)));
    }

    fn export_topic_sizes(&self, sizes: &[ReplicaSize<'_>]) {
        let mut by_topic = BTreeMap::<&str, u64>::new();
        sizes.iter().for_each(|size| *by_topic.entry(size.topic).or_default() += size.bytes);
        let mut topics = Vec::from_iter(by_topic);
        topics.sort_by_key(|(_, bytes)| Reverse(*bytes));
        keep_first(&mut topics, self.topics_max, &self.metrics.omitted.topic_sizes);
        let series = topics.into_iter().map(|(topic, bytes)| ([topic.to_owned()], bytes as f64));
        self.metrics.logs.topic_sizes.replace(series);
    }

    fn export_partition_sizes(&self, mut sizes: Vec<ReplicaSize<'_>>) {
        let metrics = &self.metrics.logs;
        let led = || sizes.iter().filter(|size| size.is_leader && size.bytes > 0);
        metrics.size.set(led().map(|size| size.bytes as i64).sum());
        export_sizes(&metrics.largest, led().take(LARGEST_LOGS));
        keep_first(&mut sizes, self.partitions_max, &self.metrics.omitted.partition_sizes);
        export_sizes(&metrics.partition_sizes, sizes.iter());
    }
}

/// Returns the size of every replica on this node, the largest first.
fn replica_sizes(topics: &Topics) -> Vec<ReplicaSize<'_>> {
    let mut sizes = Vec::new();
    for topic in topics.iter() {
        sizes.extend(topic.local_partitions().map(|replica| {
            let (partition, bytes) = (replica.id().partition, replica.log().size_bytes());
            let is_leader = topic.partition(partition).is_ok();
            ReplicaSize { topic: &topic.name, partition, bytes, is_leader }
        }));
    }
    sizes.sort_unstable_by_key(|size| (Reverse(size.bytes), size.topic, size.partition));
    sizes
}

fn export_sizes<'a>(table: &SeriesTable<2>, sizes: impl Iterator<Item = &'a ReplicaSize<'a>>) {
    let labels = |size: &ReplicaSize<'_>| [size.topic.to_owned(), size.partition.to_string()];
    table.replace(sizes.map(|size| (labels(size), size.bytes as f64)));
}
