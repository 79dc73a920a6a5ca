//! Resumes writing the WAL after recovery, always in a new file.

use std::{io::IoSlice, ops::RangeInclusive, sync::Arc};

use tidelog_journal::{
    chain::{ChainWriter, FilePool, RecoveredChain, header_to_copy},
    error::DiskError,
    recovery::{FRAME_ALIGN, HeaderCopies},
};

use crate::{
    formats::frame::{FrameHeader, FrameKind, frame_bytes},
    interface::recovery::WalItem,
    threads::writer::idle_frame,
};

/// Returns the sequence at which the WAL's trailing run of idle frames starts.
pub(crate) fn idle_from(kept: &[WalItem], next_sequence: u64) -> u64 {
    let mut from = next_sequence;
    for item in kept.iter().rev() {
        match item {
            WalItem::Intact(header, _)
                if header.kind == FrameKind::Idle && header.sequence + 1 == from =>
            {
                from = header.sequence;
            }
            _ => break,
        }
    }
    from
}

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
