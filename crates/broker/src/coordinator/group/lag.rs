//! How far groups are behind, in records and in seconds: measured now and then on a thread of its
//! own, never when an offset is committed.
//!
//! There are no more series than a setting allows: those with the most records to come are shown.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    thread,
};

use crossbeam::channel::{Receiver, Sender, bounded};
use prometheus::{GaugeVec, IntGaugeVec};
use tidelog_peers::{LogOffsets, OffsetsQuery};
use tidelog_types::{Clock, Offset, TopicIdPartition};
use tokio::runtime::{Builder, Runtime};

use super::log_offsets;
use crate::{
    lifecycle::Cluster, metrics::groups::GroupMetrics, partition::replica_manager::ReplicaManager,
};

/// Offsets of all groups that one measurement looks at.
pub(crate) const OFFSETS_MAX: usize = 100_000;

/// How far one group has come in one partition.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Progress {
    /// The group.
    pub group_id: Arc<str>,
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The next record to consume.
    pub offset: Offset,
}

/// The way to the thread, which ends with it. What finds the thread at work is dropped.
pub(crate) type Measurements = Sender<Vec<Progress>>;

/// The thread's own.
pub(crate) struct LagMeter {
    pub replicas: Arc<ReplicaManager>,
    /// `None` on a single node.
    pub cluster: Option<Arc<Cluster>>,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<GroupMetrics>,
    /// Series of each metric. `group.lag.metrics.max`
    pub series_max: usize,
}

/// A group's place, as metrics name it.
type Series = (Arc<str>, String, i32);

/// The first record to come and when it was written, as long as it is the first.
pub(crate) type Known = BTreeMap<Series, (Offset, i64)>;

/// One series, measured.
pub(crate) struct Lag {
    series: Series,
    /// The first record to come. Those before the log's start were deleted: nobody consumes them.
    next: Offset,
    /// From the committed offset on, as Kafka's tools count them.
    records: i64,
    id: TopicIdPartition,
    high_watermark: Offset,
}

impl LagMeter {
    /// Starts the thread.
    ///
    /// # Errors
    /// When the system gives none.
    pub fn start(self) -> io::Result<Measurements> {
        let (measurements, queue) = bounded(1);
        let runtime = Builder::new_current_thread().enable_time().build()?;
        let run = move || self.run(&runtime, &queue);
        thread::Builder::new().name("group-lag".to_owned()).spawn(run)?;
        Ok(measurements)
    }

    fn run(&self, runtime: &Runtime, queue: &Receiver<Vec<Progress>>) {
        let (mut shown, mut known) = (BTreeSet::new(), Known::new());
        for progress in queue {
            let lags = runtime.block_on(self.lags(progress));
            known = runtime.block_on(self.show(&lags, &known));
            let now: BTreeSet<Series> = lags.into_iter().map(|lag| lag.series).collect();
            for gone in shown.difference(&now) {
                self.hide(gone);
            }
            shown = now;
        }
    }

    /// The greatest lags.
    pub(crate) async fn lags(&self, progress: Vec<Progress>) -> Vec<Lag> {
        let topics = Arc::clone(&self.replicas.topics());
        let progress = progress.into_iter().filter_map(|progress| {
            let topic_id = topics.named(&progress.topic).ok()?.id;
            Some((TopicIdPartition { topic_id, partition: progress.partition }, progress))
        });
        let progress: Vec<_> = progress.collect();
        let ids: BTreeSet<TopicIdPartition> = progress.iter().map(|(id, _)| *id).collect();
        let results = self.query(ids.iter().map(|id| (*id, None))).await;
        let offsets: BTreeMap<_, _> = ids.into_iter().zip(results).collect();
        let lags = progress.into_iter().filter_map(|(id, progress)| {
            let Progress { group_id, topic, partition, offset } = progress;
            let LogOffsets { log_start_offset, high_watermark, .. } = offsets[&id]?;
            let records = high_watermark.0.saturating_sub(offset.0).max(0);
            let series = (group_id, topic, partition);
            Some(Lag { series, next: offset.max(log_start_offset), records, id, high_watermark })
        });
        let mut lags: Vec<Lag> = lags.collect();
        lags.sort_by(|a, b| b.records.cmp(&a.records).then_with(|| a.series.cmp(&b.series)));
        lags.truncate(self.series_max);
        lags
    }

    /// When the first unread record of each lag was written, as far as that can be found out now.
    async fn timestamps(&self, lags: &[Lag], known: &Known) -> Known {
        let (mut timestamps, mut missing) = (Known::new(), Vec::new());
        for lag in lags.iter().filter(|lag| !lag.is_over()) {
            match known.get(&lag.series).filter(|(next, _)| *next == lag.next) {
                Some(timestamp) => _ = timestamps.insert(lag.series.clone(), *timestamp),
                None => missing.push(lag),
            }
        }
        let results = self.query(missing.iter().map(|lag| (lag.id, Some(lag.next)))).await;
        timestamps.extend(missing.into_iter().zip(results).filter_map(|(lag, offsets)| {
            Some((lag.series.clone(), (lag.next, offsets?.timestamp_ms?)))
        }));
        timestamps
    }

    async fn query(
        &self,
        queries: impl Iterator<Item = (TopicIdPartition, Option<Offset>)>,
    ) -> Vec<Option<LogOffsets>> {
        let queries = queries.map(|(id, timestamp_at)| OffsetsQuery { id, timestamp_at });
        let queries: Vec<_> = queries.collect();
        log_offsets::query(&self.replicas, self.cluster.as_ref(), &queries).await
    }

    /// Shows them. Returns what need not be found out again.
    pub(crate) async fn show(&self, lags: &[Lag], known: &Known) -> Known {
        let known = self.timestamps(lags, known).await;
        let now_ms = self.clock.wall_ms();
        for lag in lags {
            let written_ms = known.get(&lag.series).map(|(_, written_ms)| *written_ms);
            let (records, lag_seconds) = self.gauges();
            let partition = lag.series.2.to_string();
            let labels = [&*lag.series.0, lag.series.1.as_str(), partition.as_str()];
            records.with_label_values(&labels).set(lag.records);
            let seconds = |ms: i64| now_ms.saturating_sub(ms).max(0) as f64 / 1000.0;
            match written_ms {
                // A record without a time has no age. What was shown is of an earlier one, if any.
                Some(..0) => _ = lag_seconds.remove_label_values(&labels),
                Some(ms) => lag_seconds.with_label_values(&labels).set(seconds(ms)),
                None if lag.is_over() => lag_seconds.with_label_values(&labels).set(0.0),
                None => {}
            }
        }
        known
    }

    fn hide(&self, (group_id, topic, partition): &Series) {
        let (records, seconds) = self.gauges();
        let partition = partition.to_string();
        let labels = [&**group_id, topic.as_str(), partition.as_str()];
        // One that was never set is not there.
        let _ = records.remove_label_values(&labels);
        let _ = seconds.remove_label_values(&labels);
    }

    fn gauges(&self) -> (&IntGaugeVec, &GaugeVec) {
        (&self.metrics.lag_records, &self.metrics.lag_seconds)
    }
}

impl Lag {
    /// Whether nothing is left to consume.
    fn is_over(&self) -> bool {
        self.next >= self.high_watermark
    }
}
