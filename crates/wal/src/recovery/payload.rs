//! Which batches a start reads, and where they lie.

use bytes::Bytes;
use tidelog_types::{BATCH_HEADER_LEN, Entry};

use crate::{
    checkpoint::Checkpoint,
    early::EarlyReader,
    write::frame::{FrameHeader, FrameKind},
};

/// Whether a start has to read the frame's batch.
pub(crate) fn replay_needs(checkpoint: &Checkpoint, header: &FrameHeader) -> bool {
    if header.sequence < checkpoint.oldest_needed {
        return false; // also of partitions that are gone, and that nothing tells of any more
    }
    let entries = &checkpoint.partitions;
    match entries.binary_search_by_key(&header.id, |(id, _)| *id) {
        Ok(found) => header.sequence > entries[found].1.spilled_through,
        Err(_) => true,
    }
}

/// The batch of a whole frame; `None` where it lies in an early file and is not what was written.
pub(crate) fn batch_of(
    header: &FrameHeader,
    payload: &[u8],
    early: &mut EarlyReader<'_>,
) -> Option<Entry> {
    if header.kind == FrameKind::Early {
        return early.read(header, payload);
    }
    let (header, records) = payload.split_first_chunk::<BATCH_HEADER_LEN>()?;
    Some(Entry { header: *header, records: Bytes::copy_from_slice(records) })
}
