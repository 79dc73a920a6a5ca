//! Compares one partition's log with the source's, between their common start and stable offset.
//!
//! Both sides compact on their own, so a compacted topic is compared by each key's last committed
//! value. Other topics are compared batch by batch.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    ops::RangeInclusive,
    time::Duration,
};

use tidelog_metadata::MetadataImage;
use tidelog_protocol::{batch::record_iterator::Records, extensions::released_texts::AT_SOURCE};
use tidelog_replica::mirror_fetch::Unusable;
use tidelog_types::{
    BatchHeader, Entry, LeaderEpoch, Offset,
    transaction_messages::{EndTxnMarker, TransactionResult},
};
use tokio::time::sleep;

use super::{
    Mirrors, Source, SourceFetch, SourceFetchResult, SourceListing, SourceOffsetKind,
    SourcePartition, SourceRecords,
    forced_aborts::{self, ForcedAborts},
    late_writes::remedy,
    source_batches,
    verify::ComparisonSlot,
};
use crate::{
    common::{decompression_limits::DECOMPRESSED_BYTES_MAX, spawn_blocking::spawn_blocking},
    partition::{Partition, batch_reads::has_records_to_consume, replica_manager::Topic},
};

/// The attempts for one partition, and for one read that returns nothing.
pub(super) const ATTEMPTS: u32 = 3;
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
pub(super) const PAGE_BYTES: usize = 512 << 10;
/// The memory of one key in the map of latest values.
const KEY_BYTES: i64 = 128;

/// The two logs of one partition.
pub(super) struct Logs<'a> {
    mirrors: &'a Mirrors,
    /// Counts the bytes that are read from the source.
    pub slot: Option<&'a ComparisonSlot>,
    session: &'a mut dyn Source,
    source: SourcePartition,
    own: &'a Partition,
    /// The offset at which the comparison ends. It only ever falls.
    pub end: Offset,
    /// The highest log start offset that either side has shown.
    pub start: Offset,
    /// The offset after the last record that the source is known to have removed by compaction.
    compacted_below: Offset,
}

/// Consecutive batches of one log, each with whether a `read_committed` consumer gets its records.
#[derive(Default)]
pub(super) struct Page {
    pub batches: Vec<(Entry, bool)>,
    next: Offset,
    stable_end: Offset,
}

/// The offset of a key's latest record in one log, and a hash of its value.
type Latest = Option<(Offset, Option<u64>)>;

/// The first difference, if there is one, or the reason why the logs could not be compared.
type Outcome = Result<Option<String>, String>;

