//! `LogObserver`, through which a log calls back into its partition.

use std::collections::BTreeSet;

use bytes::Bytes;
use tidelog_types::{
    Offset,
    transaction_messages::{AbortFile, AbortedTransaction},
};

use crate::common::{compaction::ReplicaProgress, config::LogSettings};

/// The callbacks from a log to its partition. They run on the log's own threads with none of its
/// locks held, and must not block.
pub trait LogObserver: Send + Sync {
    /// Reports that all records below `durable_end` are on disk. Called after the sync.
    fn on_durable(&self, durable_end: Offset);
    /// Reports that queued appends cannot be written because the disk is full. They may still be
    /// written later, at an unknown time.
    fn on_disk_full(&self) {}
    /// The partition's high watermark, for the checkpoint. A partition that is truncated lowers
    /// it *before* it calls [`Log::truncate`](crate::Log::truncate) or
    /// [`Log::reset`](crate::Log::reset).
    fn high_watermark(&self) -> Offset;
    /// Returns a snapshot of the partition's producer state and leader epochs, or `None` if it has
    /// none.
    fn snapshot(&self) -> Option<Snapshot>;
    /// Like [`LogObserver::snapshot`], but of the records below the log start offset, if the
    /// partition can tell their state from that of later ones.
    fn snapshot_below(&self, log_start: Offset) -> Option<Snapshot> {
        let _ = log_start;
        self.snapshot()
    }
    /// Whether this replica leads. Only the leader applies retention by time; its followers delete
    /// below its log start offset, unless their disks are full.
    fn is_leader(&self) -> bool {
        true
    }
    /// Returns the last stable offset. Records from there on must not be compacted yet, because
    /// they may still be aborted.
    fn stable_offset(&self) -> Offset {
        self.high_watermark()
    }
    /// Returns the aborted transactions for a compaction pass.
    fn stable_aborts(&self) -> StableAborts {
        StableAborts { stable_offset: self.stable_offset(), recent: Vec::new(), files: Vec::new() }
    }
    /// Returns the files that hold the older aborted transactions, or `None` if they are unknown.
    /// The log deletes the files that are not listed.
    fn abort_files(&self) -> Option<Vec<AbortFile>> {
        None
    }
    /// Returns the oldest `count` aborted transactions in memory, if there are that many whose
    /// markers are below both `below` and the high watermark.
    fn aborts_to_store(&self, count: usize, below: Offset) -> Option<Vec<AbortedTransaction>> {
        let _ = (count, below);
        None
    }
    /// Reports that the result of [`LogObserver::aborts_to_store`] is in a durable file, which
    /// snapshots may list from now on.
    fn on_aborts_stored(&self, aborts: &[AbortedTransaction]) {
        let _ = aborts;
    }
    /// Returns the replication progress of the partition's other replicas. Tombstones and commit
    /// markers are retained until those replicas have fetched them.
    fn replica_progress(&self) -> ReplicaProgress {
        ReplicaProgress::NO_OTHER_REPLICAS
    }
    /// Returns the last offsets of the batches in the producer state. Compaction keeps these
    /// batches, if only as empty ones, so that a restart can rebuild the producer state.
    fn producers_last_offsets(&self) -> BTreeSet<Offset> {
        BTreeSet::new()
    }
    /// Reports that retention would delete a tiered log's records below this offset, according to
    /// `settings`. Those may have changed since.
    fn on_deletable(&self, below: Offset, settings: &LogSettings) {
        let _ = (below, settings);
    }
    /// Returns the offset after the records that [`LogSettings::restored_ms`] spares, if it is
    /// known.
    fn restored_end_offset(&self) -> Option<Offset> {
        None
    }
    /// Returns the records that get [`LogSettings::grace_ms`], if there are any.
    fn late_records(&self) -> Option<LateRecords> {
        None
    }
    /// Returns the offset from which records wait until [`LogSettings::hold_cap`], or `None` while
    /// the hold is suspended.
    fn held_from(&self) -> Option<Offset> {
        Some(Offset::ZERO)
    }
    /// Returns whether retention must not raise the log start offset to `to` now. The observer then
    /// does that later.
    fn defers_log_start(&self, to: Offset) -> bool {
        let _ = to;
        false
    }
    /// Reports that a new log start offset is durable, and that the records below it are being
    /// deleted.
    fn on_log_start(&self, log_start: Offset) {
        let _ = log_start;
    }
}

/// The records of a log that may have been old when they arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LateRecords {
    /// The first such offset.
    pub from: Offset,
    /// The time since the last of them arrived, in milliseconds.
    pub last_arrival_age_ms: i64,
}

/// A partition's aborted transactions at one instant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StableAborts {
    /// The last stable offset. Every transactional record below it is committed, unless one of
    /// these transactions has it.
    pub stable_offset: Offset,
    /// The aborted transactions that are in memory.
    pub recent: Vec<AbortedTransaction>,
    /// The files that hold the older ones.
    pub files: Vec<AbortFile>,
}

/// A snapshot of a partition's producer state and leader epochs, which saves rebuilding them from
/// the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// The log end offset at which the snapshot was taken.
    pub end_offset: Offset,
    /// The serialized state, which is opaque to the log.
    pub bytes: Bytes,
}
