//! One partition at a mirror's source, with all batches that it ever had.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use rand::{Rng as _, rngs::StdRng, seq::IteratorRandom as _};
use tidelog_broker::mirror::SourceRecords;
use tidelog_protocol::batch::compaction_rewrite::{RecordSpan, emptied, rewrite, scan_records};
use tidelog_types::{
    BatchHeader, BrokerId, Entry, LeaderEpoch, Offset, ProducerId,
    transaction_messages::{EndTxnMarker, TransactionResult},
};

/// `delete.retention.ms` of the source's compacted topic.
pub const DELETE_RETENTION_MS: i64 = 700;

/// A partition at the source.
#[derive(Default)]
pub struct SourceLog {
    pub history: Vec<SourceBatch>,
    /// The batches that the log has now, by their indexes in `history`.
    current: Vec<usize>,
    pub start: Offset,
    pub end: Offset,
    /// The batches of each open transaction.
    open: BTreeMap<ProducerId, Vec<usize>>,
    pub leader: BrokerId,
    pub leader_epoch: LeaderEpoch,
    /// The high watermark of a new leader, and the time until which it is that low.
    pub outdated_end: (Offset, Duration),
    /// The highest end offset before a truncation, or zero if there was none.
    pub lost_below: Offset,
    /// The end offset of the committed copy.
    pub copied_end: Offset,
    /// The highest start offset that was above the copy's end.
    pub skipped_below: Offset,
    /// Whether compaction has removed a tombstone or a marker that was not copied yet.
    pub has_removed_uncopied: bool,
}

/// A batch that the source has or had.
pub struct SourceBatch {
    /// The header as it was written.
    pub header: BatchHeader,
    /// The batch as it was written, and after each compaction that changed it.
    pub versions: Vec<Entry>,
    /// `None` while its transaction is open, and for a marker.
    pub result: Option<TransactionResult>,
    /// Whether a truncation has removed it.
    pub is_lost: bool,
    /// Whether no transaction was open before it.
    is_stable_point: bool,
}

impl SourceLog {
    /// Returns the batch's index in the history.
    pub fn append(&mut self, mut entry: Entry) -> usize {
        entry.assign_offset_and_epoch(self.end, self.leader_epoch);
        let (header, index) = (entry.batch_header(), self.history.len());
        let is_stable_point = self.open.is_empty();
        if let Some(marker) = EndTxnMarker::in_batch(&entry) {
            for index in self.open.remove(&header.producer_id).unwrap_or_default() {
                self.history[index].result = Some(marker.result);
            }
        } else if header.is_transactional() {
            self.open.entry(header.producer_id).or_default().push(index);
        }
        let result = (!header.is_transactional()).then_some(TransactionResult::Commit);
        let versions = vec![entry];
        self.history.push(SourceBatch {
            header,
            versions,
            result,
            is_lost: false,
            is_stable_point,
        });
        self.current.push(index);
        self.end = header.next_offset();
        index
    }

    pub fn stable_end(&self) -> Offset {
        let firsts = self.open.values().map(|batches| self.history[batches[0]].header.base_offset);
        firsts.fold(self.end, Offset::min).max(self.start)
    }

    /// Returns the current batches that end above this offset, with their indexes in the history.
    pub fn batches_from(&self, from: Offset) -> impl Iterator<Item = (usize, &SourceBatch)> {
        let is_below = |index: &usize| self.history[*index].header.next_offset() <= from;
        let indexes = &self.current[self.current.partition_point(is_below)..];
        indexes.iter().map(|index| (*index, &self.history[*index]))
    }

    /// Reads up to `bytes_max` bytes. Only the first batch of a response may exceed them.
    pub fn read(
        &self,
        from: Offset,
        (bytes_max, is_first): (usize, bool),
        is_read_committed: bool,
        now: Duration,
    ) -> SourceRecords {
        let high_watermark = if now < self.outdated_end.1 { self.outdated_end.0 } else { self.end };
        let last_stable_offset = self.stable_end().min(high_watermark);
        let end = if is_read_committed { last_stable_offset } else { high_watermark };
        let (mut bytes, mut bytes_max) = (Vec::new(), bytes_max);
        for (_, batch) in self.batches_from(from) {
            if batch.header.base_offset >= end || bytes.len() > bytes_max {
                break;
            }
            if is_first && bytes.is_empty() {
                bytes_max = bytes_max.max(batch.entry().len());
            }
            bytes.extend([&batch.entry().header[..], &batch.entry().records].concat());
        }
        bytes.truncate(bytes_max);
        SourceRecords {
            log_start_offset: self.start,
            last_stable_offset,
            high_watermark,
            batches: Bytes::from(bytes),
            aborted: if is_read_committed { self.aborts_from(from) } else { Vec::new() },
        }
    }

