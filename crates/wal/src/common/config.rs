//! The storage settings for a data directory and for each partition's log.

use std::{path::PathBuf, time::Duration};

use tidelog_journal::{chain::whole_blocks, env::IN_FLIGHT_MAX};
use tidelog_types::retention_hold::HoldCap;

use crate::common::{compaction::CompactionConfig, topic_names::TopicNames};

/// The point at which a producer's records may be acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Acknowledge after the sync that covers the records. `wal.durability=synced`
    Synced,
    /// Acknowledge once the records are in the page cache, as Apache Kafka does. For comparison
    /// only: a power loss can drop acknowledged records. `wal.durability=page-cache`
    PageCache,
}

/// The settings for one data directory. The checkpoint is in its `wal/` folder, and
/// partitions are in `topics/<topic id>/<partition>/`.
#[derive(Debug, Clone)]
pub struct WalConfig {
    /// The data directory.
    pub dir: PathBuf,
    /// The directory of the WAL files, or `None` if they are beside the checkpoint. `wal.dir`
    pub wal_dir: Option<PathBuf>,
    /// The limit on bytes in memory that are not yet in segments. Appends wait at the limit.
    pub tail_bytes_max: u64,
    /// The part of `tail_bytes_max` that suffices while few partitions are written to. The rest is
    /// for many partitions with few bytes each, and for bursts.
    pub tail_bytes_base: u64,
    /// How long batches may stay unspilled while they take more than a quarter of
    /// `tail_bytes_base`. They are spilled after once or twice this time.
    pub unspilled_age_max: Duration,
    /// The bytes that a spill pass leaves in the page cache before it syncs them. The WAL's syncs
    /// queue behind that writeback.
    pub spill_dirty_bytes_max: u64,
    /// The partitions that the spill may write at once on a local disk. `wal.spill.threads`
    pub spill_threads: usize,
    /// The threads that may serve reads from the page cache at once.
    pub read_threads: usize,
    /// The spilled bytes that stay in the tail cache while readers lag, if appends leave room.
    pub cached_bytes: u64,
    /// The limit on bytes queued for the WAL writer. Appends wait at the limit.
    /// `wal.queue.max.bytes`
    pub queue_bytes_max: u64,
    /// The limit on the total size of all WAL files, in bytes.
    pub wal_bytes_max: u64,
    /// The size of one WAL file under load, in bytes.
    pub file_bytes: u64,
    /// The size of the WAL files of a new or idle directory, in bytes.
    pub first_file_bytes: u64,
    /// The maximum bytes written per sync, which bounds the latency of a group commit.
    pub commit_bytes_max: u64,
    /// The point at which records count as durable.
    pub durability: Durability,
    /// The limits on open segment files.
    pub open_files_max: SegmentFilesMax,
    /// The bytes between two entries of a segment's index, used until a partition's own settings
    /// are known.
    pub index_interval_bytes: u32,
    /// The bytes that a partition writes between two producer snapshots. The interval shrinks when
    /// many partitions are written to.
    pub snapshot_interval_bytes: u64,
    /// A combined snapshot is written once the spill has written this many times its cost.
    pub combined_snapshot_factor: u64,
    /// If at least this many logs await a spill, a checkpoint records their new log start offsets
    /// without it.
    pub log_start_checkpoint_logs_min: usize,
    /// The number of aborted transactions that a partition moves from memory to one file.
    pub aborts_per_file: usize,
    /// The bytes freed per step when deleting files; more if the backlog is large. A multiple of
    /// the largest page size.
    pub removal_bytes: u64,
    /// The minimum size of a deleted segment file that is kept for recycling.
    pub reused_bytes_min: u64,
    /// The in-flight bytes of one partition at which its batches start going directly to an early
    /// file, if a recycled file is available. `u64::MAX` disables early files.
    pub early_bytes_min: u64,
    /// Multiplies `early_bytes_min` for files that need a sync of their own.
    pub early_sync_factor: u64,
    /// The bytes that a partition must write through the WAL after its load dropped, before it may
    /// start another early file. It doubles with each short file, because each starts a segment.
    pub early_cooldown_bytes: u64,
    /// The free part of the disk below which [`LogSettings::grace_ms`] ends.
    /// `log.retention.groups.min.free.percent`
    pub grace_free_percent_min: u64,
    /// Resolves topic ids to names for log messages about a partition.
    pub names: TopicNames,
}

