//! Measures consumer group lag, in records and in seconds.
//!
//! A separate thread measures periodically, never on an offset commit. A setting limits the number
//! of series; those with the largest lag are exported.
//!
//! Many consumers commit the offset after their last record, so they never pass the markers and
//! aborted records that follow it. A group that has only those left has no lag.

use std::{
    collections::{BTreeMap, BTreeSet},
    io, mem,
    sync::Arc,
    thread,
};

use crossbeam::channel::{Receiver, Sender, bounded};
use tidelog_base::lock;
use tidelog_peers::{LogOffsets, NextRecord, OffsetsQuery};
use tidelog_types::{Clock, Offset, TopicId, TopicIdPartition};
use tokio::runtime::{Builder, Runtime};

use super::{
    lag_coverage, lag_offset_lookup,
    lag_selection::{GroupOffset, LagInput, Reader},
    stall_detector::{MemberPosition, StallDetector},
};
use crate::{
    lifecycle::Cluster,
    metrics::{
        activity::{
            self,
            lag_history::{GroupTopic, LagSample},
        },
        groups::GroupMetrics,
    },
    partition::replica_manager::ReplicaManager,
};

/// The maximum number of searches for unread records in one measurement, besides one per series. A
/// later measurement makes the rest.
const EXTRA_SEARCHES_MAX: usize = 1_000;

/// The sender to the lag thread, which exits when this is dropped. Offsets that are sent while the
/// thread is busy are dropped. `None` stands for the previous offsets.
pub(crate) type LagSender = Sender<Option<LagInput>>;

/// The state of the lag thread.
pub(crate) struct LagMeter {
    pub replicas: Arc<ReplicaManager>,
    /// `None` on a single node.
    pub cluster: Option<Arc<Cluster>>,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<GroupMetrics>,
    /// The maximum number of series per metric. `group.lag.metrics.max`
    pub series_max: usize,
}

/// The labels of a lag series: group id, topic and partition.
pub(super) type Series = (Arc<str>, String, i32);

/// Each series' first unread record, with the offset from which it was searched. It is cached while
/// that offset is unchanged.
pub(crate) type UnreadCache = BTreeMap<Series, (Offset, NextRecord)>;

pub(super) type LogsByTopic = BTreeMap<Arc<str>, TopicLogs>;

/// The offsets of each of a topic's partitions, if its leader responds.
#[derive(PartialEq, Eq)]
pub(super) struct TopicLogs {
    topic_id: TopicId,
    pub partitions: Vec<Option<LogOffsets>>,
}

/// The lags that follow from committed offsets and log offsets. An idle node reuses it.
#[derive(Default)]
pub(crate) struct Measurement {
    offsets: Vec<GroupOffset>,
    logs: LogsByTopic,
    pub lags: Vec<Lag>,
}

/// The measured lag of one series.
pub(crate) struct Lag {
    series: Series,
    /// The first unread offset. Never below the log start offset: deleted records can't be read.
    next: Offset,
    /// The lag from the committed offset, as Kafka's tools count it.
    records: i64,
    id: TopicIdPartition,
    high_watermark: Offset,
    reader: Reader,
}

impl Lag {
    /// Returns the records that the group can still read, and the timestamp of the first.
    fn sample(&self, cache: &UnreadCache) -> LagSample {
        let unread = cache.get(&self.series).map(|(_, record)| record);
        if unread.map_or(self.next, |record| record.offset) >= self.high_watermark {
            return LagSample::CAUGHT_UP;
        }
        let oldest_ms = unread.and_then(|record| record.timestamp_ms).filter(|ms| *ms >= 0);
        LagSample { records: Some(self.high_watermark.0 - self.next.0), oldest_ms }
    }

    fn committed(&self) -> Offset {
        self.high_watermark.plus(-self.records)
    }

    /// Returns the position of the member that consumes the partition, if the group has one.
    fn position(&self, cache: &UnreadCache) -> Option<MemberPosition> {
        let Reader::Member(member) = self.reader else { return None };
        let readable = cache.get(&self.series).filter(|(_, record)| record.is_stable);
        Some(MemberPosition {
            series: self.series.clone(),
            member,
            committed: self.committed(),
            high_watermark: self.high_watermark,
            first_unread: readable.map(|(_, record)| record.offset),
        })
    }
}

impl LagMeter {
    /// Starts the lag thread.
    ///
    /// # Errors
    /// Fails if the thread can't be spawned.
    pub fn start(self) -> io::Result<LagSender> {
        let (measurements, queue) = bounded(1);
        let runtime = Builder::new_current_thread().enable_time().build()?;
        let run = move || self.run(&runtime, &queue);
        thread::Builder::new().name("group-lag".to_owned()).spawn(run)?;
        Ok(measurements)
    }

