//! The checkpoint that recovery writes. It covers all recovered frames and allows segment files to
//! be truncated.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use tidelog_journal::{chain::RecoveredChain, env::FileSystem, error::DiskError};
use tidelog_types::TopicIdPartition;

use super::replay::Replay;
use crate::{
    files::segment::Segments,
    formats::checkpoint::{Checkpoint, PartitionEntry},
};

/// Writes and returns recovery's checkpoint. `head` supplies its directory-wide fields. If the disk
/// is full, deletes empty WAL files to free space.
pub(super) fn write_checkpoint(
    replay: &mut Replay,
    head: Checkpoint,
    chain: &mut RecoveredChain,
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
) -> Result<Checkpoint, DiskError> {
    let checkpoint = build_checkpoint(replay, head);
    let mut written = checkpoint.write(fs, dir);
    while matches!(written, Err(DiskError::DiskFull { .. })) && chain.delete_free_file()? {
        written = checkpoint.write(fs, dir);
    }
    written.map(|()| checkpoint)
}

/// Applies to the segment files the truncations and resets that the checkpoint has made durable.
pub(super) fn apply_truncations(
    fs: &dyn FileSystem,
    replay: &mut Replay,
    segments: &mut BTreeMap<TopicIdPartition, Segments>,
) -> Result<(), DiskError> {
    for (id, state) in &mut replay.partitions {
        let Some(truncation) = state.segment_truncation.take() else { continue };
        // Release the early files first, because a pinned file cannot be truncated. The checkpoint
        // now covers their frames.
        state.take_unneeded_early_files().iter().try_for_each(|file| file.release(fs))?;
        let Some(segments) = segments.get_mut(id) else { continue };
        if truncation.is_reset {
            segments.reset(truncation.to)?;
        } else {
            segments.truncate(truncation.to.max(segments.start_offset()))?;
        }
    }
    Ok(())
}

/// Builds the checkpoint of the replayed state, as of the last recovered frame.
fn build_checkpoint(replay: &mut Replay, head: Checkpoint) -> Checkpoint {
    let mut oldest_needed = head.durable_sequence + 1;
    let mut entries: BTreeMap<TopicIdPartition, PartitionEntry> = BTreeMap::new();
    for (id, state) in &mut replay.partitions {
        if let Some(truncation) = state.segment_truncation {
            state.on_truncation_ready(truncation.sequence);
        }
        state.advance_if_idle(head.durable_sequence);
        let (entry, needed) = state.make_entry();
        oldest_needed = oldest_needed.min(needed.unwrap_or(u64::MAX));
        state.install_entry(entry.clone(), needed);
        entries.insert(*id, entry);
    }
    for (id, spilled_through) in &replay.removal_entries {
        entries.insert(*id, PartitionEntry::removal(*spilled_through));
    }
    Checkpoint { oldest_needed, partitions: entries.into_iter().collect(), ..head }
}
