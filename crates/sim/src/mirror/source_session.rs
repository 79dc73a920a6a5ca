//! The sessions through which nodes read the simulated source. Calls take time, and may fail.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use rand::Rng as _;
use tidelog_base::lock;
use tidelog_broker::mirror::{
    KnownGroups, Source, SourceAccess, SourceConfigs, SourceError, SourceFetch, SourceFetchResult,
    SourceFuture, SourceGroup, SourceGroupOffset, SourceLeadership, SourceListing,
    SourceOffsetKind, SourcePartition, SourceTopic, Sources,
};
use tidelog_protocol::batch::validation;
use tidelog_types::Offset;
use tokio::time::{Instant, sleep};

use super::{
    early_consumer::EARLY_GROUP,
    source_cluster::{GROUP, INPUT, KEYED, LATE, SourceCluster},
    source_log::{DELETE_RETENTION_MS, SourceLog},
};
use crate::{
    logging,
    planted_bugs::mirrors::{tamper_fetch_offset, tamper_listed_offset},
    situation_coverage::{Situation, reach},
};

/// The interval at which a waiting fetch looks for records.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A handle to the source.
#[derive(Clone)]
pub struct SourceSession(pub Arc<Mutex<SourceCluster>>);

impl SourceSession {
    pub fn new(seed: u64) -> SourceSession {
        SourceSession(Arc::new(Mutex::new(SourceCluster::new(seed))))
    }

    /// Delays a request and its response. The source goes on changing meanwhile.
    fn call<'a, T: Send + 'a>(
        &'a self,
        respond: impl FnOnce(&mut SourceCluster) -> T + Send + 'a,
    ) -> SourceFuture<'a, T> {
        Box::pin(async move {
            self.transmit().await?;
            let response = respond(&mut lock(&self.0));
            self.transmit().await.map(|()| response)
        })
    }

    async fn transmit(&self) -> Result<(), SourceError> {
        let (delay_ms, fails) = {
            let SourceCluster { random, failure_percent, down_until, .. } = &mut *lock(&self.0);
            let fails = random.random_ratio(*failure_percent, 200) || logging::now() < *down_until;
            let most_ms = if fails || random.random_ratio(1, 30) { 200 } else { 8 };
            (random.random_range(0..most_ms), fails)
        };
        sleep(Duration::from_millis(delay_ms)).await;
        if fails { Err(SourceError("the connection has failed".to_owned())) } else { Ok(()) }
    }
}

impl Sources for SourceSession {
    fn open(&self, _: &str) -> Box<dyn Source> {
        Box::new(self.clone())
    }
}

