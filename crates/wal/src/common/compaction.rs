//! Log compaction: keeps the newest record of each key, like Kafka's log cleaner.
//!
//! Architecture invariants:
//! * Offsets never change, and records are never reordered.
//! * Neither the active segment nor anything at or above the last stable offset is compacted.
//! * A batch that cannot be decoded is kept unchanged, and so is every tombstone after it.
//! * A tombstone is removed only after the checkpoint covers its offset.
//! * An aborted record supersedes no other record, and an abort marker is never removed.
//! * A commit marker is removed like a tombstone, once no batch or snapshot can open its
//!   transaction.
//!
//! This module has the settings, and the trait through which the cleaner reads records.
//! `decisions::compaction` makes the decisions, and `threads::cleaner` does the I/O. The spill
//! thread, which owns the segments, swaps in the result.

use bytes::Bytes;
use tidelog_types::{Entry, Offset};

/// A topic's compaction settings.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CompactionConfig {
    /// The fraction of the log that must be dirty before it is compacted again.
    /// `min.cleanable.dirty.ratio`
    pub min_dirty_ratio: f64,
    /// Milliseconds before a record may be compacted. `min.compaction.lag.ms`
    pub min_lag_ms: i64,
    /// Milliseconds after which a record is overdue for compaction. `max.compaction.lag.ms`
    pub max_lag_ms: i64,
    /// Milliseconds that a tombstone is retained after the records it deletes are removed.
    /// `delete.retention.ms`
    pub delete_retention_ms: i64,
}

/// The log cleaner's resource limits.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CleanerConfig {
    /// The memory for the offset map of one compaction pass, in bytes.
    /// `log.cleaner.dedupe.buffer.size`
    pub dedupe_bytes: u64,
    /// The cleaner's I/O limit, in bytes read and written per second.
    /// `log.cleaner.io.max.bytes.per.second`
    pub io_bytes_per_second: f64,
    /// Milliseconds that a tombstone is retained past its delete horizon for a replica that has not
    /// fetched it. `log.cleaner.replica.wait.max.ms`
    pub replica_wait_ms: i64,
}

impl Default for CleanerConfig {
    fn default() -> CleanerConfig {
        CleanerConfig {
            dedupe_bytes: 128 << 20,
            io_bytes_per_second: f64::MAX,
            replica_wait_ms: 7 * 86_400_000,
        }
    }
}

/// The replication progress of a partition's other replicas, which limits tombstone removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaProgress {
    /// The offset below which every assigned replica has all records. Tombstones at or above it are
    /// retained for a limited extra time.
    pub replicated_below: Offset,
    /// The offset reached by the followers that are replicating the whole log from its start.
    /// Tombstones at or above it are always retained; otherwise such a follower might have to
    /// restart repeatedly.
    pub copied_below: Offset,
}

impl ReplicaProgress {
    /// The progress of a partition that has no other replicas.
    pub const NO_OTHER_REPLICAS: ReplicaProgress =
        ReplicaProgress { replicated_below: Offset(i64::MAX), copied_below: Offset(i64::MAX) };
}

/// The time of a compaction run, in milliseconds since 1970. The two fields differ on a node whose
/// clock is wrong, so that tombstones are kept too long rather than too briefly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactionTime {
    /// The wall-clock time from which new delete horizons are counted.
    pub wall_ms: i64,
    /// Delete horizons and the ages of records are compared with this time.
    pub expiry_ms: i64,
}

impl CompactionTime {
    /// Returns the time for a node whose clock is correct: both fields are `now_ms`.
    #[must_use]
    pub fn at(now_ms: i64) -> CompactionTime {
        CompactionTime { wall_ms: now_ms, expiry_ms: now_ms }
    }
}

/// Decodes and rewrites the records of a batch for compaction. The log itself treats records as
/// opaque bytes.
pub trait BatchRewriter: Send + Sync {
    /// Decompresses a batch's records into `decompressed`, replacing its contents. Returns false if
    /// the records are too large or do not match the header; compaction then keeps the batch
    /// unchanged.
    fn decompress(&self, batch: &Entry, decompressed: &mut DecompressedBatch) -> bool;

    /// Returns the batch with only the records whose entry in `keeps` is true, and sets its delete
    /// horizon if one is given. Offsets, sequence numbers and the codec are preserved.
    fn rewrite(
        &self,
        batch: &Entry,
        decompressed: &DecompressedBatch,
        keeps: &[bool],
        delete_horizon_ms: Option<i64>,
    ) -> Entry;

    /// Returns the batch with all its records removed.
    fn empty(&self, batch: &Entry) -> Entry;
}

/// The decompressed records of one batch.
#[derive(Debug, Default)]
pub struct DecompressedBatch {
    /// The uncompressed bytes of all records.
    pub bytes: Bytes,
    /// The position and metadata of each record in `bytes`.
    pub records: Vec<DecompressedRecord>,
}

/// One record of a decompressed batch. Positions refer to [`DecompressedBatch::bytes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DecompressedRecord {
    /// The record's offset relative to the batch's base offset.
    pub offset_delta: i32,
    /// The start and end position of the record.
    pub bytes: (u32, u32),
    /// The start and end position of the record's key, if it has one.
    pub key: Option<(u32, u32)>,
    /// Whether the record's value is non-null. False for a tombstone.
    pub has_value: bool,
    /// The record's timestamp, in milliseconds since 1970.
    pub timestamp_ms: i64,
}

impl DecompressedBatch {
    /// Returns the key of `record`, if it has one.
    #[must_use]
    pub fn key(&self, record: &DecompressedRecord) -> Option<&[u8]> {
        record.key.map(|(start, end)| &self.bytes[start as usize..end as usize])
    }
}
