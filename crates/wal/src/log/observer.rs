//! What a log reports to its partition, and what it needs to know from it.

use std::collections::BTreeSet;

use bytes::Bytes;
use tidelog_types::Offset;

use crate::compaction::ReplicaProgress;

/// Told of what happens to a partition's log. Called on the log's own threads with none of its
/// locks held; must not wait.
pub trait LogObserver: Send + Sync {
    /// Everything below is on disk. Called after the sync that made it so.
    fn on_durable(&self, durable_end: Offset);
    /// The disk is full, and what was appended and is not on it has nowhere to go: nobody knows
    /// when it will be written, though it still may be.
    fn on_no_room(&self) {}
    /// The partition's high watermark, for the checkpoint. A partition that is truncated lowers
    /// it *before* it calls [`Log::truncate`](super::Log::truncate) or
    /// [`Log::reset`](super::Log::reset).
    fn high_watermark(&self) -> Offset;
    /// The partition's producers and leader epochs as of the tag; `None` if there are none.
    fn snapshot(&self) -> Option<Snapshot>;
    /// Whether this replica leads. Only the leader applies retention by time; its followers delete
    /// below its log start offset, unless their disks are full.
    fn is_leader(&self) -> bool {
        true
    }
    /// The first offset that may not be compacted yet, for a reader may still be told that it does
    /// not count: the last stable offset.
    fn stable_offset(&self) -> Offset {
        self.high_watermark()
    }
    /// How far the partition's other replicas have copied the log. Tombstones wait for them.
    fn replica_progress(&self) -> ReplicaProgress {
        ReplicaProgress::ALONE
    }
    /// The last offsets of the batches that are remembered of producers. Compaction keeps these
    /// batches, be it without their records: a restart finds the producers there.
    fn producers_last_offsets(&self) -> BTreeSet<Offset> {
        BTreeSet::new()
    }
    /// The log start offset is this on disk, and everything below it is going.
    fn on_log_start(&self, log_start: Offset) {
        let _ = log_start;
    }
}

/// State that can be rebuilt from the log, kept so that it need not be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// The log end offset that the state includes.
    pub tag: Offset,
    /// The state, in the owner's own format.
    pub bytes: Bytes,
}
