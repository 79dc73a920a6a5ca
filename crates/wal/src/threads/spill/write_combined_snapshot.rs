//! Decides when a combined snapshot is due, writes it, and deletes those that the checkpoint no
//! longer lists.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::IoSlice,
    sync::Arc,
};

use tidelog_journal::{
    env::{Caching, File, OpenMode, write_all_at},
    error::{DiskError, Fatal, sync_dir},
};
use tidelog_types::TopicIdPartition;

use super::{Spill, SpillPass};
use crate::{
    common::{fs_ops::remove_if_exists, paths::checkpoint_dir},
    decisions::{
        log_state::LogState,
        spill_pace::VISIT_BYTES,
        spill_plan::{SnapshotPoint, TakenSnapshot},
    },
    formats::{
        checkpoint::{Checkpoint, SnapshotName},
        combined_snapshots::{self, CombinedEntry},
    },
    shared::log::LogInner,
};

/// A file costs at least as much as writing this many bytes, because of its syncs.
const FILE_COST_BYTES: u64 = 2 << 20;
/// A partition's entry costs at least as much as writing this many bytes.
const ENTRY_COST_BYTES: u64 = 1 << 10;
/// A trim's snapshot may take a third of the disk reserve. The rest is for the metadata, and for
/// the checkpoint, without which nothing can be deleted.
const RESERVE_PIECES_MAX: usize = 8;

/// What the spill thread remembers about combined snapshots.
#[derive(Debug)]
pub(super) struct CombinedFiles {
    /// The numbers of the files on disk, whether or not the checkpoint lists them.
    numbers: Vec<u64>,
    last_file_bytes: u64,
    /// The cost of the spill's visits since the last file. Startup would reread those batches.
    spilled_bytes: u64,
}

impl CombinedFiles {
    pub(super) fn new(numbers: Vec<u64>) -> CombinedFiles {
        CombinedFiles { numbers, last_file_bytes: 0, spilled_bytes: 0 }
    }
}

impl Spill {
    /// Writes a combined snapshot for the pass's checkpoint, if one is due. No pass fails for lack
    /// of space for it.
    pub(super) fn write_combined_snapshot(&mut self, pass: &mut SpillPass) -> Result<(), Fatal> {
        let visits = pass.parts.values().map(|part| part.spilled.batch_bytes.max(VISIT_BYTES));
        self.combined.spilled_bytes += visits.sum::<u64>();
        let cost = (self.shared.logs.lock().len() as u64 * ENTRY_COST_BYTES)
            .max(self.combined.last_file_bytes)
            .max(FILE_COST_BYTES);
        let due = cost.saturating_mul(self.shared.config.combined_snapshot_factor);
        if self.combined.spilled_bytes < due && !pass.pass_start.is_closing {
            return Ok(());
        }
        self.combined.spilled_bytes = 0;
        let mut logs = self.shared.logs.all();
        if logs.iter().all(|log| log.state().is_covered_by_snapshot()) {
            return Ok(());
        }
        logs.retain(|log| {
            let state = log.state();
            state.own_snapshot_end() < state.log_end
        });
        match self.add_combined_file(&logs, |_| SnapshotPoint::LogEnd, pass)? {
            Ok(bytes) => self.combined.last_file_bytes = bytes,
            Err(error) => tracing::warn!(
                %error,
                "cannot save the producer state of all partitions now: the next start may take \
                 longer"
            ),
        }
        Ok(())
    }

    /// Writes a combined snapshot of the trimmed logs that have none for their log start offsets.
    /// If it misses one, the checkpoint requests their spill.
    pub(super) fn write_snapshots_of_starts(&mut self, pass: &mut SpillPass) -> Result<(), Fatal> {
        let needs_snapshot = |log: &&Arc<LogInner>| {
            let state = log.state();
            state.uncheckpointable_start().is_some() && !state.has_snapshot_of_start()
        };
        let logs: Vec<_> = pass.trimmed.iter().filter(needs_snapshot).cloned().collect();
        if logs.is_empty() {
            return Ok(());
        }
        let at_start = |state: &LogState| SnapshotPoint::LogStart(state.log_start);
        let mut added = self.add_combined_file(&logs, at_start, pass)?;
        for _ in 0..RESERVE_PIECES_MAX {
            let is_full = matches!(added, Err(DiskError::DiskFull { .. }));
            if !(is_full && pass.is_reclaim && self.shared.fs.release_reserve()) {
                break;
            }
            added = self.add_combined_file(&logs, at_start, pass)?;
        }
        if let Err(error) = added {
            tracing::debug!(%error, "cannot save the producer state of trimmed partitions now");
        }
        Ok(())
    }