    fn run(&self, runtime: &Runtime, queue: &Receiver<Option<LagInput>>) {
        let (mut cache, mut stalls) = (UnreadCache::new(), StallDetector::default());
        let (mut current, mut totals, mut omitted) = (Measurement::default(), BTreeMap::new(), 0);
        for input in queue {
            let (has_changed, dormant) = match input {
                Some(input) => {
                    (current, omitted) =
                        (runtime.block_on(self.measure(input.offsets)), input.omitted);
                    (true, input.dormant)
                }
                None => (runtime.block_on(self.refresh(&mut current)), None),
            };
            let lags = &current.lags;
            let omitted = omitted + lags.len().saturating_sub(self.series_max);
            self.metrics.lags_omitted.set(omitted as i64);
            let may_stall = |lag: &Lag| stalls.was_at(&lag.series, lag.committed());
            let found = runtime.block_on(self.export(lags, &cache, may_stall));
            if has_changed || found != cache {
                (totals, cache) = (current.totals(&found), found);
            }
            let positions = lags.iter().filter_map(|lag| lag.position(&cache)).collect();
            *lock(&self.metrics.stalled) = stalls.observe(positions, self.clock.elapsed());
            let in_use = lags.iter().filter(|lag| lag.reader != Reader::Absent);
            let in_use = in_use.map(|lag| &*lag.series.0).collect();
            let now_s = activity::now_ms() / 1000;
            lock(&self.metrics.lag_history).record(now_s, totals.clone(), &in_use);
            if let Some(offsets) = dormant {
                let totals = runtime.block_on(self.measure(offsets)).totals(&cache);
                lock(&self.metrics.lag_history).record_dormant(now_s, totals);
            }
        }
    }

    pub(crate) async fn measure(&self, offsets: Vec<GroupOffset>) -> Measurement {
        let mut measurement = Measurement { offsets, ..Measurement::default() };
        self.refresh(&mut measurement).await;
        measurement
    }

    /// Queries the logs again. Returns whether any has changed.
    async fn refresh(&self, Measurement { offsets, logs, lags }: &mut Measurement) -> bool {
        let before = mem::replace(logs, self.query_topics(offsets).await);
        let has_changed = *logs != before;
        if has_changed {
            *lags = ranked_lags(offsets, logs);
        }
        has_changed
    }

    async fn query_topics(&self, offsets: &[GroupOffset]) -> LogsByTopic {
        let all = Arc::clone(&self.replicas.topics());
        let names = BTreeSet::from_iter(offsets.iter().map(|it| it.topic.as_str()));
        let topics = Vec::from_iter(names.into_iter().filter_map(|name| all.named(name).ok()));
        let ids = topics.iter().flat_map(|it| {
            (0..it.partition_count())
                .map(|partition| TopicIdPartition { topic_id: it.id, partition })
        });
        let mut results = self.query(ids.map(|id| (id, None))).await.into_iter();
        let logs = topics.iter().map(|it| {
            let partitions = results.by_ref().take(it.partition_count() as usize).collect();
            (Arc::clone(&it.name), TopicLogs { topic_id: it.id, partitions })
        });
        logs.collect()
    }

    /// Returns each lag's first unread record, where it can be looked up now.
    async fn first_unread(
        &self,
        lags: impl Iterator<Item = &Lag>,
        cache: &UnreadCache,
    ) -> UnreadCache {
        let (mut found, mut searches) = (UnreadCache::new(), Vec::new());
        for lag in lags.filter(|lag| lag.next < lag.high_watermark) {
            let cached = cache
                .get(&lag.series)
                .filter(|(next, record)| *next == lag.next && record.offset <= lag.high_watermark);
            found.extend(cached.map(|cached| (lag.series.clone(), *cached)));
            match cached {
                Some((_, record)) if record.is_stable || record.offset == lag.high_watermark => {}
                Some((_, record)) => searches.push((lag, record.offset)),
                None => searches.push((lag, lag.next)),
            }
        }
        searches.truncate(self.series_max + EXTRA_SEARCHES_MAX);
        let results = self.query(searches.iter().map(|(lag, from)| (lag.id, Some(*from)))).await;
        found.extend(searches.into_iter().zip(results).filter_map(|((lag, _), offsets)| {
            Some((lag.series.clone(), (lag.next, offsets?.next_record?)))
        }));
        found
    }

    async fn query(
        &self,
        queries: impl Iterator<Item = (TopicIdPartition, Option<Offset>)>,
    ) -> Vec<Option<LogOffsets>> {
        let queries = queries.map(|(id, search_from)| OffsetsQuery { id, search_from });
        let queries: Vec<_> = queries.collect();
        lag_offset_lookup::query(&self.replicas, self.cluster.as_ref(), &queries).await
    }

