//! A chunk: one object with consecutive batches of a partition, in blocks that are read one by one.
//!
//! A block has the aborted transactions that overlap it, then its batches. The blocks are followed
//! by the index, which has each block's end offset, largest timestamp, size and checksum.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Entry, Offset, ProducerId, remote_log::ObjectId,
    transaction_messages::AbortedTransaction,
};

use crate::{
    Extent, FormatError, ObjectKind,
    encoding::{check, crc32c, get_list, get_offset, open, put_list, seal},
};

const INDEX_MAGIC: &[u8; 4] = b"TLci";

/// Builds a chunk from its blocks, without copying their batches.
#[derive(Debug)]
pub struct ChunkBuilder {
    start: Offset,
    pieces: Vec<Bytes>,
    blocks: Vec<BlockLocation>,
    batch_bytes: u64,
}

/// A chunk's blocks, in offset order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkIndex {
    blocks: Vec<BlockLocation>,
}

/// Where a block is in its chunk, and what it contains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockLocation {
    /// The offset after the block's last batch.
    pub end: Offset,
    /// The largest timestamp of the block's records.
    pub max_timestamp_ms: i64,
    /// The block's bytes within the chunk.
    pub position: Range<u64>,
    crc: u32,
}

/// The verified contents of a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Block {
    aborts: Vec<AbortedTransaction>,
    batches: Bytes,
    end: Offset,
}

impl ChunkBuilder {
    /// Starts a chunk for the offsets from `start` on. Compaction may have removed the first ones.
    #[must_use]
    pub fn new(start: Offset) -> ChunkBuilder {
        ChunkBuilder { start, pieces: Vec::new(), blocks: Vec::new(), batch_bytes: 0 }
    }

    /// Returns the offset at which the next block starts.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.blocks.last().map_or(self.start, |block| block.end)
    }

    /// Returns the size of the batches so far.
    #[must_use]
    pub fn batch_bytes(&self) -> u64 {
        self.batch_bytes
    }

    /// Adds a block with the whole `batches` below `end`, and those of `aborts` that overlap them.
    pub fn add_block(
        &mut self,
        batches: Bytes,
        end: Offset,
        max_timestamp_ms: i64,
        aborts: &[AbortedTransaction],
    ) {
        let start = self.end();
        assert!(start < end, "a block ends at offset {end}, but starts at {start}");
        assert!(!batches.is_empty(), "the block at offset {start} has no batch");
        let overlaps =
            |it: &&AbortedTransaction| it.first_offset < end && it.marker_offset >= start;
        let aborts: Vec<_> = aborts.iter().filter(overlaps).collect();
        let mut head = Vec::new();
        put_list(&mut head, &aborts, |out, abort| {
            out.put_i64(abort.producer_id.0);
            out.put_i64(abort.first_offset.0);
            out.put_i64(abort.marker_offset.0);
            out.put_i64(abort.last_stable_offset.0);
        });
        let from = self.blocks.last().map_or(0, |block| block.position.end);
        let position = from..from + (head.len() + batches.len()) as u64;
        let crc = crc32c([&head[..], &batches[..]]);
        self.blocks.push(BlockLocation { end, max_timestamp_ms, position, crc });
        self.batch_bytes += batches.len() as u64;
        self.pieces.extend([head.into(), batches]);
    }

    /// Adds a block of another chunk.
    pub fn copy_block(&mut self, block: Block, max_timestamp_ms: i64) {
        self.add_block(block.batches, block.end, max_timestamp_ms, &block.aborts);
    }

    /// Returns the chunk's entry for the manifest, and the pieces of its object. Retention judges
    /// a chunk without timestamps by `now_ms`.
    #[must_use]
    pub fn finish(mut self, id: ObjectId, now_ms: i64) -> (Extent, Vec<Bytes>) {
        let last = self.blocks.last().expect("a chunk must have a block");
        let index = seal(INDEX_MAGIC, id, |out| {
            put_list(out, &self.blocks, |out, block| {
                out.put_i64(block.end.0);
                out.put_i64(block.max_timestamp_ms);
                out.put_u64(block.position.end);
                out.put_u32(block.crc);
            });
        });
        let max_timestamp_ms = self.blocks.iter().map(|it| it.max_timestamp_ms).fold(-1, i64::max);
        let extent = Extent {
            kind: ObjectKind::Chunk,
            id,
            start: self.start,
            end: last.end,
            bytes: self.batch_bytes,
            max_timestamp_ms,
            newest_ms: if max_timestamp_ms < 0 { now_ms } else { max_timestamp_ms },
            index: last.position.end..last.position.end + index.len() as u64,
        };
        self.pieces.push(index);
        (extent, self.pieces)
    }
}

