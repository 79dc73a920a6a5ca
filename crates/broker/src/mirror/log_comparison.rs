//! Compares one partition's log with the source's, between their common start and stable offset.
//!
//! Both sides compact on their own, so a compacted topic is compared by each key's last committed
//! value. Other topics are compared batch by batch.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    ops::{Range, RangeInclusive},
};

use tidelog_mirror::{forced_aborts::LostCommits, read_batch::ReadBatch};
use tidelog_protocol::{batch::record_iterator::Records, extensions::mirror::AT_SOURCE};
use tidelog_types::{BatchHeader, LeaderEpoch, Offset};

use super::{
    forced_aborts::read_own_markers,
    late_writes::remedy,
    log_reader::{CompareError, Logs},
};
use crate::common::{decompression_limits::DECOMPRESSED_BYTES_MAX, spawn_blocking::spawn_blocking};

/// The memory of one key in the map of latest values.
const KEY_BYTES: i64 = 128;

/// The first way in which a partition differs from the source's.
pub(super) enum LogDifference {
    /// A forced promotion has aborted records that the source has committed.
    CommitsAborted(LostCommits),
    /// This cluster has deleted these offsets, and the source keeps them.
    DeletedHere(RangeInclusive<Offset>),
    /// The transaction at this offset is open here, and has ended at the source.
    MissedMarker(Offset),
    /// Only one side has this batch at this offset.
    Batch(Offset),
    /// The key of the record at this offset has another latest value on the other side.
    Key { offset: Offset, can_copy_again: bool },
}

/// The first difference, if there is one.
type Outcome = Result<Option<LogDifference>, CompareError>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Source,
    Own,
}

/// The latest records of the keys whose hashes are in a range.
struct KeyPass {
    hashes: RangeInclusive<u64>,
    keys: BTreeMap<u64, LatestRecords>,
    keys_max: usize,
}

/// A key's latest committed record on each side.
#[derive(Default)]
struct LatestRecords {
    source: Option<HashedRecord>,
    own: Option<HashedRecord>,
}

#[derive(Clone, Copy)]
struct HashedRecord {
    offset: Offset,
    /// `None` for a tombstone.
    value_hash: Option<u64>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BatchChecksum {
    base_offset: Offset,
    crc: u32,
}

impl Logs<'_> {
    /// Finds committed records below the cut-over offset that only the source has, because the
    /// promotion has aborted them or this cluster has deleted them. Lowers the end to the copy's.
    pub async fn find_dropped_records(&mut self, cut_over: Offset) -> Outcome {
        let mut aborts = read_own_markers(self.own, cut_over).await?;
        self.end = aborts.copied_end();
        self.read_outcomes(&mut aborts).await?;
        let source = self.source_offsets().await?;
        if let Some(lost @ LostCommits(offsets)) = aborts.lost()
            && offsets.end > source.start
        {
            return Ok(Some(LogDifference::CommitsAborted(lost.clone())));
        }
        if aborts.has_open_transaction() {
            return Err(CompareError::TransactionUndecided);
        }
        let last_deleted = self.own.log_start_offset().min(self.end).min(source.end).plus(-1);
        if last_deleted < source.start || self.has_expired_at_source(last_deleted).await? {
            return Ok(None);
        }
        Ok(Some(LogDifference::DeletedHere(source.start..=last_deleted)))
    }

    /// Finds a transaction that is open here, although the source has ended it within the copy.
    pub async fn find_missed_marker(&mut self) -> Outcome {
        let source = self.source_offsets().await?;
        let own = self.own.offsets(LeaderEpoch::NONE);
        let own = own.map_err(|error| CompareError::Interrupted(error.to_string()))?;
        let first_open = own.last_stable_offset;
        // Kafka's last stable offset is never below its log start, even in an open transaction.
        let has_ended_at_source = first_open.max(source.start) < source.stable.min(source.end);
        if self.own.is_mirrored() && own.high_watermark >= source.end && has_ended_at_source {
            return Ok(Some(LogDifference::MissedMarker(first_open)));
        }
        Ok(None)
    }

