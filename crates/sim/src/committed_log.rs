//! The committed log of one partition, and which of its records a replica may have removed.

use std::{
    collections::BTreeMap,
    fmt::{self, Arguments},
    ops::Range,
    time::Duration,
};

use tidelog_protocol::batch::{compaction_rewrite, validation};
use tidelog_types::{
    BatchHeader, BrokerId, Entry, Offset, ProducerEpoch, ProducerId,
    transaction_messages::{EndTxnMarker, OpenTransaction, TransactionResult},
};

use crate::{
    libc_overrides,
    records::{BatchId, Key, Record},
    scenario_config::{Cleanup, DELETE_RETENTION, RETENTION, RETENTION_BYTES},
    situation_coverage::{Situation, reach},
    transactions::model::transaction_index::TransactionIndex,
    violation::{Check, ensure},
};

/// An upper bound on the bytes of the markers that a replica has and that aren't committed.
const UNCOMMITTED_MARKER_BYTES_MAX: i64 = 1 << 10;

/// The checker's model of one partition: the batches that producers sent, and those that were
/// committed. Compaction and retention remove nothing from the model.
pub struct CommittedLog {
    name: String,
    cleanup: Cleanup,
    /// Batches by producer, epoch and base sequence.
    sent: BTreeMap<(ProducerId, ProducerEpoch, i32), (BatchId, BatchHeader)>,
    /// Bytes of the batches that were sent and are not committed.
    uncommitted_bytes: i64,
    /// Batches below the high watermark, by base offset.
    committed: BTreeMap<Offset, CommittedBatch>,
    /// The end offset of `committed`. It is below `high_watermark` only while no replica that
    /// reports that high watermark can read its log.
    pub committed_end: Offset,
    /// The highest high watermark that any replica has reported.
    pub high_watermark: Offset,
    /// The highest log start offset of any replica, or of the remote log if there is one.
    pub log_start_offset: Offset,
    /// The highest offset of any DeleteRecords request.
    pub deletable_below: Offset,
    acknowledged: BTreeMap<Offset, BatchId>,
    pub acknowledged_end: Offset,
    /// Each producer's next record number.
    next_records: BTreeMap<ProducerId, i32>,
    /// The offset of each batch without idempotence, by its producer and first record.
    unsequenced: BTreeMap<(ProducerId, i32), Offset>,
    /// Each producer's first record number that retention has not deleted.
    first_retained: BTreeMap<ProducerId, i32>,
    /// The last record of each key, if the topic is compacted. A transaction's records count once
    /// it has committed.
    latest: BTreeMap<Key, (Offset, Record)>,
    pub transactions: TransactionIndex,
}

struct CommittedBatch {
    header: BatchHeader,
    content: Content,
    committed_at: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    Records(BatchId),
    Marker(EndTxnMarker),
}

/// The true time, and by how much a drifting clock may be ahead of it.
#[derive(Debug, Clone, Copy, Default)]
pub struct TrueTime {
    pub now: Duration,
    pub drift_max: Duration,
}

impl CommittedLog {
    pub fn new(name: String, cleanup: Cleanup) -> CommittedLog {
        CommittedLog {
            name,
            cleanup,
            sent: BTreeMap::new(),
            uncommitted_bytes: 0,
            committed: BTreeMap::new(),
            committed_end: Offset::ZERO,
            high_watermark: Offset::ZERO,
            log_start_offset: Offset::ZERO,
            deletable_below: Offset::ZERO,
            acknowledged: BTreeMap::new(),
            acknowledged_end: Offset::ZERO,
            next_records: BTreeMap::new(),
            unsequenced: BTreeMap::new(),
            first_retained: BTreeMap::new(),
            latest: BTreeMap::new(),
            transactions: TransactionIndex::default(),
        }
    }