    /// Raises the start offset, which may then be inside a batch.
    pub fn trim(&mut self, start: Offset) {
        self.start = start;
        self.current.retain(|index| self.history[*index].header.next_offset() > start);
        if start > self.copied_end {
            self.skipped_below = start;
        }
    }

    /// Loses some of the last batches, but no marker of a transaction that keeps a batch.
    pub fn truncate(&mut self, random: &mut StdRng) {
        let batches = self.batches_from(self.start).map(|(_, batch)| batch);
        let points = batches.filter(|it| it.is_stable_point && it.header.base_offset >= self.start);
        let points = Vec::from_iter(points.map(|batch| batch.header.base_offset));
        let Some(end) = points.into_iter().rev().take(20).choose(random) else { return };
        for batch in &mut self.history {
            batch.is_lost |= batch.header.base_offset >= end;
        }
        self.current.retain(|index| !self.history[*index].is_lost);
        self.open.clear();
        (self.lost_below, self.end) = (self.lost_below.max(self.end), end);
    }

    /// Compacts the stable batches as Kafka does. A tombstone, or a marker whose batches are gone,
    /// gets a delete horizon first.
    pub fn compact(&mut self, now_ms: i64, random: &mut StdRng) {
        let (stable_end, mut latest) = (self.stable_end(), BTreeMap::new());
        let stable = self.batches_from(self.start);
        let stable = stable.take_while(|(_, batch)| batch.header.base_offset < stable_end);
        let stable = Vec::from_iter(stable.map(|(index, batch)| (index, batch.entry().clone())));
        for (index, entry) in &stable {
            if self.history[*index].result == Some(TransactionResult::Commit) {
                let keys = records(entry).into_iter();
                latest.extend(keys.map(|(key, span)| (key, (*index, span.offset_delta))));
            }
        }
        let mut in_transaction = BTreeSet::new();
        for (index, entry) in stable {
            let (header, mut kept) = (entry.batch_header(), records(&entry));
            let is_pinned = header.is_control() && in_transaction.remove(&header.producer_id);
            let is_deletable = |span: &RecordSpan| match header.is_control() {
                true => !is_pinned,
                false => !span.has_value,
            };
            kept.retain(|(key, span)| {
                header.is_control() || latest.get(key) == Some(&(index, span.offset_delta))
            });
            let has_deletable = kept.iter().any(|(_, span)| is_deletable(span));
            if has_deletable && header.delete_horizon_ms().is_some_and(|ms| ms <= now_ms) {
                kept.retain(|(_, span)| !is_deletable(span));
                self.has_removed_uncopied |= header.base_offset >= self.copied_end;
            }
            if kept.is_empty() && random.random_ratio(2, 3) {
                self.current.retain(|other| *other != index);
                continue;
            }
            if header.is_transactional() && !header.is_control() {
                in_transaction.insert(header.producer_id);
            }
            let horizon_ms = (has_deletable && header.delete_horizon_ms().is_none())
                .then_some(now_ms + DELETE_RETENTION_MS);
            if horizon_ms.is_some() || kept.len() < header.records_count as usize {
                self.history[index].versions.push(match kept.is_empty() {
                    true => emptied(&header),
                    false => {
                        rewrite(&entry, &entry.records, kept.into_iter().map(|it| it.1), horizon_ms)
                    }
                });
            }
        }
    }

    fn aborts_from(&self, from: Offset) -> Vec<(ProducerId, Offset)> {
        let (mut firsts, mut aborts) = (BTreeMap::new(), Vec::new());
        for (_, batch @ SourceBatch { header, .. }) in self.batches_from(self.start) {
            if EndTxnMarker::in_batch(batch.entry()).is_some() {
                let first = firsts.remove(&header.producer_id);
                aborts.extend(first.filter(|_| header.base_offset >= from));
            } else if batch.result == Some(TransactionResult::Abort) {
                let first = (header.producer_id, header.base_offset);
                firsts.entry(header.producer_id).or_insert(first);
            }
        }
        aborts
    }
}

impl SourceBatch {
    /// Returns the batch's newest version.
    pub fn entry(&self) -> &Entry {
        self.versions.last().expect("a batch must have a version")
    }
}

/// Returns the keys and the places of an uncompressed batch's records.
pub fn records(entry: &Entry) -> Vec<(Bytes, RecordSpan)> {
    let mut records = Vec::new();
    let add = |span: RecordSpan| {
        records.push((entry.records.slice(span.key.clone().unwrap_or_default()), span));
    };
    scan_records(entry, usize::MAX, add).expect("the source's batch must decode");
    records
}
