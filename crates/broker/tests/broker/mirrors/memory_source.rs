//! A source cluster in memory, which a test writes to, compacts, damages and switches off.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use tidelog_broker::{
    mirror::{
        KnownGroups, Source, SourceAccess, SourceConfigs, SourceError, SourceFetch,
        SourceFetchResult, SourceFuture, SourceGroup, SourceGroupOffset, SourceLeadership,
        SourceListing, SourceOffsetKind, SourcePartition, SourceRecords, SourceTopic, Sources,
    },
    random_uuid,
};
use tidelog_protocol::batch::{builder::marker_batch, validation};
use tidelog_types::{
    BrokerId, Entry, LeaderEpoch, Offset, ProducerEpoch, ProducerId, TopicId,
    transaction_messages::{EndTxnMarker, ProducerIdAndEpoch, TransactionResult},
};
use tokio::{sync::watch, time::timeout};

use crate::{harness::NOW_MS, record_helpers::batch, three_broker_cluster::wait_until};

/// The leader epoch of a new partition.
pub const SOURCE_EPOCH: i32 = 40;

/// Clones share the cluster, and each is also a session with it.
#[derive(Clone, Default)]
pub struct MemorySource {
    cluster: Arc<Mutex<SourceCluster>>,
    changes: watch::Sender<()>,
}

/// The state of the source, which has one broker.
#[derive(Default)]
pub struct SourceCluster {
    pub id: String,
    pub topics: BTreeMap<String, Topic>,
    pub access: SourceAccess,
    /// Makes every call fail.
    pub is_down: bool,
    /// Makes the calls of the method with this name fail.
    pub failing: Option<&'static str>,
    /// Runs once, just before the groups are read.
    pub before_groups: Option<fn(&mut SourceCluster)>,
    /// Each group's offsets, by topic.
    pub groups: BTreeMap<String, BTreeMap<String, i64>>,
    /// The groups that have members, which read all topics in which they have offsets.
    pub running: BTreeSet<&'static str>,
    /// The groups whose coordinator is down.
    pub unavailable: BTreeSet<&'static str>,
    /// The bytes of all fetch responses.
    pub sent_bytes: usize,
    /// The number of lookups of log start offsets.
    pub start_lookups: usize,
    /// The records of the fetch whose response is delayed.
    held: Option<Bytes>,
}

pub struct Topic {
    pub configs: BTreeMap<String, String>,
    pub logs: Vec<SourceLog>,
    /// Omits the topic from listings, as if the user could not describe it.
    pub is_hidden: bool,
    id: TopicId,
}

#[derive(Clone, Default)]
pub struct SourceLog {
    pub start: i64,
    pub end: i64,
    /// The batches by their last offset.
    pub batches: BTreeMap<i64, Bytes>,
    /// The number of leader changes.
    pub elections: i32,
    /// The outdated high watermark of a new leader.
    pub lagging_watermark: Option<i64>,
    /// Omits the partition from fetch responses.
    pub is_stalled: bool,
    /// Omits it only from the fetches that copy it, and not from those of a comparison.
    pub is_copy_stalled: bool,
    /// Responds without records, as Kafka does while its tiered storage is slow.
    pub is_slow: bool,
    /// Cuts each response off this many bytes after its first batch.
    pub spare_bytes: Option<usize>,
    pub is_below_min_isr: bool,
    /// The first offset of each producer's open transaction.
    open: BTreeMap<ProducerId, i64>,
    aborted: Vec<(ProducerId, Range<i64>)>,
}

impl MemorySource {
    /// Returns a source whose topics have one empty partition and these settings.
    pub fn with_topics(names: &[&str], configs: &[(&str, &str)]) -> MemorySource {
        let source = MemorySource::default();
        source.change(|it| names.iter().for_each(|name| it.create_topic(name, configs)));
        source
    }

    /// Changes the cluster in one step, and wakes the fetches that wait.
    pub fn change<T>(&self, change: impl FnOnce(&mut SourceCluster) -> T) -> T {
        let result = change(&mut self.lock());
        self.changes.send_replace(());
        result
    }

