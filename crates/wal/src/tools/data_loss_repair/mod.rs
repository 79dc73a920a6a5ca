//! Offline repair that accepts the loss of damaged records, so that a stopped node's partitions can
//! be served again.
//!
//! The log is first recovered as at startup and closed, so that all surviving records are in
//! segments. Missing offsets are then filled with empty batches, like those that compaction leaves,
//! which consumers skip. The checkpoint is written last. Until then the partition stays marked as
//! damaged, so a crash only means repeating the repair.

mod repair;
mod salvage;
mod scan;
mod undecided_batches;

use std::{fmt, ops::Range, sync::Arc};

use tidelog_journal::{env::FileSystem, error::DiskError};
use tidelog_types::{Offset, TopicIdPartition};

use self::{repair::repair_partition, scan::LossScan};
use crate::{
    common::{
        config::{LogSettings, WalConfig},
        metrics::WalMetrics,
        observer::{LogObserver, Snapshot},
        paths::{checkpoint_dir, partition_dir},
    },
    files::{
        file_cache::FileCache,
        segment::{Segments, SegmentsConfig},
    },
    formats::checkpoint::{Checkpoint, PartitionEntry},
    interface::wal::Wal,
};

/// The minimum number of offsets that a suspect log skips, which is more than a WAL can hold.
const OFFSETS_LOST_MAX: i64 = 1 << 32;

/// The data that one partition has lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// The partition.
    pub id: TopicIdPartition,
    /// The offset ranges whose records cannot be read or may have lost their abort markers, in
    /// order. Empty if only the headers of intact records are damaged, which can be rewritten.
    pub offsets: Vec<Range<Offset>>,
    /// For a suspect log, the offset at which it would resume. Its true end is unknown, so this is
    /// above every offset that a client may have seen.
    pub resume_offset: Option<Offset>,
    scan: LossScan,
}

impl Loss {
    /// Returns whether some records are damaged that the running node had not found, so that it
    /// has not asked other replicas for them.
    #[must_use]
    pub fn has_unnoticed_damage(&self) -> bool {
        !self.scan.unnoticed.is_empty()
    }
}

/// The locked data directory of a stopped node, opened for repair.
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
    /// Recovers the log as at startup, then closes it. `known` lists the partitions that the
    /// metadata assigns to this node, so that a partition with no data left is also reported as
    /// lost.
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
                let opened = wal.open_log(id, LogSettings::default(), Arc::new(NoopObserver));
                opened.expect("a partition must not be removed during an offline repair");
            }
            wal.all_known_opened();
        }
        wal.flush_and_close()?;
        drop(wal);
        StoppedLog::open_closed(config.block_aligned(), fs)
    }

    /// Opens the data directory of a WAL that was closed cleanly, without running recovery.
    pub(crate) fn open_closed(
        config: WalConfig,
        fs: Arc<dyn FileSystem>,
    ) -> Result<StoppedLog, DiskError> {
        let dir = checkpoint_dir(&config.dir);
        let directory = fs.lock(&dir).map_err(|_| DiskError::Locked { path: dir.clone() })?;
        let checkpoint =
            Checkpoint::read(&fs, &dir)?.expect("a cleanly closed WAL must have a checkpoint");
        let files = FileCache::new(Arc::clone(&fs), config.open_files_max);
        Ok(StoppedLog { config, fs, files, checkpoint, _directory: directory })
    }

    /// Returns the partitions that have a log in this directory, sorted by id.
    pub fn partitions(&self) -> impl Iterator<Item = TopicIdPartition> + '_ {
        let here = self.checkpoint.partitions.iter().filter(|(_, entry)| !entry.is_removed);
        here.map(|(id, _)| *id)
    }

    /// Reads all batches of a partition and returns what it has lost, or `None` if nothing.
    ///
    /// # Errors
    /// If the disk fails the reads for a reason other than damage.
    pub fn find_loss(&self, id: TopicIdPartition) -> Result<Option<Loss>, DiskError> {
        let Some(entry) = self.entry(id) else { return Ok(None) };
        let scan = scan::scan_partition(&self.segments(id, entry)?, entry)?;
        let resume_offset = entry.is_suspect.then(|| suspect_resume_offset(entry.recovery_point));
        let is_intact = scan.is_clean() && resume_offset.is_none();
        Ok((!is_intact).then(|| Loss { id, offsets: scan.lost.clone(), resume_offset, scan }))
    }

    /// Accepts the given losses and repairs the segments, so that the next startup serves these
    /// partitions.
    ///
    /// # Errors
    /// [`DiskError::DiskFull`] and similar errors leave the partitions marked as damaged.
    pub fn accept(&mut self, losses: &[Loss]) -> Result<(), DiskError> {
        let mut checkpoint = self.checkpoint.clone();
        for (id, entry) in &mut checkpoint.partitions {
            let Some(loss) = losses.iter().find(|loss| loss.id == *id) else { continue };
            let end = repair_partition(self, loss, entry)?;
            *entry = without_loss(entry, loss, end);
        }
        self.replace_checkpoint(checkpoint)
    }

    /// Records a partition's unnoticed damage, so that the next start tries to repair it.
    ///
    /// # Errors
    /// If the checkpoint can't be written.
    pub fn record_damage(&mut self, loss: &Loss) -> Result<(), DiskError> {
        let mut checkpoint = self.checkpoint.clone();
        for (_, entry) in checkpoint.partitions.iter_mut().filter(|(id, _)| *id == loss.id) {
            entry.damaged = scan::merge_ranges([&entry.damaged[..], &loss.scan.unnoticed].concat());
        }
        self.replace_checkpoint(checkpoint)
    }

    fn replace_checkpoint(&mut self, mut checkpoint: Checkpoint) -> Result<(), DiskError> {
        checkpoint.number += 1;
        checkpoint.write(&self.fs, &checkpoint_dir(&self.config.dir))?;
        self.checkpoint = checkpoint;
        Ok(())
    }

    fn entry(&self, id: TopicIdPartition) -> Option<&PartitionEntry> {
        let index = self.checkpoint.partitions.binary_search_by_key(&id, |(id, _)| *id).ok()?;
        Some(&self.checkpoint.partitions[index].1).filter(|entry| !entry.is_removed)
    }

    /// Opens a partition's segments with a segment size of 0, so that each appended batch starts a
    /// new segment.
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

