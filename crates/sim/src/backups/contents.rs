//! Reads a restore point from the store, as the consumers of a restored cluster would see it.

use std::{collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use tidelog_coordinator::{
    GroupRecord,
    transaction::{TransactionRecord, request::TransactionState},
};
use tidelog_metadata::{MetadataImage, image::backup::PreparedCommit, is_internal_topic};
use tidelog_protocol::batch::validation;
use tidelog_remote::{keys, log_copy::LogCopy, pack, restore_point::RestorePoint};
use tidelog_types::{
    Entry, Offset, TopicIdPartition,
    backup::{PackRange, PointName},
    remote_log::ObjectId,
    transaction_messages::{EndTxnMarker, OpenTransaction, TransactionResult, TransactionVersion},
};

use crate::{
    consumer_group::OFFSETS_TOPIC,
    tiering::{StoreModel, store::Store},
    transactions::{
        STATE_TOPIC,
        model::{log_tail::records, transaction_index::producer_of},
    },
    violation::{Check, ensure},
};

/// A batch with records, and whether a `read_committed` consumer gets it.
pub type DecidedBatch = (Entry, TransactionResult);

/// The offset and the value of each key's last record, without the deleted keys.
pub type LatestValues = BTreeMap<Bytes, (Offset, Bytes)>;

/// A point with its records.
pub struct PointContents {
    pub name: PointName,
    pub point: RestorePoint,
    /// The partitions that were copied up to their cuts.
    pub logs: BTreeMap<TopicIdPartition, Rc<LogContents>>,
    /// The committed offsets and their metadata, by group, topic and partition.
    pub offsets: BTreeMap<(String, String, i32), (Offset, String)>,
}

/// One partition of a point.
pub struct LogContents {
    pub is_compacted: bool,
    /// The offset from which the log has no gap.
    pub start: Offset,
    pub end: Offset,
    pub batches: Vec<DecidedBatch>,
    /// The results of the transactions that have no marker in the point.
    pub open: Vec<TransactionResult>,
    /// The prepared commits of the topic. A partial point has none.
    pub commits: Vec<PreparedCommit>,
}

/// Reads points, and decodes each piece only once.
#[derive(Default)]
pub struct PointReader(BTreeMap<(ObjectId, u64), Vec<Entry>>);

impl PointReader {
    /// Reads the newest point of `metadata`. Logs that are as in `previous` are shared with it.
    pub fn read(
        &mut self,
        (name, point): (PointName, RestorePoint),
        previous: Option<&PointContents>,
        metadata: &MetadataImage,
        objects: &mut StoreModel,
    ) -> PointContents {
        let (mut logs, mut offsets, mut commits) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
        let topic_of = |id: TopicIdPartition| point.topics[&id.topic_id].name.as_str();
        let mut copied = Vec::from_iter(point.partitions().filter(|(_, it)| it.failure.is_none()));
        copied.sort_by_key(|(id, _)| topic_of(*id) != STATE_TOPIC);
        for (id, backup) in copied {
            let (topic, copy) = (topic_of(id), &backup.copy);
            let own = commits.iter().filter(|(name, _)| name == topic).map(|(_, commit)| *commit);
            let own: Vec<PreparedCommit> = own.collect();
            let unchanged = previous.and_then(|it| {
                let log = it.logs.get(&id).filter(|log| log.commits == own)?;
                (it.point.partition(id)?.copy == *copy).then(|| Rc::clone(log))
            });
            let log = unchanged.unwrap_or_else(|| {
                let entries = self.read_log(id, copy, metadata, objects);
                Rc::new(LogContents::new(id, copy, entries, is_compacted(metadata, topic), own))
            });
            match topic {
                STATE_TOPIC if name.is_complete => {
                    let is_outdated = point.topics[&id.topic_id].outdated.contains(&id.partition);
                    let prepared = prepared_commits(&log).into_iter();
                    commits.extend(
                        prepared
                            .filter(|it| !is_outdated || it.1.version == TransactionVersion::V2),
                    );
                }
                OFFSETS_TOPIC if name.is_complete => offsets.extend(committed_offsets(&log)),
                _ => {}
            }
            logs.insert(id, log);
        }
        PointContents { name, point, logs, offsets }
    }

    /// Returns the batches of a copy. Those of its remote log come with their results.
    fn read_log(
        &mut self,
        id: TopicIdPartition,
        copy: &LogCopy,
        metadata: &MetadataImage,
        objects: &mut StoreModel,
    ) -> Vec<(Entry, Option<TransactionResult>)> {
        let state = metadata.remote().store().expect("a cluster with a point must have a prefix");
        let remote = objects.batches_of(metadata, id, copy.remote.unwrap_or_default());
        let mut entries = Vec::from_iter(remote.into_iter().map(|(it, result)| (it, Some(result))));
        for range in copy.pieces.iter().map(|piece| piece.range) {
            let read = || read_piece(&objects.store, &state.prefix, range);
            let piece = self.0.entry((range.pack, range.position)).or_insert_with(read).iter();
            let kept = piece.filter(|it| it.batch_header().next_offset() > copy.start);
            entries.extend(kept.map(|entry| (entry.clone(), None)));
        }
        entries
    }
}

impl PointContents {
    /// Returns the name of a partition's topic.
    pub fn topic_of(&self, id: TopicIdPartition) -> &str {
        &self.point.topics[&id.topic_id].name
    }

    /// Returns the partitions that differ from those of `previous`.
    pub fn changed_since<'a>(
        &'a self,
        previous: Option<&'a PointContents>,
    ) -> impl Iterator<Item = (TopicIdPartition, &'a LogContents)> {
        let changed = self.logs.iter().filter(move |(id, log)| {
            previous.and_then(|it| it.logs.get(id)).is_none_or(|old| !Rc::ptr_eq(old, log))
        });
        changed.map(|(id, log)| (*id, &**log))
    }

    /// Returns how much a restore of this point would test.
    pub fn interest(&self, previous: Option<&PointContents>) -> f64 {
        let changed = self.changed_since(previous);
        let logs = changed.filter(|(id, _)| !is_internal_topic(self.topic_of(*id)));
        let weights = logs.map(|(_, log)| match log.open.contains(&TransactionResult::Commit) {
            true => 10,
            false => usize::from(!log.batches.is_empty()) + log.open.len().min(1),
        });
        weights.sum::<usize>() as f64
    }
}

