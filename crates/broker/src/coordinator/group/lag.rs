//! Measures consumer group lag, in records and in seconds.
//!
//! A separate thread measures periodically, never on an offset commit. A setting limits the number
//! of series; those with the largest lag are exported.
//! [`tidelog_protocol::extensions::group_lag`] has the arithmetic, which the commands share.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    io, mem,
    ops::Range,
    sync::Arc,
    thread,
};

use crossbeam::channel::{Receiver, Sender, bounded};
use tidelog_base::lock;
use tidelog_peers::{LogOffsets, NextRecord, OffsetsQuery};
use tidelog_protocol::extensions::group_lag::{
    Backlog, FirstUnread, GroupPosition, PartitionProgress, may_have_records,
};
use tidelog_types::{Clock, Offset, TopicId, TopicIdPartition};
use tokio::runtime::{Builder, Runtime};

use super::{
    lag_coverage::{self, UncommittedByTopic},
    lag_offset_lookup,
    lag_selection::{GroupOffset, LagInput, OffsetKind, Reader},
    stall_detector::{MemberPosition, StallDetector},
};
use crate::{
    lifecycle::Cluster,
    metrics::{
        activity::{self, lag_history::GroupTopic},
        groups::{GroupMetrics, LatestStarts},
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
pub(crate) type UnreadCache = HashMap<Series, (Offset, NextRecord)>;

type LogsByTopic = HashMap<Arc<str>, TopicLogs>;

/// The offsets of each of a topic's partitions, if its leader responds.
#[derive(PartialEq, Eq)]
struct TopicLogs {
    topic_id: TopicId,
    partitions: Vec<Option<LogOffsets>>,
}

/// The lags that follow from committed offsets and log offsets. An idle node reuses it.
#[derive(Default)]
pub(crate) struct Measurement {
    offsets: Vec<GroupOffset>,
    uncommitted: UncommittedByTopic,
    logs: LogsByTopic,
    pub lags: Vec<Lag>,
}

/// The measured lag of one series.
pub(crate) struct Lag {
    series: Series,
    /// The offset of its [`GroupOffset`].
    offset: Offset,
    position: GroupPosition,
    id: TopicIdPartition,
    log_start_offset: Offset,
    high_watermark: Offset,
    reader: Reader,
}

impl Lag {
    /// Returns the first unread offset that is not deleted.
    fn next(&self) -> Offset {
        Offset(self.position.next_offset(self.log_start_offset.0))
    }

    /// Returns the lag as Kafka's tools count it, with deleted records and markers.
    fn offsets_behind(&self) -> i64 {
        self.high_watermark.0.saturating_sub(self.offset.0).max(0)
    }

    fn progress(&self, cache: &UnreadCache) -> PartitionProgress {
        let found = cache.get(&self.series).filter(|(from, _)| *from == self.next());
        let first_unread = match found.map(|(_, record)| record) {
            Some(record) if record.offset >= self.high_watermark => FirstUnread::Absent,
            Some(NextRecord { timestamp_ms: Some(ms), .. }) => FirstUnread::Timestamp(*ms),
            _ => FirstUnread::Unknown,
        };
        let log = Some(self.log_start_offset.0..self.high_watermark.0);
        PartitionProgress { position: self.position, log, first_unread }
    }

    fn committed(&self) -> Offset {
        self.offset.min(self.high_watermark)
    }

    /// Returns the position of the member that consumes the partition, if the group has one.
    fn member_position(&self, cache: &UnreadCache) -> Option<MemberPosition> {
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
                    current = current.followed_by(input.offsets, input.uncommitted, &input.left);
                    runtime.block_on(self.refresh(&mut current));
                    omitted = input.omitted;
                    (true, input.dormant)
                }
                None => (runtime.block_on(self.refresh(&mut current)), None),
            };
            if has_changed {
                *lock(&self.metrics.latest_starts) = Arc::new(current.latest_starts());
            }
            let lags = &current.lags;
            let omitted = omitted + lags.len().saturating_sub(self.series_max);
            self.metrics.lags_omitted.set(omitted as i64);
            let may_stall = |lag: &Lag| stalls.was_at(&lag.series, lag.committed());
            let found = runtime.block_on(self.export(lags, &cache, may_stall));
            if has_changed || found != cache {
                (totals, cache) = (current.totals(&found), found);
            }
            let positions = lags.iter().filter_map(|lag| lag.member_position(&cache)).collect();
            *lock(&self.metrics.stalled) = stalls.observe(positions, self.clock.elapsed());
            let in_use = lags.iter().filter(|lag| lag.reader != Reader::Absent);
            let in_use = distinct(in_use.map(|lag| &*lag.series.0));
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
    async fn refresh(&self, measurement: &mut Measurement) -> bool {
        let Measurement { offsets, uncommitted, logs, lags } = measurement;
        let committed = offsets.iter().map(|it| it.topic.as_str());
        let names = distinct(committed.chain(uncommitted.keys().map(|(_, topic)| topic.as_str())));
        let before = mem::replace(logs, self.query_topics(names).await);
        if *logs == before {
            return false;
        }
        for ((_, topic), partitions) in uncommitted.iter_mut() {
            if let Some(topic) = logs.get(topic.as_str()) {
                partitions.observe(topic.topic_id, &topic.partitions);
            }
        }
        let bounds = uncommitted.iter().flat_map(|(key, partitions)| partitions.bounds(key));
        *lags = ranked_lags(offsets.iter().cloned().chain(bounds), logs);
        true
    }

    async fn query_topics(&self, names: BTreeSet<&str>) -> LogsByTopic {
        let all = Arc::clone(&self.replicas.topics());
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
        let (mut found, mut searches) = (UnreadCache::with_capacity(cache.len()), Vec::new());
        for lag in lags.filter(|lag| lag.next() < lag.high_watermark) {
            let cached = cache.get(&lag.series).filter(|(next, record)| {
                *next == lag.next() && record.offset <= lag.high_watermark
            });
            found.extend(cached.map(|cached| (lag.series.clone(), *cached)));
            match cached {
                Some((_, record)) if record.is_stable || record.offset == lag.high_watermark => {}
                Some((_, record)) => searches.push((lag, record.offset)),
                None => searches.push((lag, lag.next())),
            }
        }
        searches.truncate(self.series_max + EXTRA_SEARCHES_MAX);
        let results = self.query(searches.iter().map(|(lag, from)| (lag.id, Some(*from)))).await;
        found.extend(searches.into_iter().zip(results).filter_map(|((lag, _), offsets)| {
            Some((lag.series.clone(), (lag.next(), offsets?.next_record?)))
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
            let progress = lag.progress(&cache);
            let backlog = progress.backlog();
            let Some(readable) = backlog.records() else { continue };
            let partition = lag.series.2.to_string();
            let labels = [&*lag.series.0, lag.series.1.as_str(), partition.as_str()];
            let age = match (backlog.age_ms(now_ms), progress.first_unread) {
                (Some(age_ms), _) => Some(age_ms as f64 / 1000.0),
                // The lookup has failed, so the last value stays.
                (None, FirstUnread::Unknown) => self.metrics.lag_seconds.get(labels),
                (None, _) => None,
            };
            // Without the deleted records, the lag of a stuck group would stop growing, and end its
            // alert, just when retention overtakes the group.
            let deleted = match progress.first_unread {
                FirstUnread::Absent => 0,
                _ => lag.log_start_offset.0.saturating_sub(lag.offset.0).max(0),
            };
            let labels = labels.map(str::to_owned);
            ages.extend(age.map(|age| (labels.clone(), age)));
            records.push((labels, readable.saturating_add(deleted) as f64));
        }
        self.metrics.lag_records.replace(records);
        self.metrics.lag_seconds.replace(ages);
        cache
    }
}

impl Measurement {
    /// Begins the next measurement.
    fn followed_by(
        self,
        offsets: Vec<GroupOffset>,
        mut next: UncommittedByTopic,
        left: &BTreeSet<GroupTopic>,
    ) -> Measurement {
        lag_coverage::inherit(&mut next, self.uncommitted, &offsets, left);
        Measurement { offsets, uncommitted: next, ..Measurement::default() }
    }

    /// Sums up the lag of each group in each topic in which it has an offset or a member.
    fn totals(&self, cache: &UnreadCache) -> BTreeMap<GroupTopic, Backlog> {
        let committed = self.offsets.iter().map(|it| (&it.group_id, &it.topic));
        let keys = committed.chain(self.uncommitted.keys().map(|(group, topic)| (group, topic)));
        let mut by_topic: HashMap<_, Vec<&Lag>> = HashMap::new();
        for key in keys {
            by_topic.entry(key).or_default();
        }
        for lag @ Lag { series: (group_id, topic, _), .. } in &self.lags {
            by_topic.entry((group_id, topic)).or_default().push(lag);
        }
        let with_records = self.logs.iter().map(|(name, topic)| {
            let logs = topic.partitions.iter().map(|log| log.map(range_of));
            (&**name, logs.filter(|log| may_have_records(log.as_ref())).count())
        });
        let with_records: HashMap<&str, usize> = with_records.collect();
        let totals = by_topic.into_iter().map(|((group_id, topic), lags)| {
            let partitions = lags.into_iter().map(|lag| lag.progress(cache));
            let count = with_records.get(topic.as_str());
            let total = count.map(|count| Backlog::of_topic(partitions, *count));
            ((Arc::clone(group_id), topic.clone()), total.unwrap_or(Backlog::UNKNOWN))
        });
        totals.collect()
    }

    fn latest_starts(&self) -> LatestStarts {
        let mut starts = LatestStarts::new();
        for bound in self.uncommitted.iter().flat_map(|(key, partitions)| partitions.bounds(key)) {
            let GroupOffset { group_id, topic, partition, offset, .. } = bound;
            starts.entry(group_id).or_default().push((topic, partition, offset.0));
        }
        starts
    }
}

/// Collects names. Equal ones are usually adjacent, and then needn't be sorted.
fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> BTreeSet<&'a str> {
    let mut names = Vec::from_iter(names);
    names.dedup();
    names.into_iter().collect()
}

fn range_of(log: LogOffsets) -> Range<i64> {
    log.log_start_offset.0..log.high_watermark.0
}

/// Returns the lags in the partitions whose leaders respond, largest first. The kinds of [`Reader`]
/// take turns, because abandoned groups have the largest lags.
fn ranked_lags(offsets: impl Iterator<Item = GroupOffset>, logs: &LogsByTopic) -> Vec<Lag> {
    let lags = offsets.filter_map(|progress| {
        let GroupOffset { group_id, topic, partition, offset, kind, reader } = progress;
        let TopicLogs { topic_id, partitions } = logs.get(topic.as_str())?;
        let LogOffsets { log_start_offset, high_watermark, .. } =
            (*partitions.get(usize::try_from(partition).ok()?)?)?;
        let position = match kind {
            OffsetKind::Committed => GroupPosition::Committed(offset.0),
            OffsetKind::Shared(start) => {
                let unfinished = high_watermark.0.saturating_sub(offset.max(log_start_offset).0);
                GroupPosition::Unfinished(start.0, unfinished)
            }
            // Until more records arrive, the bound says nothing.
            OffsetKind::NotAfter if offset >= high_watermark => return None,
            OffsetKind::NotAfter => GroupPosition::NotAfter(offset.0),
        };
        let id = TopicIdPartition { topic_id: *topic_id, partition };
        let series = (group_id, topic, partition);
        Some(Lag { series, offset, position, id, log_start_offset, high_watermark, reader })
    });
    let mut lags: Vec<Lag> = lags.collect();
    lags.sort_by(|a, b| {
        b.offsets_behind().cmp(&a.offsets_behind()).then_with(|| a.series.cmp(&b.series))
    });
    let mut ranks = [0; 3];
    let ranked = lags.into_iter().map(|lag| {
        let kind = match lag.reader {
            Reader::Member(_) => 0,
            Reader::Committer => 1,
            Reader::Absent => 2,
        };
        ranks[kind] += 1;
        ((lag.offsets_behind() == 0, ranks[kind], kind), lag)
    });
    ranked.collect::<BTreeMap<_, _>>().into_values().collect()
}
