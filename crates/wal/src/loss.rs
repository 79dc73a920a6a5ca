//! Gives up what a stopped node has lost, so that its partitions open again.
//!
//! The log is recovered as a start does and closed, so that segments hold all that is left. Then
//! batches without records, such as compaction leaves, take the place of what is missing: readers
//! pass over them, and the log is whole. Until the checkpoint says so, which comes last, a
//! partition stays as damaged as it was, and a crash costs no more than the work.

mod mend;
mod salvage;
mod walk;

use std::{fmt, ops::Range, sync::Arc};

use tidelog_journal::{env::FileSystem, error::DiskError};
use tidelog_types::{Offset, TopicIdPartition};

use self::{mend::mend, walk::Found};
use crate::{
    LogObserver, LogSettings, Snapshot, Wal, WalConfig, WalMetrics,
    checkpoint::{Checkpoint, PartitionEntry},
    files::file_cache::FileCache,
    segment::{Segments, SegmentsConfig},
    shard::{partition_dir, wal_dir},
};

/// Offsets that a suspect log leaves free at least: more than a WAL has room for.
const OFFSETS_LOST_MAX: i64 = 1 << 32;

/// What one partition has lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// The partition.
    pub id: TopicIdPartition,
    /// Offsets whose records cannot be read, in order. None where only the headers of whole records
    /// are damaged, which can be written anew.
    pub offsets: Vec<Range<Offset>>,
    /// Nobody knows what else was lost, nor how far the log went: it would go on here, above every
    /// offset that a client may have been told.
    pub goes_on_at: Option<Offset>,
    found: Found,
}

/// The log of a node that does not run. No other process can open it meanwhile.
pub struct StoppedLog {
    config: WalConfig,
    fs: Arc<dyn FileSystem>,
    files: Arc<FileCache>,
    checkpoint: Checkpoint,
    _directory: Box<dyn Send + Sync>,
}

impl fmt::Debug for StoppedLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoppedLog").field("dir", &self.config.dir).finish_non_exhaustive()
    }
}

impl StoppedLog {
    /// Recovers the log as a start does, and closes it. `known` are the partitions that metadata
    /// has on this node: one of which nothing is left has lost something too.
    ///
    /// # Errors
    /// As [`Wal::open`] and [`Wal::flush_and_close`].
    pub fn open(
        config: WalConfig,
        fs: Arc<dyn FileSystem>,
        metrics: WalMetrics,
        known: &[TopicIdPartition],
    ) -> Result<StoppedLog, DiskError> {
        let (wal, recovered) = Wal::open(config.clone(), Arc::clone(&fs), metrics)?;
        if recovered.unknown_suspect && !known.is_empty() {
            let is_there = |id| recovered.partitions.iter().any(|found| found.id == id);
            for id in known.iter().copied().filter(|id| !is_there(*id)) {
                let opened = wal.open_log(id, LogSettings::default(), Arc::new(Nobody));
                opened.expect("nobody removes a partition meanwhile");
            }
            wal.all_known_opened();
        }
        wal.flush_and_close()?;
        drop(wal);
        StoppedLog::open_closed(config.in_blocks(), fs)
    }

    /// Opens a log that was closed.
    pub(crate) fn open_closed(
        config: WalConfig,
        fs: Arc<dyn FileSystem>,
    ) -> Result<StoppedLog, DiskError> {
        let dir = wal_dir(&config);
        let directory = fs.lock(&dir).map_err(|_| DiskError::Locked { path: dir.clone() })?;
        let checkpoint = Checkpoint::read(&fs, &dir)?.expect("the log was closed with one");
        let files = FileCache::new(Arc::clone(&fs), config.open_files_max);
        Ok(StoppedLog { config, fs, files, checkpoint, _directory: directory })
    }

