//! Samples of the node's counters, for the console's charts and the rates of topics.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use prometheus::{Histogram, core::Metric as _};
use tidelog_protocol::{
    ApiKey,
    activity_tagged_field::{Buckets, TopicRate, Traffic, Window},
};
use tidelog_raft::RaftMetrics;

use super::timeline::Timeline;
use crate::metrics::BrokerMetrics;

/// The sampled metrics that the broker doesn't own.
pub struct StorageMetrics {
    /// The durations of WAL syncs.
    pub wal_syncs: Histogram,
    /// The metrics of the metadata log.
    pub raft: RaftMetrics,
}

/// The produced bytes, produced records and fetched bytes of each topic that has had traffic.
pub(crate) type TopicTotals = BTreeMap<Arc<str>, [u64; 3]>;

/// The samples of one node.
#[derive(Debug, Default)]
pub(crate) struct TrafficHistory {
    /// The counts since the start.
    totals: Timeline<Traffic>,
    last_topic_sample: Option<(Instant, TopicTotals)>,
    /// The rates between the last two samples, without idle topics.
    pub topic_rates: Arc<Vec<(Arc<str>, TopicRate)>>,
}

impl TrafficHistory {
    /// Samples the node's counters.
    pub fn sample_node(&mut self, now_s: i64, broker: &BrokerMetrics, storage: &StorageMetrics) {
        let totals = Traffic {
            produce_bytes: broker.produce.bytes.get(),
            produce_records: broker.produce.records.get(),
            fetch_bytes: broker.fetch.bytes.get(),
            raft_memory_reads: storage.raft.entries_hit.get(),
            raft_cache_reads: storage.raft.fallback_cache.get(),
            raft_disk_reads: storage.raft.fallback_disk.get(),
            produce_times: buckets(&broker.api(ApiKey::Produce).duration),
            sync_times: buckets(&storage.wal_syncs),
        };
        self.totals.record(now_s, totals);
    }

    /// Computes the topics' rates since the previous call.
    pub fn sample_topics(&mut self, now: Instant, totals: TopicTotals) {
        if let Some((then, earlier)) = &self.last_topic_sample {
            let seconds = now.duration_since(*then).as_secs_f64();
            let rates = totals.iter().filter_map(|(topic, new)| {
                let old = earlier.get(topic).copied().unwrap_or_default();
                let [produce_bytes, produce_records, fetch_bytes] =
                    std::array::from_fn(|at| new[at].saturating_sub(old[at]) as f64 / seconds);
                let rate = TopicRate { produce_bytes, produce_records, fetch_bytes };
                (*new != old).then(|| (Arc::clone(topic), rate))
            });
            self.topic_rates = Arc::new(rates.collect());
        }
        self.last_topic_sample = Some((now, totals));
    }

    /// Returns the counts of each interval that the samples cover.
    pub fn intervals(&self, window: Window) -> BTreeMap<i64, Traffic> {
        let interval = |end_s| {
            let ((_, old), (_, new)) =
                self.totals.at(end_s - window.step_s).zip(self.totals.at(end_s))?;
            Some((end_s, increase(old, new)))
        };
        window.ends().filter_map(interval).collect()
    }
}

/// Reads a histogram of seconds. Values above its last bound count as that bound.
fn buckets(histogram: &Histogram) -> Buckets {
    let metric = histogram.metric();
    let (mut buckets, mut lower_us, mut counted) = (Buckets::new(), 0, 0);
    for bucket in metric.get_histogram().get_bucket() {
        let upper_us = (bucket.upper_bound() * 1e6).round() as u32;
        buckets.push(([lower_us, upper_us], bucket.cumulative_count() - counted));
        (lower_us, counted) = (upper_us, bucket.cumulative_count());
    }
    let above = metric.get_histogram().get_sample_count().saturating_sub(counted);
    buckets.push(([lower_us; 2], above));
    buckets.retain(|(_, count)| *count > 0);
    buckets.shrink_to_fit();
    buckets
}

fn increase(old: &Traffic, new: &Traffic) -> Traffic {
    let added = |old: &Buckets, new: &Buckets| {
        let before = |bounds| old.iter().find(|it| it.0 == bounds).map_or(0, |it| it.1);
        let added = new.iter().map(|&(bounds, now)| (bounds, now.saturating_sub(before(bounds))));
        added.filter(|(_, count)| *count > 0).collect()
    };
    Traffic {
        produce_bytes: new.produce_bytes - old.produce_bytes,
        produce_records: new.produce_records - old.produce_records,
        fetch_bytes: new.fetch_bytes - old.fetch_bytes,
        raft_memory_reads: new.raft_memory_reads - old.raft_memory_reads,
        raft_cache_reads: new.raft_cache_reads - old.raft_cache_reads,
        raft_disk_reads: new.raft_disk_reads - old.raft_disk_reads,
        produce_times: added(&old.produce_times, &new.produce_times),
        sync_times: added(&old.sync_times, &new.sync_times),
    }
}

#[cfg(test)]
mod tests {
    use prometheus::{HistogramOpts, Registry};

    use super::*;

    #[test]
    fn an_interval_has_only_what_was_counted_in_it() {
        let (registry, mut history) = (Registry::new(), TrafficHistory::default());
        let broker = BrokerMetrics::register(&registry).unwrap();
        let options = HistogramOpts::new("syncs", "Syncs.").buckets(vec![0.001, 0.002]);
        let (wal_syncs, raft) = (Histogram::with_opts(options), RaftMetrics::register(&registry));
        let storage = StorageMetrics { wal_syncs: wal_syncs.unwrap(), raft: raft.unwrap() };
        for (now_s, bytes, syncs) in [(100, 7, [0.0005, 0.0015]), (105, 50, [0.0015, 9.0])] {
            broker.produce.bytes.inc_by(bytes);
            syncs.into_iter().for_each(|seconds| storage.wal_syncs.observe(seconds));
            history.sample_node(now_s, &broker, &storage);
        }
        let sync_times = vec![([1000, 2000], 1), ([2000, 2000], 1)];
        let busy = Traffic { produce_bytes: 50, sync_times, ..Traffic::default() };
        let expected = BTreeMap::from([(105, busy), (110, Traffic::default())]);
        assert_eq!(history.intervals(Window::before(112, 5)), expected);
    }
}