    /// Exports the first `series_max` lags. Returns the records to cache for the next measurement.
    /// They include those of further lags that `may_stall`.
    pub(crate) async fn export(
        &self,
        lags: &[Lag],
        cache: &UnreadCache,
        may_stall: impl Fn(&Lag) -> bool,
    ) -> UnreadCache {
        let (lags, omitted) = lags.split_at(lags.len().min(self.series_max));
        let searched = lags.iter().chain(omitted.iter().filter(|lag| may_stall(lag)));
        let cache = self.first_unread(searched, cache).await;
        let now_ms = self.clock.wall_ms();
        let (mut records, mut ages) = (Vec::new(), Vec::new());
        for lag in lags {
            let unread = cache.get(&lag.series).map(|(_, record)| record);
            let is_caught_up = unread.is_some_and(|record| record.offset >= lag.high_watermark);
            let partition = lag.series.2.to_string();
            let labels = [&*lag.series.0, lag.series.1.as_str(), partition.as_str()];
            let age = match unread.and_then(|record| record.timestamp_ms) {
                Some(..0) => None, // a record without a timestamp has no age
                Some(ms) => Some(now_ms.saturating_sub(ms).max(0) as f64 / 1000.0),
                None if is_caught_up || lag.next >= lag.high_watermark => Some(0.0),
                // The lookup has failed, so the last value stays.
                None => self.metrics.lag_seconds.get(labels),
            };
            let labels = labels.map(str::to_owned);
            ages.extend(age.map(|age| (labels.clone(), age)));
            records.push((labels, if is_caught_up { 0.0 } else { lag.records as f64 }));
        }
        self.metrics.lag_records.replace(records);
        self.metrics.lag_seconds.replace(ages);
        cache
    }
}

impl Measurement {
    /// A partition without a commit has no lag, so a total that needs it is unknown.
    fn totals(&self, cache: &UnreadCache) -> BTreeMap<GroupTopic, LagSample> {
        let mut counts = partition_counts(&self.offsets);
        for key in lag_coverage::partly_committed(&self.logs, &self.offsets) {
            *counts.entry(key).or_default() += 1;
        }
        sum_by_topic(counts, &self.lags, cache)
    }
}

/// Returns the lags in the partitions whose leaders respond, largest first. The kinds of [`Reader`]
/// take turns, because abandoned groups have the largest lags.
fn ranked_lags(offsets: &[GroupOffset], logs: &LogsByTopic) -> Vec<Lag> {
    let lags = offsets.iter().cloned().filter_map(|progress| {
        let GroupOffset { group_id, topic, partition, offset, reader } = progress;
        let TopicLogs { topic_id, partitions } = logs.get(topic.as_str())?;
        let LogOffsets { log_start_offset, high_watermark, .. } =
            (*partitions.get(usize::try_from(partition).ok()?)?)?;
        let id = TopicIdPartition { topic_id: *topic_id, partition };
        let records = high_watermark.0.saturating_sub(offset.0).max(0);
        let (series, next) = ((group_id, topic, partition), offset.max(log_start_offset));
        Some(Lag { series, next, records, id, high_watermark, reader })
    });
    let mut lags: Vec<Lag> = lags.collect();
    lags.sort_by(|a, b| b.records.cmp(&a.records).then_with(|| a.series.cmp(&b.series)));
    let mut ranks = [0; 3];
    let ranked = lags.into_iter().map(|lag| {
        let kind = match lag.reader {
            Reader::Member(_) => 0,
            Reader::Committer => 1,
            Reader::Absent => 2,
        };
        ranks[kind] += 1;
        ((lag.records == 0, ranks[kind], kind), lag)
    });
    ranked.collect::<BTreeMap<_, _>>().into_values().collect()
}

fn partition_counts(offsets: &[GroupOffset]) -> BTreeMap<GroupTopic, usize> {
    let runs = offsets.chunk_by(|a, b| a.group_id == b.group_id && a.topic == b.topic);
    runs.map(|run| ((Arc::clone(&run[0].group_id), run[0].topic.clone()), run.len())).collect()
}

/// Sums the lags of each group in each topic. The sum is unknown if a partition is missing.
fn sum_by_topic(
    partition_counts: BTreeMap<GroupTopic, usize>,
    lags: &[Lag],
    cache: &UnreadCache,
) -> BTreeMap<GroupTopic, LagSample> {
    let mut sums: BTreeMap<(&str, &str), (LagSample, usize)> = BTreeMap::new();
    for lag @ Lag { series: (group_id, topic, _), .. } in lags {
        let (sum, count) = sums.entry((group_id, topic)).or_insert((LagSample::CAUGHT_UP, 0));
        sum.add(lag.sample(cache));
        *count += 1;
    }
    let complete = partition_counts.into_iter().map(|(key, expected)| {
        let sum = sums.get(&(&*key.0, &*key.1)).filter(|(_, count)| *count == expected);
        let sample = sum.map(|(sample, _)| *sample).unwrap_or_default();
        (key, sample)
    });
    complete.collect()
}