impl LogContents {
    fn new(
        id: TopicIdPartition,
        copy: &LogCopy,
        entries: Vec<(Entry, Option<TransactionResult>)>,
        is_compacted: bool,
        commits: Vec<PreparedCommit>,
    ) -> LogContents {
        let mut start = copy.remote.map_or(copy.start, |remote| remote.start);
        let (mut end, mut batches, mut open) = (None, Vec::new(), BTreeMap::new());
        for (entry, known) in entries {
            let header = entry.batch_header();
            let is_next = end.is_none_or(|end| end <= header.base_offset);
            ensure!(Check::PointRecords, is_next, "{id}: {header:?} overlaps in {copy:?}");
            if !is_compacted && header.base_offset > end.unwrap_or(start) {
                start = header.base_offset;
            }
            end = Some(header.next_offset());
            if let Some(marker) = EndTxnMarker::in_batch(&entry) {
                let (_, positions) = open.remove(&header.producer_id).unzip();
                decide(&mut batches, positions.unwrap_or_default(), marker.result);
            } else if header.records_count > 0 {
                if header.is_transactional() && known.is_none() {
                    let (producer, first_offset) = (producer_of(&header), header.base_offset);
                    let first = (OpenTransaction { producer, first_offset }, Vec::new());
                    open.entry(producer.id).or_insert(first).1.push(batches.len());
                }
                batches.push((entry, known.unwrap_or(TransactionResult::Commit)));
            }
        }
        let end = end.unwrap_or(start);
        ensure!(Check::PointRecords, end == copy.end, "{id}: {copy:?} has batches up to {end}");
        let open = open.into_values().map(|(transaction, positions)| {
            let result = PreparedCommit::outcome(&commits, id.partition, transaction);
            decide(&mut batches, positions, result);
            result
        });
        let open = open.collect();
        LogContents { is_compacted, start, end, batches, open, commits }
    }
}