    pub async fn compare_batches(&mut self) -> Outcome {
        let mut from = self.own.log_start_offset();
        while from < self.end {
            let page = self.read_source(from).await?;
            self.end = self.end.min(page.stable_end);
            let theirs = page.headers();
            let ours = self.read_own_headers(from..page.next).await?;
            let shared = from.max(self.start)..page.next.min(self.end);
            if let Some(offset) = first_different_batch(&ours, &theirs, &shared) {
                if theirs.is_empty() {
                    return Err(CompareError::RecordsWithheld(offset));
                }
                // The topic was compacted earlier, and each side has removed other records.
                let is_compacted_at_source =
                    end_of_removed_records(shared.start, &theirs).is_some();
                if is_compacted_at_source || offset < self.own.log().holes_below() {
                    return self.compare_keys().await;
                }
                return Ok(Some(LogDifference::Batch(offset)));
            }
            from = page.next;
        }
        Ok(None)
    }

    /// Reads both logs once for each range of key hashes that fits into memory.
    pub async fn compare_keys(&mut self) -> Outcome {
        let memory_bytes = self.mirrors.node.settings.broker.mirror_memory_max_bytes / 2;
        let keys_max = usize::try_from(memory_bytes / KEY_BYTES).unwrap_or(usize::MAX);
        let mut first_hash = 0;
        loop {
            let mut pass =
                KeyPass { hashes: first_hash..=u64::MAX, keys: BTreeMap::new(), keys_max };
            self.read_keys(Side::Source, &mut pass).await?;
            self.read_keys(Side::Own, &mut pass).await?;
            if let Some(offset) = pass.first_difference(self.start..self.end) {
                let is_mirrored = self.own.is_mirrored();
                // The copy's unstable records may include a tombstone that the source has removed.
                let uncertain_below = self.compacted_below.min(self.own.log().log_end_offset());
                if is_mirrored && self.end < uncertain_below {
                    return Err(CompareError::CompactedBeyondCopy(self.end));
                }
                return Ok(Some(LogDifference::Key { offset, can_copy_again: is_mirrored }));
            }
            match pass.hashes.end().checked_add(1) {
                Some(next) => first_hash = next,
                None => return Ok(None),
            }
        }
    }

    /// Both clusters delete whole segments, so either may keep expired records for longer.
    async fn has_expired_at_source(&mut self, offset: Offset) -> Result<bool, CompareError> {
        let configs = self.session.configs(vec![self.source.topic.clone()]).await?.pop();
        let configs = configs.ok_or(CompareError::NoSettings)??.values;
        let deletes = configs.get("cleanup.policy").is_none_or(|policy| policy.contains("delete"));
        let retention_ms = configs.get("retention.ms").and_then(|value| value.parse().ok());
        let retention_ms: i64 = retention_ms.unwrap_or(-1);
        if !deletes || retention_ms < 0 {
            return Ok(false);
        }
        let expired = 0..self.mirrors.node.clock.wall_ms().saturating_sub(retention_ms);
        let headers = self.read_source(offset).await?.headers();
        Ok(headers.first().is_some_and(|batch| expired.contains(&batch.max_timestamp)))
    }

    /// Reads these offsets, as far as they are stable here.
    async fn read_own_headers(
        &mut self,
        offsets: Range<Offset>,
    ) -> Result<Vec<BatchHeader>, CompareError> {
        let mut headers = Vec::new();
        let mut next = offsets.start;
        while next < offsets.end.min(self.end) {
            let page = self.read_own(next).await?;
            self.end = self.end.min(page.stable_end);
            headers.extend(page.headers());
            next = page.next;
        }
        Ok(headers)
    }

    /// Reads one log until it reaches the moving end. Only there does it show each key that
    /// compaction has removed meanwhile.
    async fn read_keys(&mut self, side: Side, pass: &mut KeyPass) -> Result<(), CompareError> {
        let mut from = self.start.max(self.own.log_start_offset());
        loop {
            let page = match side {
                Side::Source => self.read_source(from).await?,
                Side::Own => self.read_own(from).await?,
            };
            if side == Side::Source
                && let Some(removed_below) = end_of_removed_records(from, &page.headers())
            {
                self.compacted_below = self.compacted_below.max(removed_below);
            }
            let batches = page.batches;
            let hashed = spawn_blocking(move || hash_records(&batches, from)).await;
            let hashed = hashed.map_err(|error| CompareError::Interrupted(error.to_string()))?;
            pass.add(side, hashed?);
            if page.next >= page.stable_end {
                self.end = self.end.min(page.stable_end);
                return Ok(());
            }
            from = page.next;
        }
    }
}

