//! Finds the damaged parts of a chunk, and decides what a replica does about known damage.

use std::ops::Range;

use bytes::Bytes;
use tidelog_types::Offset;

use crate::{Block, ChunkIndex, Extent, FormatError};

/// One block of a chunk, or the whole chunk if its index is unreadable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkPart {
    /// The offsets that it should have.
    pub offsets: Range<Offset>,
    /// The block with its largest timestamp, or what is wrong with it.
    pub block: Result<(Block, i64), FormatError>,
}

/// Verifies a whole chunk, and returns its parts in order, without the offsets below `start`.
#[must_use]
pub fn check_chunk(chunk: &Extent, bytes: &Bytes, start: Offset) -> Vec<ChunkPart> {
    assert!(start < chunk.end, "{chunk:?} is not in a log that starts at offset {start}");
    let slice = |range: &Range<u64>| bytes.slice(range.start as usize..range.end as usize);
    let index = if (bytes.len() as u64) < chunk.index.end {
        Err(FormatError::Damaged("it is too short"))
    } else {
        ChunkIndex::decode(chunk, &slice(&chunk.index))
    };
    let mut from = chunk.start.max(start);
    let index = match index {
        Ok(index) => index,
        Err(cause) => return vec![ChunkPart { offsets: from..chunk.end, block: Err(cause) }],
    };
    let mut parts = Vec::new();
    for location in index.blocks_from(from) {
        let block = Block::decode(location, slice(&location.position));
        let block = block.map(|block| (block, location.max_timestamp_ms));
        parts.push(ChunkPart { offsets: from..location.end, block });
        from = location.end;
    }
    parts
}

/// Returns whether a replica with the `local` offsets can replace a damaged chunk. It must have all
/// the damaged ones, because a copy of the old object is of no use afterwards.
#[must_use]
pub fn is_repairable(parts: &[ChunkPart], local: &Range<Offset>) -> bool {
    let is_local = |part: &Range<Offset>| local.start <= part.start && part.end <= local.end;
    parts.iter().all(|part| part.block.is_ok() || is_local(&part.offsets))
}

/// Returns the first offset from `start` on that the store lacks. Local retention stops there.
#[must_use]
pub fn first_damaged(damage: &[Range<Offset>], start: Offset) -> Option<Offset> {
    damage.iter().filter(|range| range.end > start).map(|range| range.start.max(start)).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_keeps_any_damaged_offset_and_repairs_only_if_it_has_them_all() {
        let offsets = Offset(10)..Offset(20);
        let parts = [ChunkPart { offsets: offsets.clone(), block: Err(FormatError::Damaged("")) }];
        for (start, end, expected) in [
            (0, 20, (Some(10), true)),
            (0, 19, (Some(10), false)),
            (11, 30, (Some(11), false)),
            (20, 30, (None, false)),
        ] {
            let local = Offset(start)..Offset(end);
            let kept = first_damaged(std::slice::from_ref(&offsets), local.start);
            assert_eq!(
                (kept.map(|offset| offset.0), is_repairable(&parts, &local)),
                expected,
                "{local:?}"
            );
        }
    }
}
