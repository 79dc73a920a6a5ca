//! Decides when a partition's own producer snapshots are due, and writes them. A replay starts
//! there after a truncation, and if there is no combined snapshot.

use std::{path::PathBuf, sync::Arc};

use tidelog_journal::{
    env::concurrently,
    error::{DiskError, all_succeeded, sync_dir},
};

use super::{Spill, SpillPass};
use crate::{
    common::{observer::Snapshot, paths::partition_dir},
    formats::{checkpoint::SnapshotName, producer_snapshot},
    shared::log::LogInner,
    threads::spill::SpillParts,
};

/// The total bytes that all partitions may write past their snapshots, in multiples of the snapshot
/// interval. Replays reread at most that much, or the minimum interval per partition if that is
/// more.
const TOTAL_INTERVALS: u64 = 4;
/// The minimum snapshot interval. Fewer bytes do not justify a file.
const INTERVAL_BYTES_MIN: u64 = 1 << 20;

impl Spill {
    /// Returns the bytes since a partition's last snapshot at which the next one is due.
    pub(super) fn snapshot_interval(&self) -> u64 {
        let is_behind = |log: &&Arc<LogInner>| log.state().bytes_since_snapshot > 0;
        let behind = self.shared.logs.all().iter().filter(is_behind).count() as u64;
        interval(self.shared.config.snapshot_interval_bytes, behind)
    }

    /// Writes and syncs the pass's snapshots in waves, one by one or with a file-system-wide sync
    /// for each wave.
    pub(super) fn write_snapshots(&self, pass: &mut SpillPass) -> Result<(), DiskError> {
        let topics = self.shared.config.dir.join("topics");
        let (logs, sequence) = (&pass.logs, pass.pass_start.durable_sequence);
        let mut due: Vec<_> = pass
            .parts
            .iter_mut()
            .filter_map(|(id, part)| Some((id, part.snapshot.take()?, part)))
            .collect();
        let wave_max =
            self.wave_bytes_max().checked_div(self.shared.disk_load.cost().operation_bytes());
        for wave in due.chunks_mut(wave_max.map_or(usize::MAX, |count| count.max(1) as usize)) {
            self.keep_pace(&pass.pace);
            wave.iter()
                .for_each(|(_, snapshot, _)| pass.pace.on_visit(snapshot.bytes.len() as u64));
            let at_once = self.shared.files.prefers_sync_all_of(wave.len(), &topics);
            let in_flight_max = if at_once { 1 } else { self.partitions_in_flight_max() };
            let shared = &*self.shared;
            all_succeeded(concurrently(
                &*shared.fs,
                in_flight_max,
                wave,
                |(id, snapshot, part)| {
                    let saved = save_snapshot(shared, &logs[id], snapshot, sequence, !at_once);
                    saved.map(|name| part.spilled.snapshot_name = name)
                },
            ))?;
            if at_once {
                // This sync also covers the segments, which were written earlier in the pass.
                self.shared.files.sync_all(&topics)?;
            }
        }
        Ok(())
    }
}

fn interval(configured: u64, partitions: u64) -> u64 {
    let share = configured.saturating_mul(TOTAL_INTERVALS) / partitions.max(1);
    share.max(INTERVAL_BYTES_MIN).min(configured)
}

/// Writes a partition's snapshot, unless the partition already has one at this offset. Only a
/// requested snapshot creates the partition's directory. The file is durable on return if
/// `is_synced`; otherwise the caller must sync the file system.
///
/// # Errors
/// If a file system operation fails.
fn save_snapshot(
    shared: &SpillParts,
    log: &LogInner,
    snapshot: &Snapshot,
    sequence: u64,
    is_synced: bool,
) -> Result<Option<SnapshotName>, DiskError> {
    let dir: PathBuf = partition_dir(&shared.config, log.id);
    let (known, referenced, is_requested) = {
        let state = log.state();
        let all = state.snapshots.iter().chain(&state.entry.snapshots).copied();
        (state.snapshots.clone(), all.collect::<Vec<_>>(), state.wants_snapshot())
    };
    let dir_exists = shared.fs.exists(&dir).map_err(|e| DiskError::of("cannot stat", &dir, e))?;
    let is_known = known.iter().any(|name| name.end_offset == snapshot.end_offset);
    if is_known || !(dir_exists || is_requested) {
        return Ok(None);
    }
    if !dir_exists {
        shared.fs.create_dir_all(&dir).map_err(|e| DiskError::of("cannot create", &dir, e))?;
    }
    producer_snapshot::remove_unreferenced(&*shared.fs, &dir, &referenced)?;
    let name = producer_snapshot::write(&*shared.fs, &dir, snapshot, sequence, is_synced)?;
    if is_synced {
        sync_dir(&*shared.fs, &dir)?;
        // Until a log has segments, nothing else syncs the entries of its own and its topic's
        // directories.
        if log.reader().is_none() {
            for parent in dir.ancestors().skip(1).take(2) {
                sync_dir(&*shared.fs, parent)?;
            }
        }
    }
    Ok(Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_snapshot_interval_shrinks_as_more_partitions_are_written_to() {
        let mib = 1 << 20;
        for (of_one, partitions, expected) in [
            (64 * mib, 0, 64 * mib),
            (64 * mib, 4, 64 * mib),
            (64 * mib, 8, 32 * mib),
            (64 * mib, 128, 2 * mib),
            (64 * mib, 10_000, mib),
            (1, 10_000, 1),
            (u64::MAX, 2, u64::MAX / 2),
        ] {
            assert_eq!(interval(of_one, partitions), expected, "{partitions} of {of_one}");
        }
    }
}
