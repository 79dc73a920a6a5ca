//! Fuzzes the readers of a chunk's index and blocks. What they accept must be whole batches, and a
//! read must stay within its limits.

use bytes::Bytes;
use tidelog_remote::{Block, ChunkIndex, ObjectKind};
use tidelog_types::{Entry, Offset};

use super::{
    envelope::{crc32c, extent, number_at, seal},
    input::Input,
};

/// The size of a block's entry in the index: end offset, timestamp, end position and checksum.
const ENTRY_BYTES: usize = 28;

/// Runs one input: the limits of a read, the length and the body of the index, and the blocks.
/// Returns the number of batches that were decoded.
pub fn run(data: &[u8]) -> usize {
    let mut input = Input(data);
    let [from, to, bytes_max] = [(); 3].map(|()| input.byte());
    let index_bytes = usize::from(input.byte());
    let mut body = input.take(index_bytes).to_vec();
    let blocks = Bytes::copy_from_slice(input.rest());
    let (mut end, mut position) = (0, 0);
    for entry in body.get_mut(4..).unwrap_or_default().chunks_exact_mut(ENTRY_BYTES) {
        let start = position;
        (end, position) = (number_at(entry, 0), number_at(entry, 16) as usize);
        entry[24..].copy_from_slice(&crc32c(blocks.get(start..position).unwrap_or_default()));
    }
    let chunk = extent(ObjectKind::Chunk, 0, end, position as u64);
    let _unsealed = ChunkIndex::decode(&chunk, data);
    let Ok(index) = ChunkIndex::decode(&chunk, &seal(b"TLci", &body)) else { return 0 };
    let (mut position, mut batches) = (0, 0);
    for location in index.blocks_from(Offset(0)) {
        assert_eq!(location.position.start, position, "the blocks are not contiguous");
        position = location.position.end;
        // The store returns less if the object ends early.
        let clamp = |position: u64| blocks.len().min(position as usize);
        let bytes = blocks.slice(clamp(location.position.start)..clamp(position));
        let Ok(block) = Block::decode(location, bytes.clone()) else { continue };
        batches += check_batches(&block, &bytes);
        check_limits(&block, Offset(from.into()), Offset(to.into()), bytes_max.into());
    }
    batches
}

/// Checks that a read without limits returns the block's own bytes, up to its end.
fn check_batches(block: &Block, bytes: &[u8]) -> usize {
    let batches = block.read(Offset(0)..Offset(i64::MAX), usize::MAX, false);
    let read = batches.iter().flat_map(|batch| [&batch.header[..], &batch.records[..]].concat());
    assert!(bytes.ends_with(&Vec::from_iter(read)), "a read changed or skipped bytes");
    assert!(batches.iter().all(|it| it.batch_header().batch_bytes() == it.len() as i64));
    assert_eq!(batches.last().map(next_offset), Some(block.end().0.into()));
    batches.len()
}

fn check_limits(block: &Block, from: Offset, to: Offset, bytes_max: usize) {
    for at_least_one in [false, true] {
        let batches = block.read(from..to, bytes_max, at_least_one);
        let bytes: usize = batches.iter().map(Entry::len).sum();
        assert!(bytes <= bytes_max || at_least_one && batches.len() == 1, "{bytes} bytes");
        assert!(batches.iter().all(|batch| next_offset(batch) <= to.0.into()));
        assert!(batches.first().is_none_or(|batch| next_offset(batch) > from.0.into()));
    }
    assert!(block.aborts_from(from).all(|abort| abort.marker_offset >= from));
}

fn next_offset(batch: &Entry) -> i128 {
    let header = batch.batch_header();
    i128::from(header.base_offset.0) + i128::from(header.last_offset_delta) + 1
}