impl Source for SourceSession {
    fn topics(&mut self, names: Option<Vec<Arc<str>>>) -> SourceFuture<'_, SourceListing> {
        self.call(move |source| {
            let topics = source.topics.iter().map(|(name, &(id, count))| {
                let logs = (0..count).map(|partition| &source.logs[&(id, partition)]);
                let partitions = logs.map(|log| SourceLeadership {
                    leader: Some(log.leader),
                    leader_epoch: log.leader_epoch,
                    replicas: 3,
                    in_sync: 3,
                });
                (Arc::from(*name), Ok(SourceTopic { id, partitions: partitions.collect() }))
            });
            let topics =
                topics.filter(|(name, _)| names.as_ref().is_none_or(|it| it.contains(name)));
            SourceListing { cluster_id: "source".to_owned(), topics: topics.collect() }
        })
    }

    fn configs(
        &mut self,
        topics: Vec<Arc<str>>,
    ) -> SourceFuture<'_, Vec<Result<SourceConfigs, SourceError>>> {
        self.call(move |_| {
            topics
                .iter()
                .map(|topic| {
                    Ok(SourceConfigs { values: configs(topic), ..SourceConfigs::default() })
                })
                .collect()
        })
    }

    fn offsets(
        &mut self,
        kind: SourceOffsetKind,
        partitions: Vec<SourcePartition>,
    ) -> SourceFuture<'_, Vec<Result<Offset, SourceError>>> {
        let look_up = move |log: &SourceLog| match kind {
            SourceOffsetKind::Start => Ok(log.start),
            _ if logging::now() < log.outdated_end.1 => {
                Err(SourceError("the high watermark is outdated".to_owned()))
            }
            SourceOffsetKind::Stable => Ok(log.stable_end()),
            SourceOffsetKind::End => Ok(log.end),
        };
        self.call(move |source| {
            let offset_of = |it: &SourcePartition| {
                look_up(led(source, it)?).map(|offset| tamper_listed_offset(&it.topic, offset))
            };
            partitions.iter().map(offset_of).collect()
        })
    }

    fn fetch(&mut self, request: SourceFetch) -> SourceFuture<'_, Vec<SourceFetchResult>> {
        Box::pin(async move {
            let deadline = Instant::now() + request.wait;
            let must_wait = |source: &SourceCluster| {
                request.partitions.iter().all(|(partition, from)| {
                    led(source, partition).is_ok_and(|log| {
                        (log.start..=log.end).contains(from)
                            && log.batches_from(*from).next().is_none()
                    })
                })
            };
            while Instant::now() < deadline && must_wait(&lock(&self.0)) {
                sleep(POLL_INTERVAL).await;
            }
            self.call(|source| fetch(source, &request)).await
        })
    }

    fn groups(&mut self, known: KnownGroups) -> SourceFuture<'_, Vec<SourceGroup>> {
        self.call(move |source| {
            let in_input = |partition, offset| SourceGroupOffset {
                topic: INPUT.to_owned(),
                partition,
                offset,
                metadata: String::new(),
            };
            let offsets = source.offsets.iter().filter(|(id, _)| source.exists(**id));
            let application = SourceGroup {
                id: GROUP.to_owned(),
                offsets: offsets
                    .map(|(&(_, partition), &offset)| in_input(partition, offset))
                    .collect(),
                pending_topics: source
                    .has_pending_offsets()
                    .then(|| INPUT.to_owned())
                    .into_iter()
                    .collect(),
                ..SourceGroup::default()
            };
            let offsets = vec![in_input(0, Offset::ZERO)];
            let early =
                SourceGroup { id: EARLY_GROUP.to_owned(), offsets, ..SourceGroup::default() };
            let exists = |it: &SourceGroup| !it.offsets.is_empty() || !it.pending_topics.is_empty();
            [application, early]
                .into_iter()
                .filter(|it| exists(it) || known.contains_key(&it.id))
                .collect()
        })
    }

    fn access(&mut self) -> SourceFuture<'_, SourceAccess> {
        self.call(|_| SourceAccess::default())
    }
}

fn configs(topic: &str) -> BTreeMap<String, String> {
    let configs = [
        ("segment.bytes", "8192".to_owned()),
        ("file.delete.delay.ms", "100".to_owned()),
        ("cleanup.policy", if topic == KEYED { "compact" } else { "delete" }.to_owned()),
        ("min.cleanable.dirty.ratio", "0.1".to_owned()),
        ("delete.retention.ms", DELETE_RETENTION_MS.to_string()),
        ("retention.ms", if topic == LATE { "300" } else { "-1" }.to_owned()),
    ];
    configs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// Returns a partition's log, if a request names its topic id and its leader epoch.
fn led<'a>(source: &'a SourceCluster, it: &SourcePartition) -> Result<&'a SourceLog, SourceError> {
    let (id, log) = ((it.topic_id, it.partition), &source.logs[&(it.topic_id, it.partition)]);
    let is_current = source.exists(id) && log.leader_epoch == it.leader_epoch;
    is_current.then_some(log).ok_or_else(|| SourceError("the leader has changed".to_owned()))
}

fn fetch(source: &mut SourceCluster, request: &SourceFetch) -> Vec<SourceFetchResult> {
    let (mut room, mut is_first) = (request.bytes_max, true);
    if source.random.random_ratio(1, 3) {
        room = source.random.random_range(0..2000);
    }
    let read = |(partition, from): &(SourcePartition, Offset)| {
        let is_omitted = source.random.random_ratio(source.failure_percent, 100);
        let log = match led(source, partition) {
            _ if is_omitted => return SourceFetchResult::Omitted,
            _ if source.unreadable_topic == Some(&*partition.topic) => {
                return SourceFetchResult::Failed(SourceError("the disk has failed".to_owned()));
            }
            Err(error) => return SourceFetchResult::Failed(error),
            Ok(log) if (log.start..=log.end).contains(from) => log,
            Ok(_) => return SourceFetchResult::OutOfRange,
        };
        let from = tamper_fetch_offset(*from);
        let records = log.read(from, (room, is_first), request.is_read_committed, logging::now());
        let whole: usize = validation::split(records.batches.clone()).map(|it| it.len()).sum();
        if whole < records.batches.len() {
            reach(Situation::SourceBatchCutOff);
        }
        if records.high_watermark < log.copied_end.min(log.end) {
            reach(Situation::SourceWatermarkFell);
        }
        room = room.saturating_sub(records.batches.len());
        is_first &= records.batches.is_empty();
        SourceFetchResult::Records(records)
    };
    request.partitions.iter().map(read).collect()
}
