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
/// How many partitions of each state `tidelog_partition_min_isr` names.
const MIN_ISR_PARTITIONS_MAX: usize = 100;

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

/// The partitions led here that are at their minimum ISR, or those that are under it.
#[derive(Default)]
struct MinIsrPartitions<'a> {
    count: usize,
    /// The topic and index of the first `MIN_ISR_PARTITIONS_MAX`.
    named: Vec<(&'a str, i32)>,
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
        self.export_partitions(&topics, sizes);
        let damage = self.replicas.damaged_partitions();
        self.metrics.logs.hosted.set(damage.hosted as i64);
        self.metrics.logs.unavailable.set(damage.unavailable.count as i64);
        self.metrics.logs.damaged.set(damage.damaged.count as i64);
        PAUSE_MIN.max(PAUSE_PER_REPLICA * u32::try_from(damage.hosted).unwrap_or(u32::MAX))
    }

    fn sample_replication(&self, topics: &Topics) {
        let mut at_min_isr = MinIsrPartitions::default();
        let mut under_min_isr = MinIsrPartitions::default();
        let mut lags = BTreeMap::<BrokerId, i64>::new();
        for topic in topics.iter() {
            for partition in topic.led_partitions() {
                let Some(replication) = partition.replication_status() else { continue };
                if replication.is_under_min_isr {
                    under_min_isr.add(&topic.name, partition.id().partition);
                } else if replication.is_at_min_isr {
                    at_min_isr.add(&topic.name, partition.id().partition);
                }
                for (follower, lag) in replication.lags {
                    let greatest = lags.entry(follower).or_default();
                    *greatest = lag.max(*greatest);
                }
            }
        }
        let metrics = &self.metrics.replication;
        metrics.at_min_isr.set(at_min_isr.count as i64);
        metrics.under_min_isr.set(under_min_isr.count as i64);
        metrics.min_isr.replace(at_min_isr.series("at").chain(under_min_isr.series("under")));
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

    fn export_partitions(&self, topics: &Topics, mut sizes: Vec<ReplicaSize<'_>>) {
        let metrics = &self.metrics.logs;
        let led = || sizes.iter().filter(|size| size.is_leader && size.bytes > 0);
        metrics.size.set(led().map(|size| size.bytes as i64).sum());
        export_sizes(&metrics.largest, led().take(LARGEST_LOGS));
        keep_first(&mut sizes, self.partitions_max, &self.metrics.omitted.partition_sizes);
        export_sizes(&metrics.partition_sizes, sizes.iter());
        self.metrics.replication.replicas.replace(sizes.iter().filter_map(|size| {
            let led = topics.named(size.topic).ok()?.partition(size.partition).ok()?;
            let followers = led.replication_status()?.lags.len();
            Some((size.labels(), (followers + 1) as f64))
        }));
    }
}

impl ReplicaSize<'_> {
    fn labels(&self) -> [String; 2] {
        [self.topic.to_owned(), self.partition.to_string()]
    }
}

impl<'a> MinIsrPartitions<'a> {
    fn add(&mut self, topic: &'a str, partition: i32) {
        self.count += 1;
        if self.named.len() < MIN_ISR_PARTITIONS_MAX {
            self.named.push((topic, partition));
        }
    }

    /// Returns a series for each named partition, and one without a topic that counts the others.
    /// So their sum is exact, and is 0 rather than absent in a healthy cluster.
    fn series(&self, state: &str) -> impl Iterator<Item = ([String; 3], f64)> {
        let named = self.named.iter().map(move |(topic, partition)| {
            ([state.to_owned(), (*topic).to_owned(), partition.to_string()], 1.0)
        });
        let others = (self.count - self.named.len()) as f64;
        named.chain([([state.to_owned(), String::new(), String::new()], others)])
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
    table.replace(sizes.map(|size| (size.labels(), size.bytes as f64)));
}