/// Returns the offset at which a suspect log resumes, given that it ended at or above `end`.
fn suspect_resume_offset(end: Offset) -> Offset {
    Offset((end.0 / OFFSETS_LOST_MAX + 1).saturating_mul(OFFSETS_LOST_MAX))
}

/// Returns the checkpoint entry for a partition whose loss was accepted and whose log now ends at
/// `end`. The high watermark stays, because no other replica has committed the new offsets.
fn without_loss(entry: &PartitionEntry, loss: &Loss, end: Offset) -> PartitionEntry {
    assert!(
        end >= entry.recovery_point,
        "the repaired log ends at offset {end}, below its recovery point {}, and would reuse \
         offsets",
        entry.recovery_point
    );
    // Drop snapshots that include lost batches, so that their producers can send those batches
    // again.
    let intact_below = loss.offsets.first().map_or(end, |lost| lost.start);
    let mut snapshots = entry.snapshots.clone();
    snapshots.retain(|snapshot| snapshot.end_offset <= intact_below);
    PartitionEntry {
        recovery_point: end,
        snapshots,
        damaged: Vec::new(),
        is_suspect: false,
        ..entry.clone()
    }
}

/// An observer that ignores all events, for logs that are opened only for repair.
struct NoopObserver;

impl LogObserver for NoopObserver {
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
    use crate::{formats::checkpoint::SnapshotName, tests::support::id};

    #[test]
    fn a_suspect_log_resumes_above_every_offset_that_clients_may_have_seen() {
        for (end, expected) in [(0, 1), (1, 1), ((1 << 32) - 1, 1), (1 << 32, 2), (3 << 32, 4)] {
            assert_eq!(suspect_resume_offset(Offset(end)), Offset(expected << 32), "{end}");
        }
    }

    #[test]
    fn accepting_a_loss_clears_the_damage_and_drops_later_snapshots() {
        let snapshot = |tag| SnapshotName { end_offset: Offset(tag), sequence: 3 };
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
        let scan = LossScan {
            lost: lost.clone(),
            unnoticed: Vec::new(),
            has_recorded_damage: true,
            segments: Vec::new(),
            first_epoch,
            last_epoch,
        };
        let loss = Loss { id: id(0), offsets: lost, resume_offset: None, scan };
        for end in [50, 70] {
            let expected = PartitionEntry {
                recovery_point: Offset(end),
                high_watermark: Offset(48),
                snapshots: vec![snapshot(10)],
                damaged: Vec::new(),
                is_suspect: false,
                ..entry.clone()
            };
            assert_eq!(without_loss(&entry, &loss, Offset(end)), expected);
        }
    }
}