    /// Writes a file for the pass's checkpoint and returns its size, or the error after which it
    /// has deleted the file.
    fn add_combined_file(
        &mut self,
        logs: &[Arc<LogInner>],
        point: fn(&LogState) -> SnapshotPoint,
        pass: &mut SpillPass,
    ) -> Result<Result<u64, DiskError>, Fatal> {
        let number = self.checkpoint_number + 1;
        self.combined.numbers.push(number);
        match self.write_combined_file(logs, point, number) {
            Ok((taken, bytes)) => {
                pass.combined = taken;
                Ok(Ok(bytes))
            }
            Err(DiskError::Fatal(fatal)) => Err(fatal),
            Err(error) => self.remove_combined_files(|other| other == number).map(|()| Err(error)),
        }
    }

    /// Deletes the files that `checkpoint`, which is durable, doesn't list. A partition that kept
    /// its previous entry (crash rule 8) may still list one in the next checkpoint.
    pub(super) fn remove_unlisted_combined_files(
        &mut self,
        checkpoint: &Checkpoint,
    ) -> Result<(), Fatal> {
        let names = checkpoint.partitions.iter().flat_map(|(_, entry)| &entry.snapshots);
        let logs = self.shared.logs.all();
        let names =
            names.copied().chain(logs.iter().filter_map(|log| log.state().combined_snapshot));
        let listed: BTreeSet<u64> = names.filter_map(SnapshotName::combined_file).collect();
        self.remove_combined_files(|number| !listed.contains(&number))
    }

    fn write_combined_file(
        &self,
        logs: &[Arc<LogInner>],
        point: fn(&LogState) -> SnapshotPoint,
        number: u64,
    ) -> Result<(BTreeMap<TopicIdPartition, TakenSnapshot>, u64), DiskError> {
        assert!(number > self.checkpoint_number, "a checkpoint may list the file {number} already");
        let dir = checkpoint_dir(&self.shared.config.dir);
        let path = combined_snapshots::path(&dir, number);
        let failed = |error| DiskError::of("cannot write", &path, error);
        let opened = self.shared.fs.open(&path, OpenMode::CreateOrOpen, Caching::Buffered);
        let file: Arc<dyn File> = opened.map_err(failed)?;
        file.set_len(0).map_err(failed)?; // a crash may have left a file with this number
        let mut position = 0;
        let mut append = |piece: &mut Vec<u8>| {
            write_all_at(&*file, &mut [IoSlice::new(piece)], position).map_err(failed)?;
            position += piece.len() as u64;
            piece.clear();
            Ok::<_, DiskError>(file.sync().map_err(|e| Fatal::new("cannot sync", &path, e))?)
        };
        let (mut piece, mut taken) = (combined_snapshots::file_header(), BTreeMap::new());
        let piece_bytes_max = self.wave_bytes_max();
        for log in logs {
            let Some((truncation_count, entry)) = take_snapshot(log, point) else { continue };
            if piece.len() as u64 >= piece_bytes_max {
                append(&mut piece)?;
            }
            combined_snapshots::encode(&mut piece, number, log.id, &entry);
            let name = SnapshotName::combined(entry.snapshot.end_offset, number);
            taken.insert(log.id, TakenSnapshot { name, truncation_count });
        }
        append(&mut piece)?;
        sync_dir(&*self.shared.fs, &dir)?;
        Ok((taken, position))
    }

    /// A file that cannot be deleted now is deleted after a later checkpoint.
    fn remove_combined_files(&mut self, is_unneeded: impl Fn(u64) -> bool) -> Result<(), Fatal> {
        let dir = checkpoint_dir(&self.shared.config.dir);
        let unneeded: Vec<u64> =
            self.combined.numbers.extract_if(.., |number| is_unneeded(*number)).collect();
        for number in unneeded {
            let path = combined_snapshots::path(&dir, number);
            match remove_if_exists(&*self.shared.fs, &path).map_err(DiskError::from) {
                Ok(()) => {}
                Err(DiskError::Fatal(fatal)) => return Err(fatal),
                Err(_) => self.combined.numbers.push(number),
            }
        }
        Ok(())
    }
}

/// Returns an open log's truncation count and its entry. The count is read first, so that a
/// snapshot from before a truncation is never listed after it.
fn take_snapshot(
    log: &LogInner,
    point: fn(&LogState) -> SnapshotPoint,
) -> Option<(u64, CombinedEntry)> {
    let (truncation_count, bytes_since_own, point) = {
        let state = log.state();
        let bytes = state.bytes_since_snapshot + state.tail.unspilled_bytes();
        log.is_open().then_some((state.truncation_count, bytes, point(&state)))?
    };
    let snapshot = log.snapshot(point)?;
    Some((truncation_count, CombinedEntry { snapshot, bytes_since_own }))
}
