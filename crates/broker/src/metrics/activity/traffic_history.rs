//! Samples of the node's counters, for the console's charts and the rates of topics.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use prometheus::{Histogram, core::Metric as _};
use tidelog_protocol::{
    ApiKey,
    extensions::activity::{Buckets, TopicRate, Traffic, Window},
};
use tidelog_raft::RaftMetrics;

use super::timeline::Timeline;
use crate::metrics::BrokerMetrics;

/// The maximum number of topics with a history. Each takes up to 16 KiB.
const TOPIC_TIMELINES_MAX: usize = 1_000;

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
    /// The totals of the topics that have had traffic within the longest window.
    topics: BTreeMap<Arc<str>, Timeline<[u64; 3]>>,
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

    /// Computes the topics' rates since the previous call, and extends their histories.
    pub fn sample_topics(&mut self, now: Instant, now_s: i64, totals: TopicTotals) {
        if let Some((then, earlier)) = &self.last_topic_sample {
            let oldest_s = now_s - (Window::STEPS + 2) * Window::COARSE_STEP_S;
            self.topics.retain(|topic, timeline| {
                let old = timeline.at(oldest_s).map(|(_, old)| old);
                totals.get(topic).is_some_and(|new| old != Some(new))
            });
            for (topic, new) in &totals {
                let old = earlier.get(topic).copied().unwrap_or_default();
                if let Some(timeline) = self.topics.get_mut(topic) {
                    timeline.record(now_s, *new);
                } else if *new != old && self.topics.len() < TOPIC_TIMELINES_MAX {
                    let timeline = self.topics.entry(Arc::clone(topic)).or_default();
                    timeline.record(0, old);
                    timeline.record(now_s, *new);
                }
            }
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

    /// Returns a topic's counts in the same intervals, or none if it found no room for a history.
    pub fn topic_intervals(&self, topic: &str, window: Window) -> BTreeMap<i64, Traffic> {
        let timeline = self.topics.get(topic);
        if timeline.is_none() && self.topics.len() >= TOPIC_TIMELINES_MAX {
            return BTreeMap::new();
        }
        let at = |time_s| timeline.and_then(|it| it.at(time_s)).map_or([0; 3], |change| change.1);
        let interval = |end_s| {
            let (old, new) = (at(end_s - window.step_s), at(end_s));
            let [produce_bytes, produce_records, fetch_bytes] =
                std::array::from_fn(|index| new[index].saturating_sub(old[index]));
            (end_s, Traffic { produce_bytes, produce_records, fetch_bytes, ..Traffic::default() })
        };
        let has_run = |end_s: &i64| self.totals.at(end_s - window.step_s).is_some();
        window.ends().filter(has_run).map(interval).collect()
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

    #[test]
    fn a_limited_number_of_topics_has_a_history_until_they_are_idle() {
        let mut history = TrafficHistory::default();
        history.totals.record(100, Traffic::default());
        let topics =
            |bytes| (0..=TOPIC_TIMELINES_MAX).map(move |id| (id.to_string().into(), [bytes, 0, 0]));
        for (now_s, bytes) in [(100, 1), (105, 1), (110, 8)] {
            history.sample_topics(Instant::now(), now_s, topics(bytes).collect());
        }
        let produced = |topic| {
            let intervals = history.topic_intervals(topic, Window::before(116, 5));
            Vec::from_iter(intervals.values().map(|it| it.produce_bytes))
        };
        assert_eq!([produced("0"), produced("999")], [vec![0, 7, 0], vec![]]);
        history.sample_topics(Instant::now(), 30_000, topics(8).collect());
        assert!(history.topics.is_empty());
    }
}