impl WalConfig {
    /// The size limit of the file that is created for a batch that exceeds `file_bytes`.
    pub(crate) const FILE_BYTES_MAX: u64 = 1 << 30;

    /// Returns the default settings for the data directory `dir`.
    #[must_use]
    pub fn new(dir: impl Into<PathBuf>) -> WalConfig {
        WalConfig {
            dir: dir.into(),
            wal_dir: None,
            tail_bytes_max: 48 << 20,
            tail_bytes_base: 48 << 20,
            unspilled_age_max: Duration::from_secs(30),
            spill_dirty_bytes_max: 2 << 20,
            spill_threads: 1,
            read_threads: 1,
            cached_bytes: 0,
            queue_bytes_max: 32 << 20,
            wal_bytes_max: 1 << 30,
            file_bytes: 64 << 20,
            first_file_bytes: 2 << 20,
            commit_bytes_max: 4 << 20,
            durability: Durability::Synced,
            open_files_max: 512.into(),
            index_interval_bytes: 4096,
            snapshot_interval_bytes: 64 << 20,
            combined_snapshot_factor: 32,
            log_start_checkpoint_logs_min: 8,
            aborts_per_file: 4096,
            removal_bytes: 4 << 20,
            reused_bytes_min: 4 << 20,
            early_bytes_min: 256 << 10,
            early_sync_factor: 8,
            early_cooldown_bytes: 32 << 20,
            grace_free_percent_min: 0,
            names: TopicNames::default(),
        }
    }

    /// Returns the maximum number of WAL files. It is exceeded only when none of the files can be
    /// recycled until queued frames are written.
    #[must_use]
    pub fn files_max(&self) -> usize {
        (self.wal_bytes_max / self.file_bytes).max(4) as usize
    }

    /// Returns the total size of the maximum number of WAL files.
    #[must_use]
    pub(crate) fn files_bytes_max(&self) -> u64 {
        self.files_max() as u64 * self.file_bytes
    }

    /// Returns the unsynced bytes at which a partition starts an early file that needs its own
    /// sync, unless the disk's measured cost changes that.
    pub(crate) fn own_sync_bytes_default(&self) -> u64 {
        self.early_bytes_min.saturating_mul(self.early_sync_factor)
    }

    /// Returns the tail cache's size while few partitions are written to.
    pub(crate) fn tail_base(&self) -> u64 {
        self.tail_bytes_base.min(self.tail_bytes_max)
    }

    /// Rounds the file sizes to whole blocks, as group commits and direct I/O require.
    #[must_use]
    pub(crate) fn block_aligned(mut self) -> WalConfig {
        self.file_bytes = whole_blocks(self.file_bytes);
        self.first_file_bytes = whole_blocks(self.first_file_bytes);
        self
    }
}