    /// Records that a producer sent a batch, possibly as a retry.
    pub fn send(&mut self, batch_id: BatchId, header: BatchHeader) {
        if self.sent.insert(sequence_of(&header), (batch_id, header)).is_none() {
            self.uncommitted_bytes += header.batch_bytes();
        }
    }

    /// Records that a producer received a successful response for a batch.
    pub fn acknowledge(&mut self, base_offset: Offset, batch_id: BatchId) {
        if base_offset < self.committed_end {
            self.check_acknowledged(base_offset, batch_id);
        }
        self.acknowledged.insert(base_offset, batch_id);
        self.acknowledged_end = self.acknowledged_end.max(base_offset.plus(batch_id.count.into()));
    }

    pub fn is_compacted(&self) -> bool {
        self.cleanup == Cleanup::Compact
    }

    /// Whether the checks of compaction and of retention by size need not know every batch's fate.
    pub fn allows_lost_batches(&self) -> bool {
        matches!(self.cleanup, Cleanup::Keep | Cleanup::Age)
    }

    pub fn acknowledged_batches(&self) -> usize {
        self.acknowledged.len()
    }

    /// Whether this record of a producer was committed and retention has deleted it since.
    pub fn has_expired(&self, producer: ProducerId, record: i32) -> bool {
        self.first_retained.get(&producer).is_some_and(|first| record < *first)
    }

    /// Appends the next batch below a replica's high watermark.
    pub fn commit(&mut self, header: BatchHeader, marker: Option<EndTxnMarker>, now: Duration) {
        let (offset, end) = (header.base_offset, self.committed_end);
        ensure!(Check::SameRecords, offset == end, "{self}: no batch has offsets {end}..{offset}");
        let content = match marker {
            Some(marker) => self.commit_marker(&header, marker),
            None => self.commit_records(&header),
        };
        self.committed_end = header.next_offset();
        self.committed.insert(offset, CommittedBatch { header, content, committed_at: now });
    }

    fn commit_records(&mut self, header: &BatchHeader) -> Content {
        let offset = header.base_offset;
        let sent = self.sent.get(&sequence_of(header)).filter(|(_, sent)| sent.crc == header.crc);
        ensure!(Check::SameRecords, sent.is_some(), "{self}: no producer sent {header:?}");
        let (batch_id, _) = *sent.expect("a committed batch must have been sent by a producer");
        self.uncommitted_bytes -= header.batch_bytes();
        if header.is_transactional() {
            self.transactions.on_batch(header);
            return Content::Records(batch_id);
        }
        if header.producer_id == ProducerId::NONE {
            let first =
                *self.unsequenced.entry((batch_id.producer, batch_id.record)).or_insert(offset);
            ensure!(
                Check::Handover,
                first == offset,
                "{self}: {batch_id:?} is at {first} and at {offset}"
            );
            return Content::Records(batch_id);
        }
        let next = self.next_records.insert(batch_id.producer, batch_id.record + batch_id.count);
        let next = next.unwrap_or(0);
        ensure!(
            Check::Idempotence,
            next == batch_id.record,
            "{self}, offset {offset}: expected record {next}, found {batch_id:?}"
        );
        self.update_keys(offset, batch_id);
        Content::Records(batch_id)
    }

    fn commit_marker(&mut self, header: &BatchHeader, marker: EndTxnMarker) -> Content {
        let ended = self.transactions.on_marker(header, marker.result);
        for offset in ended.map(|ended| ended.batches.clone()).unwrap_or_default() {
            let batch = &self.committed[&offset];
            if batch.header.leader_epoch < header.leader_epoch {
                reach(Situation::LeaderChangedInTransaction);
            }
            if let (TransactionResult::Commit, Content::Records(id)) =
                (marker.result, batch.content)
            {
                self.update_keys(offset, id);
            }
        }
        Content::Marker(marker)
    }

    fn update_keys(&mut self, offset: Offset, batch_id: BatchId) {
        if self.is_compacted() {
            for delta in 0..batch_id.count {
                let record = batch_id.record(delta);
                self.latest.insert(record.key(), (offset.plus(delta.into()), record));
            }
        }
    }