    /// The partitions that have a log here, in order of id.
    pub fn partitions(&self) -> impl Iterator<Item = TopicIdPartition> + '_ {
        let here = self.checkpoint.partitions.iter().filter(|(_, entry)| !entry.is_removed);
        here.map(|(id, _)| *id)
    }

    /// Reads all batches of a partition; `None` where nothing is lost.
    ///
    /// # Errors
    /// When the disk does not give them back, be it damaged.
    pub fn find_loss(&self, id: TopicIdPartition) -> Result<Option<Loss>, DiskError> {
        let Some(entry) = self.entry(id) else { return Ok(None) };
        let found = walk::find(&self.segments(id, entry)?, entry)?;
        let goes_on_at = entry.is_suspect.then(|| above_all_told(entry.recovery_point));
        let is_whole = found.is_nothing() && goes_on_at.is_none();
        Ok((!is_whole).then(|| Loss { id, offsets: found.lost.clone(), goes_on_at, found }))
    }

    /// Gives up what was found to be lost: the next start serves these partitions.
    ///
    /// # Errors
    /// [`DiskError::DiskFull`] and the like leave them as damaged as they were.
    pub fn accept(&mut self, losses: &[Loss]) -> Result<(), DiskError> {
        let mut checkpoint = self.checkpoint.clone();
        for (id, entry) in &mut checkpoint.partitions {
            let Some(loss) = losses.iter().find(|loss| loss.id == *id) else { continue };
            let end = mend(self, loss, entry)?;
            *entry = without_loss(entry, loss, end);
        }
        checkpoint.number += 1;
        checkpoint.write(&self.fs, &wal_dir(&self.config))?;
        self.checkpoint = checkpoint;
        Ok(())
    }

    fn entry(&self, id: TopicIdPartition) -> Option<&PartitionEntry> {
        let found = self.checkpoint.partitions.binary_search_by_key(&id, |(id, _)| *id).ok()?;
        Some(&self.checkpoint.partitions[found].1).filter(|entry| !entry.is_removed)
    }

    /// A partition's segments, to which each batch would add another one.
    fn segments(
        &self,
        id: TopicIdPartition,
        entry: &PartitionEntry,
    ) -> Result<Segments, DiskError> {
        let settings = LogSettings { segment_bytes: 0, ..LogSettings::default() };
        let (dir, config) = (partition_dir(&self.config, id), SegmentsConfig::from(settings));
        let (start, end) = (entry.log_start.min(entry.recovery_point), entry.recovery_point);
        let opened =
            Segments::open_compacted(&self.files, &dir, end, start, entry.holes_below, config)?;
        Ok(opened.0)
    }
}

/// Where a log goes on that ended at `end` or above.
fn above_all_told(end: Offset) -> Offset {
    Offset((end.0 / OFFSETS_LOST_MAX + 1).saturating_mul(OFFSETS_LOST_MAX))
}

/// What the checkpoint says of a partition whose loss was accepted, and whose log ends at `end`.
fn without_loss(entry: &PartitionEntry, loss: &Loss, end: Offset) -> PartitionEntry {
    assert!(end >= entry.recovery_point, "an offset that was given out is not given out again");
    // Later snapshots know of batches that are gone, and their producers may send them again.
    let whole_below = loss.offsets.first().map_or(end, |lost| lost.start);
    let mut snapshots = entry.snapshots.clone();
    snapshots.retain(|snapshot| snapshot.tag <= whole_below);
    PartitionEntry {
        recovery_point: end,
        high_watermark: if end > entry.recovery_point { end } else { entry.high_watermark },
        snapshots,
        damaged: Vec::new(),
        is_suspect: false,
        ..entry.clone()
    }
}

/// Whoever opens a log that nobody uses.
struct Nobody;

impl LogObserver for Nobody {
    fn on_durable(&self, _: Offset) {}

    fn high_watermark(&self) -> Offset {
        Offset::ZERO
    }

    fn snapshot(&self) -> Option<Snapshot> {
        None
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::LeaderEpoch;

    use super::*;
    use crate::{checkpoint::SnapshotName, tests::support::id};

    #[test]
    fn a_suspect_log_goes_on_above_all_that_may_have_been_told() {
        for (end, expected) in [(0, 1), (1, 1), ((1 << 32) - 1, 1), (1 << 32, 2), (3 << 32, 4)] {
            assert_eq!(above_all_told(Offset(end)), Offset(expected << 32), "{end}");
        }
    }

    #[test]
    fn an_accepted_loss_leaves_a_whole_partition_and_no_snapshot_that_knows_what_is_gone() {
        let snapshot = |tag| SnapshotName { tag: Offset(tag), sequence: 3 };
        let entry = PartitionEntry {
            spilled_through: 9,
            recovery_point: Offset(50),
            log_start: Offset(2),
            high_watermark: Offset(48),
            snapshots: vec![snapshot(10), snapshot(11)],
            damaged: vec![Offset(10)..Offset(20)],
            is_suspect: true,
            ..PartitionEntry::default()
        };
        let lost = vec![Offset(10)..Offset(20)];
        let (first_epoch, last_epoch) = (LeaderEpoch(0), LeaderEpoch(0));
        let found = Found {
            lost: lost.clone(),
            is_known: true,
            segments: Vec::new(),
            first_epoch,
            last_epoch,
        };
        let loss = Loss { id: id(0), offsets: lost, goes_on_at: None, found };
        for (end, high_watermark) in [(50, 48), (70, 70)] {
            let expected = PartitionEntry {
                recovery_point: Offset(end),
                high_watermark: Offset(high_watermark),
                snapshots: vec![snapshot(10)],
                damaged: Vec::new(),
                is_suspect: false,
                ..entry.clone()
            };
            assert_eq!(without_loss(&entry, &loss, Offset(end)), expected);
        }
    }
}