/// The per-partition log settings, which can change while the log is open.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LogSettings {
    /// The size at which a new segment is rolled. `segment.bytes`
    pub segment_bytes: u64,
    /// The span of record timestamps, in milliseconds, at which a new segment is rolled.
    /// `segment.ms`
    pub segment_ms: i64,
    /// The maximum random jitter subtracted from `segment_ms` for each segment. `segment.jitter.ms`
    pub segment_jitter_ms: i64,
    /// Bytes of batches between two entries of a segment's index. `index.interval.bytes`
    pub index_interval_bytes: u32,
    /// Milliseconds that records are kept; a negative number means for ever. `retention.ms`
    pub retention_ms: i64,
    /// The bytes to retain; a negative number means no limit. `retention.bytes`
    pub retention_bytes: i64,
    /// Milliseconds after their arrival for which `retention_ms` deletes no late records.
    pub grace_ms: i64,
    /// Set if this retention waits for groups. `retention.groups`
    pub hold_cap: Option<HoldCap>,
    /// When the log's restore ended, while retention by age spares the restored records.
    pub restored_ms: Option<i64>,
    /// Whether the log has a remote tier. Retention then deletes nothing, and only reports to
    /// [`LogObserver::on_deletable`](crate::LogObserver::on_deletable). `remote.storage.enable`
    pub is_tiered: bool,
    /// Whether its records go to that tier, so that retention only decides where they are read.
    pub is_uploaded: bool,
    /// The compaction settings, or `None` if the log is not compacted. `cleanup.policy`
    pub compaction: Option<CompactionConfig>,
    /// Whether the log belongs to an internal topic, which the cleaner takes first.
    pub is_internal: bool,
    /// The delay between removing a segment from the log and deleting its files.
    /// `file.delete.delay.ms`
    pub file_delete_delay: Duration,
}

/// The cap on `index.interval.bytes`. An index interval is always read and verified as a whole,
/// even to serve a single batch.
const INDEX_INTERVAL_BYTES_MAX: u32 = 1 << 20;

impl LogSettings {
    /// Returns the index interval in bytes, capped at 1 MiB.
    pub(crate) fn index_interval(&self) -> u32 {
        self.index_interval_bytes.min(INDEX_INTERVAL_BYTES_MAX)
    }
}

impl Default for LogSettings {
    /// Returns settings with unlimited retention and no compaction.
    fn default() -> LogSettings {
        LogSettings {
            segment_bytes: 1 << 30,
            segment_ms: i64::MAX,
            segment_jitter_ms: 0,
            index_interval_bytes: 4096,
            retention_ms: -1,
            retention_bytes: -1,
            grace_ms: 0,
            hold_cap: None,
            restored_ms: None,
            is_tiered: false,
            is_uploaded: false,
            compaction: None,
            is_internal: false,
            file_delete_delay: Duration::ZERO,
        }
    }
}

/// The limits on file descriptors for segment files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentFilesMax {
    /// Files kept open for reading, at least one.
    pub reading: usize,
    /// The total number of files open for writing above which a writer must close its own. A writer
    /// may exceed the limit by the few files that it has open.
    pub writing: usize,
    /// The maximum number of files kept open for `sendfile`. Further reads are copied through
    /// memory.
    pub sending: usize,
}

/// The default limit on files open for writing.
const WRITING_MAX: usize = 256;

/// Early files may take the limit for writing divided by this. Each early file uses two
/// descriptors.
const EARLY_FILES_DIVISOR: usize = 8;

/// The spill needs no more descriptors for writing than this. Early files get the rest.
const SPILL_WRITING_MAX: usize = 192;

impl SegmentFilesMax {
    /// Returns how many jobs may read files at once. Each uses up to three descriptors, which stay
    /// within the limit because they are the most recently used.
    pub(crate) fn read_jobs(&self) -> usize {
        (self.reading / 3).clamp(1, IN_FLIGHT_MAX)
    }

    /// Returns the maximum number of early files open at once.
    pub(crate) fn early(&self) -> usize {
        (self.writing / EARLY_FILES_DIVISOR).max(self.writing.saturating_sub(SPILL_WRITING_MAX) / 2)
    }
}

impl From<usize> for SegmentFilesMax {
    /// Sets the limit for reading, and uses defaults for the other limits.
    fn from(reading: usize) -> SegmentFilesMax {
        SegmentFilesMax { reading, writing: WRITING_MAX, sending: usize::MAX }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::segment::SegmentsConfig;

    #[test]
    fn an_index_has_an_entry_for_each_megabyte_at_least() {
        for (set, used) in [(4096, 4096), (i32::MAX as u32, 1 << 20)] {
            let settings = LogSettings { index_interval_bytes: set, ..LogSettings::default() };
            assert_eq!(SegmentsConfig::from(settings).index_interval_bytes, used);
        }
    }
}
