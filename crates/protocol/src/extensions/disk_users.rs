//! The topics that fill a node's disk, and what would free their space.

use serde::{Deserialize, Serialize};

/// The free share of a disk below which it is almost full, as in `operations/alerts.yml`. A remedy
/// that frees a smaller share doesn't matter.
pub const FREE_PERCENT_MIN: u64 = 5;

/// One of the largest topics on a disk that is almost full.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUser {
    /// The topic's name.
    pub topic: String,
    /// The size of its replicas on this disk.
    pub bytes: u64,
    /// How to free a part of that.
    pub relief: Relief,
}

/// The mildest way to free enough of a topic's space on one disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Relief {
    /// The node is compacting the topic.
    Compaction {
        /// The size of the segments that compaction has yet to read.
        uncompacted_bytes: u64,
    },
    /// The node would compact it without `min.compaction.lag.ms`.
    NoCompactionLag {
        /// Likewise.
        uncompacted_bytes: u64,
    },
    /// A lower size limit deletes the oldest segments.
    Limit {
        /// Whether the limit is `local.retention.bytes`, which deletes no record.
        is_local: bool,
        /// Half the size of the largest replica.
        limit: u64,
        /// The size of the whole segments above that limit.
        freed_bytes: u64,
    },
    /// The replicas have too few segments for a limit, so only deleting all records frees space.
    Trim {
        /// The size of the segments below the high watermark.
        freed_bytes: u64,
    },
    /// Only deleting the topic does, or nothing.
    Nothing,
}