    /// Checks that DeleteRecords or retention allowed to delete everything below a log's start.
    pub fn check_log_start(&mut self, deleter: Arguments<'_>, start: Offset, time: TrueTime) {
        if start <= self.log_start_offset {
            return;
        }
        if start > self.deletable_below {
            self.check_retention(deleter, start, time);
        }
        let deleted = self.committed.range(self.log_start_offset..start);
        let ends = deleted.filter_map(|(_, batch)| match batch.content {
            Content::Records(id) => Some((id.producer, id.record + id.count)),
            Content::Marker(_) => None,
        });
        self.first_retained.extend(ends);
        self.log_start_offset = start;
    }

    fn check_retention(&self, deleter: Arguments<'_>, start: Offset, time: TrueTime) {
        let from = self.log_start_offset.max(self.deletable_below);
        let deleted = self.committed.range(from..start).map(|(_, batch)| batch);
        let newest_ms = deleted.map(|batch| batch.header.max_timestamp).max().unwrap_or(0);
        let age_ms = libc_overrides::date_ms(time.now + time.drift_max) - newest_ms;
        let kept = self.committed.range(start..).map(|(_, batch)| batch.header.batch_bytes());
        let marker_bytes = i64::from(!self.transactions.is_empty()) * UNCOMMITTED_MARKER_BYTES_MAX;
        let kept_bytes = kept.sum::<i64>() + self.uncommitted_bytes + marker_bytes;
        let is_allowed = match self.cleanup {
            Cleanup::Keep | Cleanup::Compact => false,
            Cleanup::Age => age_ms >= RETENTION.as_millis() as i64,
            Cleanup::Size => kept_bytes >= RETENTION_BYTES,
        };
        ensure!(
            Check::Retention,
            is_allowed && start <= self.high_watermark,
            "{self} ({:?}): {deleter} deleted the records below {start}. The newest is {age_ms} \
             ms old, {kept_bytes} bytes remain, and the high watermark is {}",
            self.cleanup,
            self.high_watermark
        );
        reach(match self.cleanup {
            Cleanup::Age => Situation::RetentionByAge,
            _ => Situation::RetentionBySize,
        });
    }

    /// Checks that a batch of the remote log is intact, and is the committed one.
    pub fn check_uploaded(&self, entry: &Entry) {
        let found = entry.batch_header();
        let expected = self.committed.get(&found.base_offset).map(|batch| batch.header);
        let crc = validation::crc(&entry.header, &entry.records);
        ensure!(
            Check::RemoteRecords,
            expected == Some(found) && found.crc == crc,
            "{self}: the remote log has {found:?} with checksum {crc}, not {expected:?}"
        );
    }

    /// Checks that a replica's batch is the committed one, apart from compacted records.
    pub fn check_header(&self, node: BrokerId, found: &BatchHeader) {
        ensure!(
            Check::SameRecords,
            self.has(found),
            "{self}: node {node} has {found:?}, not {:?}",
            self.committed.get(&found.base_offset).map(|batch| &batch.header)
        );
    }

    /// Returns whether this batch is a committed one, apart from compacted records.
    pub fn has(&self, found: &BatchHeader) -> bool {
        let expected = self.committed.get(&found.base_offset).map(|batch| &batch.header);
        let identity = |it: &BatchHeader| (it.last_offset_delta, it.leader_epoch, sequence_of(it));
        match self.cleanup {
            Cleanup::Compact => expected.map(identity) == Some(identity(found)),
            _ => expected == Some(found),
        }
    }

