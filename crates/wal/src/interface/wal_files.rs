//! Configures the chain of WAL files, and resumes writing it after recovery, always in a new file.

use std::{io::IoSlice, ops::RangeInclusive, path::Path, sync::Arc};

use tidelog_journal::{
    chain::{
        ChainConfig, ChainWriter, FULL_DISK_FILE_BYTES, FilePool, RecoveredChain, header_to_copy,
    },
    env::{Caching, FileSystem},
    error::DiskError,
    recovery::{FRAME_ALIGN, HeaderCopies},
};

use crate::{
    common::{
        config::{Durability, WalConfig},
        paths::wal_dir,
    },
    formats::frame::{FrameHeader, frame_bytes, idle_frame},
};

/// The tag that distinguishes the partition WAL's files from those of other logs, such as the Raft
/// log.
pub(crate) const OWNER: [u8; 4] = *b"PART";
/// The number of zeroed WAL files kept preallocated.
const FILES_READY: usize = 2;

/// Starts a new WAL file with an idle frame that marks all recovered frames as durable. Returns the
/// sequence of the last frame.
///
/// If the newest files hold only idle frames, the new file replaces them and repeats the same
/// frames, which the checkpoint proves durable. So restarts without appends do not accumulate
/// files.
pub(crate) fn resume_wal(
    chain: RecoveredChain,
    idle_from: u64,
    next_sequence: u64,
    headers: HeaderCopies,
) -> Result<(Arc<FilePool>, ChainWriter, u64), DiskError> {
    let first = chain.first_sequence_from(idle_from).unwrap_or(next_sequence);
    let bytes = next_sequence.saturating_sub(first) * frame_bytes(0) as u64;
    if bytes > 0 && bytes <= chain.first_group_bytes_max() {
        let last = next_sequence - 1;
        let group = |epoch| idle_frames(epoch, first..=last);
        let (pool, writer) = chain.resume_replacing(first, bytes, group, headers)?;
        return Ok((pool, writer, last));
    }
    let (pool, mut writer) = chain.resume(next_sequence, headers)?;
    let frame = idle_frame(writer.epoch(), next_sequence, next_sequence - 1).encode(None);
    writer.append(vec![IoSlice::new(&frame)], frame.len() as u64, header_to_copy(&frame))?;
    writer.sync()?;
    Ok((pool, writer, next_sequence))
}

/// Encodes one group of idle frames, each of which marks the frames before it as durable.
fn idle_frames(epoch: u64, sequences: RangeInclusive<u64>) -> Vec<u8> {
    let last = *sequences.end();
    let mut group = Vec::new();
    for sequence in sequences {
        let frame = idle_frame(epoch, sequence, sequence - 1);
        let frame = FrameHeader { is_group_end: sequence == last, ..frame };
        group.extend_from_slice(&frame.encode(None));
        group.resize(group.len().next_multiple_of(FRAME_ALIGN), 0);
    }
    group
}

/// Returns the configuration of the WAL's files at startup.
pub(crate) fn chain_config(config: &WalConfig, fs: &Arc<dyn FileSystem>) -> ChainConfig {
    let dir = wal_dir(config);
    // Without space for a full-size file, appends are rejected anyway, so startup needs only a
    // small file.
    let has_space_for_file = has_space(fs, &dir, config.file_bytes);
    ChainConfig {
        dir,
        owner: OWNER,
        file_bytes: config.file_bytes,
        first_file_bytes: match has_space_for_file {
            true => config.first_file_bytes,
            false => config.first_file_bytes.min(FULL_DISK_FILE_BYTES),
        },
        files_max: config.files_max(),
        files_ready: FILES_READY,
        files_recycled_max: usize::MAX,
        writes: match config.durability {
            Durability::Synced => Caching::Direct,
            // Page-cache durability is chosen to avoid waiting for the disk, so use buffered
            // writes.
            Durability::PageCache => Caching::Buffered,
        },
    }
}

pub(crate) fn has_space(fs: &Arc<dyn FileSystem>, dir: &Path, bytes: u64) -> bool {
    fs.free_bytes(dir).unwrap_or(u64::MAX) >= bytes
}
