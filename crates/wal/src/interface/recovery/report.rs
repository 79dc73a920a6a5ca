//! What recovery reports to the broker.

use std::ops::{Range, RangeInclusive};

use tidelog_types::{Offset, TopicIdPartition};

use crate::common::observer::Snapshot;

/// The result of recovering a data directory.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Recovered {
    /// Every partition on disk, those of unknown topics included.
    pub partitions: Vec<RecoveredPartition>,
    /// The size of the batches that were not yet in segments and were replayed from the WAL.
    pub replayed_bytes: u64,
    /// The torn tail that recovery truncated after the last known sync, if any.
    pub torn_tail: Option<TornTailReport>,
    /// Whether frames of unidentifiable partitions were lost. Until `Wal::all_known_opened`, any
    /// partition that the metadata lists but recovery did not find is opened as suspect.
    pub unknown_suspect: bool,
}

/// The torn tail that recovery truncated. No later frame shows whether its records had been
/// acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TornTailReport {
    /// The sequences of the truncated frames.
    pub sequences: RangeInclusive<u64>,
    /// The partitions of those truncated frames that could still be identified.
    pub partitions: Vec<TopicIdPartition>,
}

/// A partition's state after recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveredPartition {
    /// The partition.
    pub id: TopicIdPartition,
    /// First offset still readable.
    pub log_start_offset: Offset,
    /// The offset that the next record gets; everything below is durable.
    pub log_end_offset: Offset,
    /// The last high watermark that was checkpointed.
    pub high_watermark: Offset,
    /// The newest producer snapshot at or below the log end offset.
    pub snapshot: Option<Snapshot>,
    /// The offset ranges whose records are missing or corrupt.
    pub damaged: Vec<Range<Offset>>,
    /// Whether records may be missing at unknown offsets. A suspect log rejects reads and appends.
    pub suspect: bool,
}
