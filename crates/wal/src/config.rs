//! What an operator may set about the log of one data directory.

use std::{path::PathBuf, time::Duration};

use tidelog_journal::chain::whole_blocks;

use crate::{compaction::Compaction, files::file_cache::SegmentFilesMax, names::TopicNames};

/// When a producer may be told that its records are safe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// After the sync that covers them. `wal.durability=synced`
    Synced,
    /// After they reached the page cache, as Apache Kafka does: for comparison only, a power loss
    /// takes acknowledged records. `wal.durability=page-cache`
    PageCache,
}

/// One data directory. WAL files and the checkpoint lie in `wal/` below it, partitions in
/// `topics/<topic id>/<partition>/`.
#[derive(Debug, Clone)]
pub struct WalConfig {
    /// The data directory.
    pub dir: PathBuf,
    /// Bytes that may be in memory and not yet in segments before appends wait.
    pub tail_bytes_max: u64,
    /// Bytes that may wait to be written before appends wait. `wal.queue.max.bytes`
    pub queue_bytes_max: u64,
    /// Bytes that all WAL files may take on disk.
    pub wal_bytes_max: u64,
    /// Bytes of one WAL file; no batch may be larger.
    pub file_bytes: u64,
    /// Bytes of the WAL file of a fresh directory: small, so that the first start is quick.
    pub first_file_bytes: u64,
    /// Bytes written under one sync; bounds how long a group takes.
    pub commit_bytes_max: u64,
    /// When records count as written.
    pub durability: Durability,
    /// Segment files held open.
    pub open_files_max: SegmentFilesMax,
    /// Bytes of batches between two entries of a segment's index, until a partition's own settings
    /// are known.
    pub index_interval_bytes: u32,
    /// Bytes a partition writes between two snapshots of its producers; fewer where many partitions
    /// are written to.
    pub snapshot_interval_bytes: u64,
    /// Bytes of deleted files that the disk gets back at a time; more where much waits. A multiple
    /// of the largest pages.
    pub removal_bytes: u64,
    /// Freed segment files of so many bytes are kept for a while, to be written again.
    pub reused_bytes_min: u64,
    /// Bytes of one partition on their way at once from which on they are written straight to its
    /// segment, if that is a file to be used again. `u64::MAX`: never.
    pub early_bytes_min: u64,
    /// Multiplies `early_bytes_min` for files that need a sync of their own.
    pub early_sync_factor: u64,
    /// Bytes that go through the WAL when there were fewer for a while, before that begins anew:
    /// each time a segment begins.
    pub early_rest_bytes: u64,
    /// For lines that say what is wrong with a partition.
    pub names: TopicNames,
}

impl WalConfig {
    /// Defaults for a directory.
    #[must_use]
    pub fn new(dir: impl Into<PathBuf>) -> WalConfig {
        WalConfig {
            dir: dir.into(),
            tail_bytes_max: 48 << 20,
            queue_bytes_max: 32 << 20,
            wal_bytes_max: 1 << 30,
            file_bytes: 64 << 20,
            first_file_bytes: 8 << 20,
            commit_bytes_max: 4 << 20,
            durability: Durability::Synced,
            open_files_max: 512.into(),
            index_interval_bytes: 4096,
            snapshot_interval_bytes: 64 << 20,
            removal_bytes: 4 << 20,
            reused_bytes_min: 4 << 20,
            early_bytes_min: 256 << 10,
            early_sync_factor: 8,
            early_rest_bytes: 32 << 20,
            names: TopicNames::default(),
        }
    }

    /// WAL files that there may be at once. Another one is made only where all of them are needed
    /// by what waits to be written.
    #[must_use]
    pub fn files_max(&self) -> usize {
        (self.wal_bytes_max / self.file_bytes).max(4) as usize
    }

    /// Bytes that these files take.
    #[must_use]
    pub(crate) fn files_bytes_max(&self) -> u64 {
        self.files_max() as u64 * self.file_bytes
    }

    /// The same with files of whole blocks: groups, and writes past the page cache, are made of
    /// them.
    #[must_use]
    pub(crate) fn in_blocks(mut self) -> WalConfig {
        self.file_bytes = whole_blocks(self.file_bytes);
        self.first_file_bytes = whole_blocks(self.first_file_bytes);
        self
    }
}

/// What may differ from partition to partition, and change while it is open.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LogSettings {
    /// Bytes at which a segment is closed and the next one begun. `segment.bytes`
    pub segment_bytes: u64,
    /// Milliseconds of records at which a segment is closed. `segment.ms`
    pub segment_ms: i64,
    /// Milliseconds by which that is less, at random for each segment. `segment.jitter.ms`
    pub segment_jitter_ms: i64,
    /// Bytes of batches between two entries of a segment's index. `index.interval.bytes`
    pub index_interval_bytes: u32,
    /// Milliseconds that records are kept; a negative number means for ever. `retention.ms`
    pub retention_ms: i64,
    /// Bytes that are kept; a negative number means all. `retention.bytes`
    pub retention_bytes: i64,
    /// How it is compacted, if it is. `cleanup.policy`
    pub compaction: Option<Compaction>,
    /// How long a segment's files outlive its removal from the log. `file.delete.delay.ms`
    pub file_delete_delay: Duration,
}

/// What lies between two entries of an index is read and checked as a whole, for one batch of it
/// too.
const INDEX_INTERVAL_BYTES_MAX: u32 = 1 << 20;

impl LogSettings {
    /// Bytes of batches between two entries of an index, at most a megabyte whatever is set.
    pub(crate) fn index_interval(&self) -> u32 {
        self.index_interval_bytes.min(INDEX_INTERVAL_BYTES_MAX)
    }
}

impl Default for LogSettings {
    /// Keeps everything.
    fn default() -> LogSettings {
        LogSettings {
            segment_bytes: 1 << 30,
            segment_ms: i64::MAX,
            segment_jitter_ms: 0,
            index_interval_bytes: 4096,
            retention_ms: -1,
            retention_bytes: -1,
            compaction: None,
            file_delete_delay: Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::SegmentsConfig;

    #[test]
    fn an_index_has_an_entry_for_each_megabyte_at_least() {
        for (set, used) in [(4096, 4096), (i32::MAX as u32, 1 << 20)] {
            let settings = LogSettings { index_interval_bytes: set, ..LogSettings::default() };
            assert_eq!(SegmentsConfig::from(settings).index_interval_bytes, used);
        }
    }
}