    /// Returns the batches that a `read_committed` consumer gets if the log ends at `end`, and
    /// `outcome` decides the transactions that are open there.
    pub fn committed_below(
        &self,
        end: Offset,
        outcome: impl Fn(OpenTransaction) -> TransactionResult,
    ) -> impl DoubleEndedIterator<Item = (Offset, BatchId)> {
        self.committed.range(..end).filter_map(move |(base, batch)| {
            let Content::Records(batch_id) = batch.content else { return None };
            let result = self.transactions.at(*base).map(|it| match it.end {
                Some((marker_offset, result)) if marker_offset < end => result,
                _ => outcome(OpenTransaction {
                    producer: it.producer,
                    first_offset: it.first_offset(),
                }),
            });
            (result != Some(TransactionResult::Abort)).then_some((*base, batch_id))
        })
    }

    /// Checks a batch that a read from offset `from` returned, and the records that the read
    /// skipped. Returns the records of the batch, unless they were aborted.
    pub fn check_read(
        &self,
        node: BrokerId,
        from: Offset,
        entry: &Entry,
        time: TrueTime,
    ) -> Vec<(Offset, Record)> {
        let header = entry.batch_header();
        let (base, end) = (header.base_offset, header.next_offset());
        let is_intact = header.crc == validation::crc(&entry.header, &entry.records);
        ensure!(Check::Readable, is_intact, "{self}: node {node} served a damaged batch at {base}");
        ensure!(
            Check::HighWatermark,
            end <= self.high_watermark,
            "{self}: node {node} served offsets up to {end}, and the high watermark is {}",
            self.high_watermark
        );
        if end > self.committed_end {
            return Vec::new(); // a later read checks it
        }
        self.check_header(node, &header);
        self.check_removed(node, from..base, time);
        let batch_id = match self.committed[&base].content {
            Content::Records(batch_id) => batch_id,
            Content::Marker(expected) => {
                let found = EndTxnMarker::in_batch(entry);
                ensure!(
                    Check::SameRecords,
                    found == Some(expected),
                    "{self}: node {node} has {found:?} at offset {base}, not {expected:?}"
                );
                return Vec::new();
            }
        };
        let records = self.records_in(node, entry, batch_id);
        let mut next = base;
        for offset in records.iter().map(|(offset, _)| *offset).chain([end]) {
            self.check_removed(node, next..offset, time);
            next = offset.plus(1);
        }
        if self.is_aborted(base) { Vec::new() } else { records }
    }

    /// Checks that `records`, a replica's whole log, hold no value for a key that a tombstone has
    /// deleted.
    pub fn check_keys(&self, node: BrokerId, records: &[(Offset, Record)]) {
        let found: BTreeMap<Key, Offset> =
            records.iter().map(|(offset, record)| (record.key(), *offset)).collect();
        for (key, (deleted_at, _)) in self.latest.iter().filter(|(_, (_, it))| it.is_tombstone()) {
            let offset = found.get(key).unwrap_or(deleted_at);
            ensure!(
                Check::DeletedKeys,
                offset == deleted_at,
                "{self}: node {node} has {key:?} at offset {offset}, and lacks its tombstone at \
                 {deleted_at}"
            );
        }
    }

    /// Checks that every acknowledged batch was committed at the offset of its response.
    pub fn check_all_acknowledged(&self) {
        for (base_offset, batch_id) in &self.acknowledged {
            self.check_acknowledged(*base_offset, *batch_id);
        }
    }

    fn check_acknowledged(&self, offset: Offset, batch_id: BatchId) {
        let found = self.committed.get(&offset).map(|batch| batch.content);
        ensure!(
            Check::Durability,
            found == Some(Content::Records(batch_id)),
            "{self}, offset {offset}: {batch_id:?} was acknowledged, and the log has {found:?}"
        );
    }

