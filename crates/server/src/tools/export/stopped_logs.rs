//! The logs of one stopped node, recovered in memory.

use std::{
    collections::{BTreeMap, VecDeque},
    iter,
    ops::Range,
    path::{self, Path, PathBuf},
    sync::Arc,
};

use anyhow::ensure;
use tidelog_journal::env::os_file_system::StdFileSystem;
use tidelog_types::{Entry, LeaderEpoch, Offset, TopicIdPartition};
use tidelog_wal::{
    ReadError, RecoveredLogs, SegmentFilesMax, WalConfig, WalMetrics,
    wal_directory::{self, WalStart},
};

use super::overlay_fs::OverlayFileSystem;

/// The size of one read.
const READ_BYTES: usize = 1 << 20;
/// Small enough that the directories of a dozen nodes fit a shell's limit of 1,024 open files.
const OPEN_FILES_MAX: SegmentFilesMax = SegmentFilesMax { reading: 24, writing: 16, sending: 0 };

/// What a node would serve after a start. The node can't start while this exists.
pub struct StoppedLogs {
    logs: RecoveredLogs,
    extents: BTreeMap<TopicIdPartition, LogExtent>,
    /// Whether the WAL has lost frames of unknown partitions.
    has_lost_frames: bool,
    /// Whether the WAL ends in an incomplete or damaged write.
    pub has_torn_tail: bool,
}

/// The offsets of one replica's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogExtent {
    pub start: Offset,
    pub end: Offset,
    /// Whether records may be missing at unknown offsets.
    pub is_suspect: bool,
}

/// Offsets whose batches can't be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unreadable {
    pub offsets: Range<Offset>,
    pub cause: String,
}

impl StoppedLogs {
    /// Recovers a data directory without changing it. `wal_dirs` are the directories in which its
    /// WAL files may be, if they have moved.
    ///
    /// # Errors
    /// If a node uses the directory, or could not recover it.
    pub fn open(data_dir: &Path, wal_dirs: &[PathBuf]) -> anyhow::Result<StoppedLogs> {
        let dir = path::absolute(data_dir)?;
        // Recovery would take the directory for a new one.
        let has_checkpoint =
            ["wal/checkpoint", "wal/checkpoint.copy"].iter().any(|name| dir.join(name).exists());
        ensure!(has_checkpoint, "wal/checkpoint is missing, or this user can't read it");
        let is_paired = |wal_dir: &&PathBuf| {
            let start = wal_directory::check(&StdFileSystem, &dir, Some(wal_dir));
            matches!(start, Ok(WalStart::Continue))
        };
        let wal_dir = match wal_dirs.iter().find(is_paired) {
            Some(wal_dir) => Some(path::absolute(wal_dir)?),
            None => wal_directory::recorded(&StdFileSystem, &dir)?,
        };
        let config = WalConfig { wal_dir, open_files_max: OPEN_FILES_MAX, ..WalConfig::new(dir) };
        let metrics = WalMetrics::register(&prometheus::Registry::new())?;
        let overlay = Arc::new(OverlayFileSystem::default());
        let (logs, recovered) = RecoveredLogs::open(config, overlay, metrics)?;
        let extents = recovered.partitions.iter().map(|log| {
            let (start, end) = (log.log_start_offset, log.log_end_offset);
            (log.id, LogExtent { start, end, is_suspect: log.suspect })
        });
        Ok(StoppedLogs {
            logs,
            extents: extents.collect(),
            has_lost_frames: recovered.unknown_suspect,
            has_torn_tail: recovered.torn_tail.is_some(),
        })
    }

    /// Returns the partitions that have a log here.
    pub fn partitions(&self) -> impl Iterator<Item = TopicIdPartition> + '_ {
        self.extents.keys().copied()
    }

    /// Returns whether the partition has a log here. One that was never written to may have none.
    pub fn has_log(&self, id: TopicIdPartition) -> bool {
        self.extents.contains_key(&id)
    }

    /// Returns a log's offsets. A missing log is empty.
    pub fn extent(&self, id: TopicIdPartition) -> LogExtent {
        let is_suspect = self.has_lost_frames;
        let empty = LogExtent { start: Offset::ZERO, end: Offset::ZERO, is_suspect };
        self.extents.get(&id).copied().unwrap_or(empty)
    }

    /// Returns the leader epoch of a log's last batch, if that can be read.
    pub fn last_epoch(&self, id: TopicIdPartition) -> Option<LeaderEpoch> {
        let last = self.batches(id, Offset(self.extent(id).end.0 - 1)).next()?;
        Some(last.ok()?.batch_header().leader_epoch)
    }

    /// Returns a log's batches in order, starting with the one that contains `from`.
    pub fn batches(
        &self,
        id: TopicIdPartition,
        from: Offset,
    ) -> impl Iterator<Item = Result<Entry, Unreadable>> + '_ {
        let LogExtent { start, end, .. } = self.extent(id);
        let mut next = from.max(start);
        let mut buffered = VecDeque::new();
        iter::from_fn(move || {
            if buffered.is_empty() && next < end {
                match self.logs.read(id, next, READ_BYTES) {
                    Ok(entries) => buffered = entries.into(),
                    Err(error) => {
                        let (until, cause) = match error {
                            ReadError::Damaged { range } => (range.end, "damaged".to_owned()),
                            error => (end, error.to_string()),
                        };
                        let offsets = next..until.clamp(next.plus(1), end);
                        next = offsets.end;
                        return Some(Err(Unreadable { offsets, cause }));
                    }
                }
            }
            let entry: Entry = buffered.pop_front()?;
            next = entry.batch_header().next_offset();
            Some(Ok(entry))
        })
    }
}