    /// Like [`MemorySource::change`], for a topic's first partition.
    pub fn log<T>(&self, topic: &str, change: impl FnOnce(&mut SourceLog) -> T) -> T {
        self.change(|cluster| change(cluster.log(topic)))
    }

    /// Appends records that a fetch reads at once, but whose response is delayed. They are then
    /// lost, as in an unclean election.
    pub fn hold_fetch_of_lost_records(&self, topic: &str) {
        let end = self.log(topic, |log| log.append(&batch(&["lost"])));
        wait_until("a fetch has the records", || self.lock().held.is_some());
        self.log(topic, |log| log.truncate(end));
    }

    /// Delivers the delayed response, and waits until the broker has dropped it.
    pub fn release_fetch(&self) {
        let records = self.change(|cluster| cluster.held.take()).expect("a fetch");
        wait_until("the response is processed", || records.is_unique());
    }

    fn lock(&self) -> MutexGuard<'_, SourceCluster> {
        self.cluster.lock().expect("no panic")
    }

    fn respond<T: Send + 'static>(
        &self,
        method: &str,
        read: impl FnOnce(&mut SourceCluster) -> T,
    ) -> SourceFuture<'static, T> {
        let mut cluster = self.lock();
        let result = match cluster.is_down || cluster.failing == Some(method) {
            true => Err(SourceError(format!("the request for {method} has failed"))),
            false => Ok(read(&mut cluster)),
        };
        Box::pin(async move {
            tokio::task::yield_now().await;
            result
        })
    }
}

impl SourceCluster {
    /// Creates a topic, or replaces it with one that has another id.
    pub fn create_topic(&mut self, name: &str, configs: &[(&str, &str)]) {
        let configs = configs.iter().map(|(key, it)| ((*key).into(), (*it).into())).collect();
        let logs = vec![SourceLog::default()];
        let topic = Topic { id: random_uuid(), configs, logs, is_hidden: false };
        self.topics.insert(name.to_owned(), topic);
    }

    pub fn topic(&mut self, name: &str) -> &mut Topic {
        self.topics.get_mut(name).expect("a topic")
    }

    pub fn log(&mut self, topic: &str) -> &mut SourceLog {
        &mut self.topic(topic).logs[0]
    }

    /// Commits a group's offset in a topic's first partition.
    pub fn commit(&mut self, group: &str, topic: &str, offset: i64) {
        self.groups.entry(group.to_owned()).or_default().insert(topic.to_owned(), offset);
    }

    fn led_log(&self, wanted: &SourcePartition) -> Result<&SourceLog, SourceError> {
        let topic = self.topics.get(&*wanted.topic).filter(|it| it.id == wanted.topic_id);
        let log = topic.map(|topic| &topic.logs[wanted.partition as usize]);
        log.filter(|log| log.leader_epoch() == wanted.leader_epoch)
            .ok_or_else(|| SourceError("the topic id or the leader epoch is outdated".to_owned()))
    }

    fn read(&self, request: &SourceFetch) -> Vec<SourceFetchResult> {
        let read = |(partition, offset): &(SourcePartition, Offset)| match self.led_log(partition) {
            Ok(log) if log.is_stalled => SourceFetchResult::Omitted,
            Ok(log) if log.is_copy_stalled && !request.is_read_committed => {
                SourceFetchResult::Omitted
            }
            Ok(log) if !(log.start..=log.end).contains(&offset.0) => SourceFetchResult::OutOfRange,
            Ok(log) => SourceFetchResult::Records(log.read(offset.0, request)),
            Err(error) => SourceFetchResult::Failed(error),
        };
        request.partitions.iter().map(read).collect()
    }
}

impl SourceLog {
    /// Appends a batch, and returns its base offset.
    pub fn append(&mut self, batch: &Bytes) -> i64 {
        self.append_entry(validation::split(batch.clone()).next().expect("a batch"))
    }

    /// Appends this many batches of one record, each with its offset as the value.
    pub fn fill(&mut self, count: i64) {
        for offset in self.end..self.end + count {
            self.append(&batch(&[&format!("{offset:100}")]));
        }
    }