impl KeyPass {
    /// Takes one side's next records, and halves the range of hashes until the keys fit.
    fn add(&mut self, side: Side, records: Vec<(u64, HashedRecord)>) {
        for (key_hash, record) in records {
            if self.hashes.contains(&key_hash) {
                let latest = self.keys.entry(key_hash).or_default();
                match side {
                    Side::Source => latest.source = Some(record),
                    Side::Own => latest.own = Some(record),
                }
            }
        }
        while self.keys.len() > self.keys_max {
            let first = *self.hashes.start();
            let last = first.midpoint(*self.hashes.end());
            self.hashes = first..=last;
            self.keys.split_off(&(last + 1));
        }
    }

    /// Returns the lowest offset of a record whose key has different values in these offsets.
    fn first_difference(&self, shared: Range<Offset>) -> Option<Offset> {
        let value = |latest: Option<HashedRecord>| match latest {
            Some(record) if record.offset >= shared.start => record.value_hash,
            Some(_) | None => None,
        };
        let differing = self.keys.values().filter(|latest| {
            // A later record may have replaced the key's value in only one of the logs.
            let is_settled = latest.offsets().all(|offset| offset < shared.end);
            is_settled && value(latest.source) != value(latest.own)
        });
        differing.flat_map(LatestRecords::offsets).min()
    }
}

impl LatestRecords {
    fn offsets(&self) -> impl Iterator<Item = Offset> {
        self.source.iter().chain(&self.own).map(|record| record.offset)
    }
}

/// Returns the offset of the first batch with records in `shared` that only one side has.
fn first_different_batch(
    ours: &[BatchHeader],
    theirs: &[BatchHeader],
    shared: &Range<Offset>,
) -> Option<Offset> {
    let checksums = |batches: &[BatchHeader]| {
        let mut checksums = BTreeSet::new();
        for batch in batches {
            let overlaps = batch.last_offset() >= shared.start && batch.base_offset < shared.end;
            if overlaps && batch.records_count > 0 {
                checksums.insert(BatchChecksum { base_offset: batch.base_offset, crc: batch.crc });
            }
        }
        checksums
    };
    let ours = checksums(ours);
    let theirs = checksums(theirs);
    ours.symmetric_difference(&theirs).next().map(|batch| batch.base_offset)
}

/// Returns the committed records from this offset on, each with the hash of its key.
fn hash_records(
    batches: &[ReadBatch],
    from: Offset,
) -> Result<Vec<(u64, HashedRecord)>, CompareError> {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let mut records = Vec::new();
    for ReadBatch { entry, .. } in batches.iter().filter(|batch| batch.is_committed) {
        let offset = entry.batch_header().base_offset;
        let undecodable = |error| CompareError::Undecodable { offset, cause: format!("{error}") };
        for record in Records::open(entry, DECOMPRESSED_BYTES_MAX).map_err(undecodable)?.keyed() {
            let record = record.map_err(undecodable)?;
            if let Some(key) = record.key
                && record.info.offset >= from
            {
                let value_hash = record.value.map(|value| hasher.hash_one(value));
                let hashed = HashedRecord { offset: record.info.offset, value_hash };
                records.push((hasher.hash_one(key), hashed));
            }
        }
    }
    Ok(records)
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

impl fmt::Display for LogDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const COPY_AGAIN: &str = "; delete the topic in this cluster to copy it again";
        match self {
            LogDifference::CommitsAborted(lost) => write!(f, "{lost}; {}", remedy()),
            LogDifference::DeletedHere(offsets) => write!(
                f,
                "this cluster has deleted the offsets {} to {}, which the source keeps; check the \
                 topic's retention here, and if you don't need those records, delete them \
                 {AT_SOURCE}tidelog topic trim`",
                offsets.start(),
                offsets.end()
            ),
            LogDifference::MissedMarker(offset) => write!(
                f,
                "the transaction at offset {offset} has no commit or abort marker in the \
                 copy{COPY_AGAIN}"
            ),
            LogDifference::Batch(offset) => {
                write!(f, "the batch at offset {offset} differs from the source's")
            }
            LogDifference::Key { offset, can_copy_again } => {
                let remedy = if *can_copy_again { COPY_AGAIN } else { "" };
                write!(
                    f,
                    "the key of the record at offset {offset} has a different latest value at the \
                     source{remedy}"
                )
            }
        }
    }
}