impl ChunkIndex {
    /// Decodes the bytes at [`Extent::index`] of a chunk.
    ///
    /// # Errors
    /// If they are damaged, or don't describe this chunk.
    pub fn decode(chunk: &Extent, bytes: &[u8]) -> Result<ChunkIndex, FormatError> {
        let mut blocks = open(INDEX_MAGIC, chunk.id, bytes, |input| {
            get_list(input, |input| {
                let (end, max_timestamp_ms) = (get_offset(input)?, input.try_get_i64()?);
                let (position, crc) = (0..input.try_get_u64()?, input.try_get_u32()?);
                Ok(BlockLocation { end, max_timestamp_ms, position, crc })
            })
        })?;
        let (mut end, mut position) = (chunk.start, 0);
        for block in &mut blocks {
            check(end < block.end && position < block.position.end, "its blocks overlap")?;
            block.position.start = position;
            (end, position) = (block.end, block.position.end);
        }
        check(
            (end, position) == (chunk.end, chunk.index.start),
            "it differs from the remote log's metadata",
        )?;
        Ok(ChunkIndex { blocks })
    }

    /// Returns all blocks.
    #[must_use]
    pub fn blocks(&self) -> &[BlockLocation] {
        &self.blocks
    }

    /// Returns the blocks that end above `offset`.
    #[must_use]
    pub fn blocks_from(&self, offset: Offset) -> &[BlockLocation] {
        &self.blocks[self.blocks.partition_point(|block| block.end <= offset)..]
    }
}

impl Block {
    /// Verifies and decodes the bytes at a block's position.
    ///
    /// # Errors
    /// If they are damaged.
    pub fn decode(location: &BlockLocation, bytes: Bytes) -> Result<Block, FormatError> {
        let len = location.position.end - location.position.start;
        check(bytes.len() as u64 == len, "it is too short")?;
        check(crc32c([&bytes[..]]) == location.crc, "a block's checksum doesn't match")?;
        let mut input = &bytes[..];
        let aborts = get_list(&mut input, |input| {
            Ok(AbortedTransaction {
                producer_id: ProducerId(input.try_get_i64()?),
                first_offset: get_offset(input)?,
                marker_offset: get_offset(input)?,
                last_stable_offset: get_offset(input)?,
            })
        })?;
        let block = Block { aborts, batches: bytes.slice_ref(input), end: location.end };
        let last = block.headers().last().map(|(next, _, position)| (next, position.end));
        check(last == Some((location.end, input.len())), "a block's last batch is invalid")?;
        Ok(block)
    }

    /// Returns the offset after the last batch.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Returns the aborted transactions that overlap the records from `from` on.
    pub fn aborts_from(&self, from: Offset) -> impl Iterator<Item = AbortedTransaction> {
        self.aborts.iter().copied().filter(move |abort| abort.marker_offset >= from)
    }

    /// Copies the batches from the one that contains `offsets.start`, as far as they end within
    /// `offsets` and fit into `bytes_max`. With `at_least_one`, the first batch always fits.
    ///
    /// A slice instead of a copy would keep the whole block in memory after the cache evicted it.
    #[must_use]
    pub fn read(&self, offsets: Range<Offset>, bytes_max: usize, at_least_one: bool) -> Vec<Entry> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for (next, header, position) in self.headers().skip_while(|it| it.0 <= offsets.start) {
            bytes += position.len();
            if next > offsets.end || (bytes > bytes_max && !(at_least_one && entries.is_empty())) {
                break;
            }
            let records = &self.batches[position.start + BATCH_HEADER_LEN..position.end];
            entries.push(Entry { header: *header, records: Bytes::copy_from_slice(records) });
        }
        entries
    }

    /// Returns each batch's next offset, header and position, up to the first invalid batch.
    fn headers(&self) -> impl Iterator<Item = (Offset, &[u8; BATCH_HEADER_LEN], Range<usize>)> {
        let mut start = 0;
        std::iter::from_fn(move || {
            let rest = &self.batches[start..];
            let bytes = rest.first_chunk()?;
            let header = BatchHeader::decode(bytes);
            let len = usize::try_from(header.batch_bytes()).ok();
            let len = len.filter(|len| (BATCH_HEADER_LEN..=rest.len()).contains(len))?;
            let next = header.base_offset.0.checked_add(i64::from(header.last_offset_delta) + 1)?;
            start += len;
            Some((Offset(next), bytes, start - len..start))
        })
    }
}