    pub fn append_entry(&mut self, mut entry: Entry) -> i64 {
        entry.assign_offset_and_epoch(Offset(self.end), self.leader_epoch());
        let header = entry.batch_header();
        if header.is_transactional() && !header.is_control() {
            self.open.entry(header.producer_id).or_insert(self.end);
        }
        self.end = header.next_offset().0;
        self.batches.insert(self.end - 1, [&entry.header[..], &entry.records].concat().into());
        header.base_offset.0
    }

    /// Ends a producer's transaction.
    pub fn end_transaction(&mut self, id: i64, result: TransactionResult) {
        let first = self.open.remove(&ProducerId(id)).expect("an open transaction");
        self.append_entry(marker(id, result));
        if result == TransactionResult::Abort {
            self.aborted.push((ProducerId(id), first..self.end));
        }
    }

    /// Removes the batches with these last offsets.
    pub fn compact(&mut self, offsets: &[i64]) {
        self.batches.retain(|last, _| !offsets.contains(last));
        self.aborted.retain(|(_, range)| !offsets.contains(&(range.end - 1)));
    }

    pub fn truncate(&mut self, end: i64) {
        self.batches.split_off(&end);
        self.end = end;
    }

    /// Replaces a batch of one record.
    pub fn replace(&mut self, offset: i64, batch: &Bytes) {
        let end = std::mem::replace(&mut self.end, offset);
        self.append(batch);
        self.end = end;
    }

    fn leader_epoch(&self) -> LeaderEpoch {
        LeaderEpoch(SOURCE_EPOCH + self.elections)
    }

    fn stable_end(&self) -> i64 {
        self.open.values().copied().min().unwrap_or(self.end).max(self.start)
    }

    fn read(&self, from: i64, request: &SourceFetch) -> SourceRecords {
        let high_watermark = self.lagging_watermark.unwrap_or(self.end);
        let end = if request.is_read_committed { self.stable_end() } else { high_watermark };
        let found = Vec::from_iter(self.batches.range(from..end.max(from)).map(|it| &it.1[..]));
        let first_bytes = found.first().map_or(0, |first| first.len());
        let limit = self.spare_bytes.map_or(request.bytes_max, |spare| first_bytes + spare);
        let mut batches = found.concat();
        batches.truncate(if self.is_slow { 0 } else { limit.max(first_bytes) });
        let aborted = self.aborted.iter().filter(|it| request.is_read_committed && it.1.end > from);
        SourceRecords {
            log_start_offset: Offset(self.start),
            last_stable_offset: Offset(self.stable_end().min(high_watermark)),
            high_watermark: Offset(high_watermark),
            batches: batches.into(),
            aborted: aborted.map(|(id, offsets)| (*id, Offset(offsets.start))).collect(),
        }
    }
}

/// Builds a marker whose producer and coordinator epochs are above those of a new cluster.
pub fn marker(id: i64, result: TransactionResult) -> Entry {
    let producer = ProducerIdAndEpoch { id: ProducerId(id), epoch: ProducerEpoch(9) };
    marker_batch(producer, EndTxnMarker { result, coordinator_epoch: LeaderEpoch(99) }, NOW_MS)
}

impl Sources for MemorySource {
    fn open(&self, _mirror: &str) -> Box<dyn Source> {
        Box::new(self.clone())
    }
}