impl<'a> Logs<'a> {
    pub fn new(
        mirrors: &'a Mirrors,
        image: &MetadataImage,
        (session, listing): (&'a mut dyn Source, &SourceListing),
        (topic, own): (&Topic, &'a Partition),
    ) -> Result<Logs<'a>, String> {
        let mirrored = image.mirrors().topic(topic.id).ok_or("the topic was deleted")?;
        let source = listing.partition((&topic.name, mirrored.source_id), own.id().partition)?;
        let start = Offset::ZERO;
        let end = Offset(i64::MAX);
        Ok(Logs { mirrors, slot: None, session, source, own, end, start, compacted_below: start })
    }

    /// Finds committed records below the cut-over offset that only the source has, because the
    /// promotion has aborted them or this cluster has deleted them. Lowers the end to the copy's.
    pub async fn find_dropped_records(&mut self, cut_over: Offset) -> Outcome {
        let mut aborts = ForcedAborts::read(self.own, cut_over).await?;
        self.end = aborts.markers.start;
        self.read_outcomes(&mut aborts).await?;
        let [_, end, start] = self.source_offsets().await?;
        if let Some(lost) = aborts.lost.as_ref().filter(|lost| lost.end > start) {
            return Ok(Some(format!("{}; {}", forced_aborts::describe(lost), remedy())));
        }
        if aborts.has_open_transaction() {
            return Err("the source may yet commit a transaction that was aborted here".to_owned());
        }
        let last = self.own.log_start_offset().min(self.end).min(end).plus(-1);
        Ok((start <= last && !self.has_expired_at_source(last).await?).then(|| {
            format!(
                "this cluster has deleted the offsets {start} to {last}, which the source keeps; \
                 check the topic's retention here, and if you don't need those records, delete \
                 them {AT_SOURCE}tidelog topic trim`"
            )
        }))
    }

    /// Both clusters delete whole segments, so either may keep expired records for longer.
    async fn has_expired_at_source(&mut self, offset: Offset) -> Result<bool, String> {
        let configs = self.session.configs(vec![self.source.topic.clone()]).await?.pop();
        let configs = configs.ok_or("the source has sent no settings")??.values;
        let deletes = configs.get("cleanup.policy").is_none_or(|it| it.contains("delete"));
        let retention_ms = configs.get("retention.ms").and_then(|it| it.parse::<i64>().ok());
        let Some(retention_ms) = retention_ms.filter(|ms| deletes && *ms >= 0) else {
            return Ok(false);
        };
        let expired = 0..self.mirrors.node.clock.wall_ms().saturating_sub(retention_ms);
        let page = self.read_source(offset).await?;
        Ok(page
            .batches
            .first()
            .is_some_and(|it| expired.contains(&it.0.batch_header().max_timestamp)))
    }

    /// Returns the source's last stable offset, high watermark and log start, read in that order.
    pub async fn source_offsets(&mut self) -> Result<[Offset; 3], String> {
        let kinds = [SourceOffsetKind::Stable, SourceOffsetKind::End, SourceOffsetKind::Start];
        let mut source = [Offset::ZERO; 3];
        for (offset, kind) in source.iter_mut().zip(kinds) {
            let found = self.session.offsets(kind, vec![self.source.clone()]).await?.pop();
            *offset = found.transpose()?.unwrap_or_default();
        }
        Ok(source)
    }

    /// Finds a transaction that is open here, although the source has ended it within the copy.
    pub async fn find_missed_marker(&mut self) -> Outcome {
        let source = self.source_offsets().await?;
        let own = self.own.offsets(LeaderEpoch::NONE).map_err(|error| error.to_string())?;
        let ([stable, end, start], first) = (source, own.last_stable_offset);
        // Kafka's last stable offset is never below its log start, even in an open transaction.
        let is_missed = self.own.is_mirrored()
            && own.high_watermark >= end
            && first.max(start) < stable.min(end);
        Ok(is_missed.then(|| format!(
            "the transaction at offset {first} has no commit or abort marker in the copy; delete \
             the topic in this cluster to copy it again"
        )))
    }

    pub async fn compare_batches(&mut self) -> Outcome {
        let mut from = self.own.log_start_offset();
        while from < self.end {
            let theirs = self.read_source(from).await?;
            self.end = self.end.min(theirs.stable_end);
            let (mut ours, mut next) = (Vec::new(), from);
            while next < theirs.next.min(self.end) {
                let page = self.read_own(next).await?;
                self.end = self.end.min(page.stable_end);
                ours.extend(page.batches.iter().map(|(entry, _)| entry.batch_header()));
                next = page.next;
            }
            let offsets = from.max(self.start)..theirs.next.min(self.end);
            let (theirs_next, is_withheld) = (theirs.next, theirs.batches.is_empty());
            let theirs = Vec::from_iter(theirs.batches.iter().map(|(it, _)| it.batch_header()));
            let is_compacted = end_of_removed_records(offsets.start, &theirs).is_some();
            let [ours, theirs] = [ours, theirs].map(|headers| {
                let shared = headers.into_iter().filter(|it| {
                    it.records_count > 0
                        && it.last_offset() >= offsets.start
                        && it.base_offset < offsets.end
                });
                BTreeSet::from_iter(shared.map(|it| (it.base_offset, it.crc)))
            });
            if let Some((offset, _)) = ours.symmetric_difference(&theirs).next() {
                if is_withheld {
                    return Err(format!(
                        "the source sends no records from offset {offset}; its tiered storage may \
                         be slow"
                    ));
                }
                // The topic was compacted earlier, and each side has removed other records.
                if is_compacted || *offset < self.own.log().holes_below() {
                    return self.compare_keys().await;
                }
                return Ok(Some(format!("the batch at offset {offset} differs from the source's")));
            }
            from = theirs_next;
        }
        Ok(None)
    }

    /// Reads both logs once for each range of key hashes that fits into memory.
    pub async fn compare_keys(&mut self) -> Outcome {
        let memory_bytes = self.mirrors.node.settings.broker.mirror_memory_max_bytes / 2;
        let keys_max = usize::try_from(memory_bytes / KEY_BYTES).unwrap_or(usize::MAX);
        let mut hashes = 0..=u64::MAX;
        loop {
            let mut keys: BTreeMap<u64, [Latest; 2]> = BTreeMap::new();
            for side in 0..2 {
                self.read_keys(side, (&mut keys, &mut hashes), keys_max).await?;
            }
            // A later record may have replaced the key's value in only one of the logs.
            let is_settled = |it: &&[Latest; 2]| it.iter().flatten().all(|(at, _)| *at < self.end);
            let value = |latest: Latest| latest.filter(|(at, _)| *at >= self.start)?.1;
            let differing =
                keys.values().filter(is_settled).filter(|[a, b]| value(*a) != value(*b));
            if let Some((offset, _)) = differing.flatten().flatten().min() {
                // The copy's unstable records may include a tombstone that the source has removed.
                let uncertain_below = self.compacted_below.min(self.own.log().log_end_offset());
                if self.own.is_mirrored() && self.end < uncertain_below {
                    return Err(format!(
                        "the source has compacted records beyond the copy's last stable offset {}; \
                         run the command again once the mirror has caught up",
                        self.end
                    ));
                }
                let remedy = match self.own.is_mirrored() {
                    true => "; delete the topic in this cluster to copy it again",
                    false => "",
                };
                return Ok(Some(format!(
                    "the key of the record at offset {offset} has a different latest value at the \
                     source{remedy}"
                )));
            }
            let Some(next) = hashes.end().checked_add(1) else { return Ok(None) };
            hashes = next..=u64::MAX;
        }
    }

    /// Reads one log until it reaches the moving end. Only there does it show each key that
    /// compaction has removed meanwhile.
    async fn read_keys(
        &mut self,
        side: usize,
        (keys, hashes): (&mut BTreeMap<u64, [Latest; 2]>, &mut RangeInclusive<u64>),
        keys_max: usize,
    ) -> Result<(), String> {
        let mut from = self.start.max(self.own.log_start_offset());
        loop {
            let page =
                if side == 0 { self.read_source(from).await? } else { self.read_own(from).await? };
            let Page { batches, next, stable_end } = page;
            if side == 0 {
                let headers = Vec::from_iter(batches.iter().map(|(it, _)| it.batch_header()));
                let removed = end_of_removed_records(from, &headers).unwrap_or_default();
                self.compacted_below = self.compacted_below.max(removed);
            }
            let hashed = spawn_blocking(move || hash_records(&batches, from)).await;
            for (key, offset, value) in hashed.map_err(|error| error.to_string())?? {
                if hashes.contains(&key) {
                    keys.entry(key).or_default()[side] = Some((offset, value));
                }
            }
            while keys.len() > keys_max {
                *hashes = *hashes.start()..=hashes.start().midpoint(*hashes.end());
                keys.split_off(&(hashes.end() + 1));
            }
            if next >= stable_end {
                self.end = self.end.min(stable_end);
                return Ok(());
            }
            from = next;
        }
    }

    pub async fn read_source(&mut self, from: Offset) -> Result<Page, String> {
        let mut attempts = 0;
        loop {
            self.mirrors.await_quota().await;
            let from = from.max(self.start);
            let partitions = vec![(self.source.clone(), from)];
            let (bytes_max, wait) = (PAGE_BYTES, Duration::ZERO);
            let request = SourceFetch { partitions, bytes_max, wait, is_read_committed: true };
            match self.mirrors.fetch_within_quota(self.session, request).await?.pop() {
                Some(SourceFetchResult::Records(records)) => {
                    if let Some(slot) = self.slot {
                        slot.update(|progress| progress.bytes += records.batches.len() as u64);
                    }
                    self.start = self.start.max(records.log_start_offset);
                    let page = source_page(&records, from)?;
                    attempts += 1;
                    // A log may end in a gap, but a slow read returns nothing too.
                    if !page.batches.is_empty() || from >= page.stable_end || attempts >= ATTEMPTS {
                        return Ok(page);
                    }
                }
                Some(SourceFetchResult::OutOfRange) => {
                    let starts =
                        self.session.offsets(SourceOffsetKind::Start, vec![self.source.clone()]);
                    let start = starts.await?.pop().transpose()?.filter(|start| *start > from);
                    self.start = start.ok_or_else(|| format!("the source lacks offset {from}"))?;
                }
                Some(SourceFetchResult::Failed(error)) => return Err(error.0),
                Some(SourceFetchResult::Omitted) | None => sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn read_own(&mut self, from: Offset) -> Result<Page, String> {
        let offsets = self.own.offsets(LeaderEpoch::NONE).map_err(unreadable)?;
        self.start = self.start.max(offsets.log_start_offset);
        let (from, stable_end) = (from.max(offsets.log_start_offset), offsets.last_stable_offset);
        let mut range = self.own.stable_range(from, stable_end).map_err(unreadable)?;
        let mut disk_reads = usize::MAX;
        let read = self.own.read_batches(from, &mut range, PAGE_BYTES, &mut disk_reads).await;
        let entries = read.map_err(unreadable)?;
        let next = entries.last().map_or(range.end_offset, |it| it.batch_header().next_offset());
        let with_outcome = |entry: Entry| {
            let is_committed = has_records_to_consume(&entry.batch_header(), &range.aborts);
            (entry, is_committed)
        };
        if next <= from && from < stable_end {
            return Err(format!("cannot read this cluster's log at offset {from}"));
        }
        Ok(Page { batches: entries.into_iter().map(with_outcome).collect(), next, stable_end })
    }
}

pub(super) fn unreadable(error: impl std::error::Error) -> String {
    format!("cannot read this cluster's log: {error}")
}

/// Decides the outcome of each batch as a consumer does.
pub(super) fn source_page(records: &SourceRecords, from: Offset) -> Result<Page, String> {
    let (entries, unusable) = source_batches::split(records, i64::MAX);
    let stable_end = records.last_stable_offset;
    let next = entries.last().map_or(stable_end, |last| last.batch_header().next_offset());
    match unusable.filter(|_| entries.is_empty()) {
        Some(Unusable::Invalid(error)) => return Err(error),
        None if next > from || entries.is_empty() => {}
        _ => return Err(format!("cannot read the source's records at offset {from}")),
    }
    let mut starts = BTreeSet::from_iter(records.aborted.iter().map(|(id, first)| (*first, *id)));
    let mut aborting = BTreeSet::new();
    let with_outcome = |entry: Entry| {
        let batch = entry.batch_header();
        while starts.first().is_some_and(|(first, _)| *first <= batch.last_offset()) {
            aborting.extend(starts.pop_first().map(|(_, producer_id)| producer_id));
        }
        if EndTxnMarker::in_batch(&entry).is_some_and(|it| it.result == TransactionResult::Abort) {
            aborting.remove(&batch.producer_id);
        }
        let is_aborted = batch.is_transactional() && aborting.contains(&batch.producer_id);
        (entry, !batch.is_control() && !is_aborted)
    };
    Ok(Page { batches: entries.into_iter().map(with_outcome).collect(), next, stable_end })
}

/// Returns the hashes of the committed records' keys and values, with their offsets.
fn hash_records(
    batches: &[(Entry, bool)],
    from: Offset,
) -> Result<Vec<(u64, Offset, Option<u64>)>, String> {
    let (hasher, mut hashes) = (BuildHasherDefault::<DefaultHasher>::default(), Vec::new());
    for (entry, _) in batches.iter().filter(|(_, is_committed)| *is_committed) {
        let offset = entry.batch_header().base_offset;
        let unreadable = |error| format!("cannot decode the batch at offset {offset}: {error}");
        for record in Records::open(entry, DECOMPRESSED_BYTES_MAX).map_err(unreadable)?.keyed() {
            let record = record.map_err(unreadable)?;
            if let Some(key) = record.key.filter(|_| record.info.offset >= from) {
                let value = record.value.map(|value| hasher.hash_one(value));
                hashes.push((hasher.hash_one(key), record.info.offset, value));
            }
        }
    }
    Ok(hashes)
}

/// Returns the end of the last gap or incomplete batch in consecutive batches, from `from` on.
fn end_of_removed_records(mut from: Offset, batches: &[BatchHeader]) -> Option<Offset> {
    let mut end = None;
    for batch in batches {
        if batch.records_count <= batch.last_offset_delta {
            end = Some(batch.next_offset());
        } else if batch.base_offset > from {
            end = Some(batch.base_offset);
        }
        from = batch.next_offset();
    }
    end
}
