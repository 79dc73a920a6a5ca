//! Recovery's own checkpoint: it covers everything that was kept, and allows files to be cut.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use tidelog_journal::{chain::RecoveredChain, env::FileSystem, error::DiskError};
use tidelog_types::TopicIdPartition;

use super::replay::Replay;
use crate::{
    checkpoint::{Checkpoint, PartitionEntry},
    segment::Segments,
};

/// Writes it, and returns it. On a full disk WAL files that hold nothing make room. `head` is what
/// it says of the whole directory.
pub(super) fn write_checkpoint(
    replay: &mut Replay,
    head: Checkpoint,
    chain: &mut RecoveredChain,
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
) -> Result<Checkpoint, DiskError> {
    let checkpoint = cover(replay, head);
    let mut written = checkpoint.write(fs, dir);
    while matches!(written, Err(DiskError::DiskFull { .. })) && chain.give_up_blank()? {
        written = checkpoint.write(fs, dir);
    }
    written.map(|()| checkpoint)
}

/// Makes the truncations and resets that the checkpoint has made durable.
pub(super) fn cut_files(
    fs: &dyn FileSystem,
    replay: &mut Replay,
    segments: &mut BTreeMap<TopicIdPartition, Segments>,
) -> Result<(), DiskError> {
    for (id, state) in &mut replay.partitions {
        let Some(cut) = state.file_cut.take() else { continue };
        // The checkpoint covers their frames, and a file that is held can't be cut.
        state.take_early_files().iter().try_for_each(|file| file.release(fs))?;
        let Some(segments) = segments.get_mut(id) else { continue };
        if cut.all {
            segments.reset(cut.to)?;
        } else {
            segments.cut(cut.to.max(segments.start_offset()))?;
        }
    }
    Ok(())
}

/// What was played, as of the last frame that was kept.
fn cover(replay: &mut Replay, head: Checkpoint) -> Checkpoint {
    let mut oldest_needed = head.durable_sequence + 1;
    let mut entries: BTreeMap<TopicIdPartition, PartitionEntry> = BTreeMap::new();
    for (id, state) in &mut replay.partitions {
        if let Some(cut) = state.file_cut {
            state.on_cut_ready(cut.sequence);
        }
        state.rest(head.durable_sequence);
        let (entry, needed) = state.make_entry();
        oldest_needed = oldest_needed.min(needed.unwrap_or(u64::MAX));
        state.install_entry(entry.clone(), needed);
        entries.insert(*id, entry);
    }
    for (id, spilled_through) in &replay.tombstones {
        entries.insert(*id, PartitionEntry::tombstone(*spilled_through));
    }
    Checkpoint { oldest_needed, partitions: entries.into_iter().collect(), ..head }
}