impl Source for MemorySource {
    fn topics(&mut self, names: Option<Vec<Arc<str>>>) -> SourceFuture<'_, SourceListing> {
        let leadership = |log: &SourceLog| SourceLeadership {
            leader: Some(BrokerId(1)),
            leader_epoch: log.leader_epoch(),
            replicas: 3,
            in_sync: if log.is_below_min_isr { 0 } else { 3 },
        };
        self.respond("topics", |cluster| {
            let visible = cluster.topics.iter().filter(|(_, it)| !it.is_hidden || names.is_some());
            let topics = visible.map(|(name, topic)| {
                let partitions = topic.logs.iter().map(leadership).collect();
                let found =
                    Some(SourceTopic { id: topic.id, partitions }).filter(|_| !topic.is_hidden);
                (Arc::from(name.as_str()), found.ok_or(SourceError("it is denied".to_owned())))
            });
            let wanted = topics.filter(|(name, _)| names.iter().all(|it| it.contains(name)));
            SourceListing { cluster_id: cluster.id.clone(), topics: wanted.collect() }
        })
    }

    fn configs(
        &mut self,
        topics: Vec<Arc<str>>,
    ) -> SourceFuture<'_, Vec<Result<SourceConfigs, SourceError>>> {
        self.respond("configs", |cluster| {
            let configs = |name: &str| {
                cluster.topics.get(name).map(|it| SourceConfigs {
                    values: it.configs.clone(),
                    ..SourceConfigs::default()
                })
            };
            topics
                .iter()
                .map(|name| configs(name).ok_or(SourceError("it is gone".into())))
                .collect()
        })
    }

    fn offsets(
        &mut self,
        kind: SourceOffsetKind,
        partitions: Vec<SourcePartition>,
    ) -> SourceFuture<'_, Vec<Result<Offset, SourceError>>> {
        let look_up = |log: &SourceLog| match kind {
            SourceOffsetKind::Start => Ok(Offset(log.start)),
            _ if log.lagging_watermark.is_some() => Err(SourceError("OFFSET_NOT_AVAILABLE".into())),
            SourceOffsetKind::Stable => Ok(Offset(log.stable_end())),
            SourceOffsetKind::End => Ok(Offset(log.end)),
        };
        self.respond("offsets", |cluster| {
            cluster.start_lookups += usize::from(kind == SourceOffsetKind::Start);
            partitions.iter().map(|it| cluster.led_log(it).and_then(look_up)).collect()
        })
    }

    fn fetch(&mut self, request: SourceFetch) -> SourceFuture<'_, Vec<SourceFetchResult>> {
        let is_idle = |result: &SourceFetchResult| match result {
            SourceFetchResult::Records(records) => records.batches.is_empty(),
            other => *other == SourceFetchResult::Omitted,
        };
        Box::pin(async move {
            let mut changes = self.changes.subscribe();
            if self.lock().read(&request).iter().all(is_idle) {
                let _ = timeout(request.wait / 10, changes.changed()).await;
            }
            let results = self.respond("fetch", |cluster| cluster.read(&request)).await?;
            for result in &results {
                if let SourceFetchResult::Records(records) = result {
                    self.lock().sent_bytes += records.batches.len();
                }
            }
            if let Some(SourceFetchResult::Records(records)) = results.first()
                && records.batches.ends_with(b"lost\0")
            {
                self.lock().held = Some(records.batches.clone());
                while self.lock().held.is_some() {
                    let _ = changes.changed().await; // this session has a sender
                }
            }
            Ok(results)
        })
    }

    fn groups(&mut self, known: KnownGroups) -> SourceFuture<'_, Vec<SourceGroup>> {
        let offset = |(topic, offset): (&String, &i64)| SourceGroupOffset {
            topic: topic.clone(),
            partition: 0,
            offset: Offset(*offset),
            metadata: String::new(),
        };
        self.respond("groups", |cluster| {
            cluster.before_groups.take().into_iter().for_each(|change| change(cluster));
            let mut groups = BTreeMap::from_iter(known.into_keys().map(|id| (id, BTreeMap::new())));
            groups.extend(cluster.groups.clone());
            groups.retain(|id, _| !cluster.unavailable.contains(id.as_str()));
            let groups = groups.iter().map(|(id, offsets)| SourceGroup {
                id: id.clone(),
                offsets: offsets.iter().map(offset).collect(),
                read_topics: offsets
                    .keys()
                    .filter(|_| cluster.running.contains(id.as_str()))
                    .cloned()
                    .collect(),
                may_read_any_topic: offsets.is_empty() && cluster.running.contains(id.as_str()),
                ..SourceGroup::default()
            });
            groups.collect()
        })
    }

    fn access(&mut self) -> SourceFuture<'_, SourceAccess> {
        self.respond("access", |cluster| cluster.access.clone())
    }
}