    /// The records of a batch whose header matches the committed one.
    fn records_in(
        &self,
        node: BrokerId,
        entry: &Entry,
        batch_id: BatchId,
    ) -> Vec<(Offset, Record)> {
        let header = entry.batch_header();
        let record = |delta: i32| (header.base_offset.plus(delta.into()), batch_id.record(delta));
        if header == self.committed[&header.base_offset].header {
            return (0..batch_id.count).map(record).collect();
        }
        let mut locations = Vec::new();
        let decompressed = compaction_rewrite::scan_records(entry, usize::MAX, |location| {
            locations.push(location)
        });
        ensure!(
            Check::Compaction,
            decompressed.is_ok(),
            "{self}: node {node} can't open {header:?}"
        );
        let bytes = decompressed.expect("a stored batch must decompress");
        for location in &locations {
            let (offset, expected) = record(location.offset_delta);
            // A record ends with its value and a header count of zero.
            let tail = [expected.value().unwrap_or_default(), vec![0]].concat();
            let is_same =
                location.key.clone().is_some_and(|key| bytes[key] == expected.key().bytes())
                    && location.has_value != expected.is_tombstone()
                    && bytes[location.bytes.clone()].ends_with(&tail);
            ensure!(Check::Compaction, is_same, "{self}: node {node} changed record {offset}");
        }
        locations.iter().map(|location| record(location.offset_delta)).collect()
    }

    /// Checks that compaction was allowed to remove these offsets.
    fn check_removed(&self, node: BrokerId, offsets: Range<Offset>, time: TrueTime) {
        for offset in (offsets.start.0..offsets.end.0).map(Offset) {
            let is_compacted = self.is_compacted();
            ensure!(Check::SameRecords, is_compacted, "{self}: node {node} lacks offset {offset}");
            let (base, batch) = self
                .committed
                .range(..=offset)
                .next_back()
                .expect("the committed log must have no gaps");
            let age = time.now + time.drift_max - batch.committed_at;
            let reason = match batch.content {
                Content::Records(id) => {
                    self.why_removable(*base, offset, id.record((offset.0 - base.0) as i32), age)
                }
                Content::Marker(_) => self.why_marker_is_removable(node, offset, time, age),
            };
            ensure!(
                Check::Compaction,
                reason.is_some(),
                "{self}: node {node} lacks offset {offset} of {:?} in {:?}, after {age:?}",
                batch.content,
                self.transactions.at(*base)
            );
            reason.into_iter().for_each(reach);
        }
    }

    /// Returns why compaction may remove a record of the batch at `base`, if it may.
    fn why_removable(
        &self,
        base: Offset,
        offset: Offset,
        record: Record,
        age: Duration,
    ) -> Option<Situation> {
        if let Some(transaction) = self.transactions.at(base)
            && transaction.result()? == TransactionResult::Abort
        {
            return Some(Situation::AbortedRecordCompacted);
        }
        if self.latest[&record.key()].0 > offset {
            return Some(Situation::RecordCompacted);
        }
        (record.is_tombstone() && age >= DELETE_RETENTION).then_some(Situation::TombstoneRemoved)
    }

    /// A marker may go after all records of its transaction, unless it aborted any.
    fn why_marker_is_removable(
        &self,
        node: BrokerId,
        offset: Offset,
        time: TrueTime,
        age: Duration,
    ) -> Option<Situation> {
        for base in self.transactions.at(offset).into_iter().flat_map(|it| &it.batches) {
            self.check_removed(node, *base..self.committed[base].header.next_offset(), time);
        }
        (age >= DELETE_RETENTION && !self.is_aborted(offset)).then_some(Situation::MarkerRemoved)
    }

    fn is_aborted(&self, base_offset: Offset) -> bool {
        let result = self.transactions.at(base_offset).and_then(|it| it.result());
        result == Some(TransactionResult::Abort)
    }
}

impl fmt::Display for CommittedLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Identifies a batch. Without idempotence, its checksum takes the place of the sequence.
fn sequence_of(header: &BatchHeader) -> (ProducerId, ProducerEpoch, i32) {
    let has_sequence = header.producer_id != ProducerId::NONE;
    let sequence = if has_sequence { header.base_sequence } else { header.crc.cast_signed() };
    (header.producer_id, header.producer_epoch, sequence)
}