/// Returns the result of compacting these batches.
pub fn latest_values(batches: &[DecidedBatch]) -> LatestValues {
    let mut values = LatestValues::new();
    let committed = batches.iter().filter(|(_, result)| *result == TransactionResult::Commit);
    for record in committed.flat_map(|(batch, _)| records(batch)) {
        let key = record.key.expect("a record of a compacted topic must have a key");
        match record.value {
            Some(value) => values.insert(key, (record.info.offset, value)),
            None => values.remove(&key),
        };
    }
    values
}

/// Returns the first key that differs, with its offsets in both.
pub fn first_difference(
    one: &LatestValues,
    other: &LatestValues,
) -> Option<(Bytes, [Option<Offset>; 2])> {
    let key = one.keys().chain(other.keys()).find(|key| one.get(*key) != other.get(*key))?;
    Some((key.clone(), [one, other].map(|values| values.get(key).map(|(offset, _)| *offset))))
}

/// Reads an object that a committed point needs.
pub fn read_object(store: &Store, key: &str) -> Bytes {
    let object = store.object(key);
    ensure!(Check::PointObjects, object.is_some(), "{key} is missing");
    object.unwrap_or_default()
}

fn read_piece(store: &Store, prefix: &str, range: PackRange) -> Vec<Entry> {
    let pack = read_object(store, &keys::pack(prefix, range.pack));
    let bytes = pack.slice(range.position as usize..(range.position + range.bytes) as usize);
    let entries = Vec::from_iter(validation::split(bytes.clone()));
    let is_intact = |it: &Entry| it.batch_header().crc == validation::crc(&it.header, &it.records);
    let is_valid = pack::verify(&range, &bytes).is_ok() && entries.iter().all(is_intact);
    ensure!(Check::PointRecords, is_valid, "{range:?} is damaged");
    entries
}

fn decide(batches: &mut [DecidedBatch], positions: Vec<usize>, result: TransactionResult) {
    positions.into_iter().for_each(|position| batches[position].1 = result);
}

fn is_compacted(metadata: &MetadataImage, topic: &str) -> bool {
    let mut configs = metadata.configs().topic(topic);
    configs.any(|(key, value)| key == "cleanup.policy" && value == "compact")
}

/// Returns each partition of a prepared commit, with the name of its topic.
fn prepared_commits(log: &LogContents) -> Vec<(String, PreparedCommit)> {
    let mut commits = Vec::new();
    for (key, (_, value)) in latest_values(&log.batches) {
        let record = TransactionRecord::decode(&key, Some(&value));
        let metadata = record.expect("a coordinator's record must decode").value;
        let Some(prepared) = metadata.filter(|it| it.state == TransactionState::PrepareCommit)
        else {
            continue;
        };
        let (producer, version) = (prepared.producer, prepared.version);
        commits.extend(prepared.partitions.iter().map(|it| {
            (it.topic.to_string(), PreparedCommit { partition: it.partition, producer, version })
        }));
    }
    commits
}

fn committed_offsets(
    log: &LogContents,
) -> impl Iterator<Item = ((String, String, i32), (Offset, String))> {
    latest_values(&log.batches).into_iter().filter_map(|(key, (_, value))| {
        match GroupRecord::decode(&key, Some(&value)).expect("a coordinator's record must decode") {
            GroupRecord::OffsetCommit { group_id, topic, partition, value: Some(it) } => Some((
                (group_id.to_string(), topic.to_string(), partition),
                (it.offset, it.metadata),
            )),
            _ => None,
        }
    })
}
