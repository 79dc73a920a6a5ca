//! Reads and verifies old entries from disk, one block at a time, without scanning the log.

use std::sync::Arc;

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::Entry;
use tidelog_base::lock;
use tidelog_journal::{chain::ChainFile, recovery::FRAME_ALIGN};

use super::{
    LogFiles,
    position_index::Block,
    record::{Record, RecordHeader},
};
use crate::term_index::TermIndex;

/// The maximum number of blocks that one lookup in the position index returns.
const BLOCKS_MAX: usize = 64;

/// The live entries of one block of the log, decoded.
#[derive(Debug, Clone)]
pub(crate) struct DecodedBlock {
    /// The entries, without gaps.
    entries: Vec<Entry>,
    /// Encoded size of each entry, as raft-rs limits messages.
    sizes: Vec<u32>,
    /// A lower bound on the block's memory use: the size of the buffer that the entries are slices
    /// of.
    pub(crate) bytes: u64,
}

impl DecodedBlock {
    fn new(entries: Vec<Entry>, bytes: u64) -> DecodedBlock {
        assert!(!entries.is_empty(), "a block of Raft entries must not be empty");
        let sizes = entries.iter().map(Entry::compute_size).collect();
        DecodedBlock { entries, sizes, bytes }
    }

    /// Returns the part of the block that is still in the log, if any.
    pub(crate) fn retain_live(mut self, terms: &TermIndex) -> Option<DecodedBlock> {
        let gone = self.entries.iter().take_while(|entry| entry.index < terms.first()).count();
        self.entries.drain(..gone);
        self.sizes.drain(..gone);
        let same = self.entries.iter().take_while(|e| terms.term(e.index) == Some(e.term)).count();
        self.entries.truncate(same);
        self.sizes.truncate(same);
        (same > 0).then_some(self)
    }

    /// Appends the entries of [low, high) to `list` while they fit in `remaining` encoded bytes. An
    /// empty list always gets one entry. Returns the bytes left, or `None` if the list is full.
    pub(crate) fn copy(
        &self,
        low: u64,
        high: u64,
        mut remaining: u64,
        list: &mut Vec<Entry>,
    ) -> Option<u64> {
        let (from, to) = (low - self.first(), high.min(self.end()) - self.first());
        let (from, to) = (from as usize, to as usize);
        for slot in from..to {
            let size = u64::from(self.sizes[slot]);
            if size > remaining && (slot > from || !list.is_empty()) {
                list.extend_from_slice(&self.entries[from..slot]);
                return None;
            }
            remaining = remaining.saturating_sub(size);
        }
        list.extend_from_slice(&self.entries[from..to]);
        Some(remaining)
    }

    /// The first index.
    pub(crate) fn first(&self) -> u64 {
        self.entries[0].index
    }

    /// The index after the last one.
    pub(crate) fn end(&self) -> u64 {
        self.first() + self.entries.len() as u64
    }
}

/// The reason why a block could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ColdError {
    /// The block was removed or overwritten during the read. Retry.
    #[error("the log changed while it was read")]
    Gone,
    /// The block's bytes differ from what was written.
    #[error("{} is damaged at byte {}", file.path.display(), block.position)]
    Damaged {
        /// The damaged file.
        file: Arc<ChainFile>,
        /// The damaged block.
        block: Block,
    },
    /// A file system operation failed.
    #[error("{0}")]
    Io(#[source] tidelog_journal::error::DiskError),
}

impl LogFiles {
    /// Reads the blocks with the entries of [low, high), stopping once they hold `bytes_min` bytes.
    /// After an error, returns the blocks read so far, or the error if there are none.
    ///
    /// # Errors
    /// See [`ColdError`].
    pub(crate) fn read(
        &self,
        low: u64,
        high: u64,
        bytes_min: u64,
    ) -> Result<Vec<DecodedBlock>, ColdError> {
        let blocks = blocks_to_read(lock(&self.table).blocks(low, BLOCKS_MAX), high, bytes_min);
        self.prefetch(&blocks);
        let mut decoded: Vec<DecodedBlock> = Vec::with_capacity(blocks.len());
        for block in blocks {
            match self.read_block(block) {
                Ok(read) => decoded.push(read),
                Err(error) if decoded.is_empty() => return Err(error),
                Err(_) => break,
            }
        }
        if decoded.is_empty() { Err(ColdError::Gone) } else { Ok(decoded) }
    }

    /// Asks the kernel to prefetch all blocks at once, so that the reads don't each wait for the
    /// disk.
    fn prefetch(&self, blocks: &[Block]) {
        for file in self.pool.live_files() {
            let here = || blocks.iter().filter(|block| block.file == file.header.number);
            if let (Some(first), Some(last)) = (here().next(), here().next_back()) {
                let end = last.position + last.length;
                file.file.will_read(first.position, end - first.position);
            }
        }
    }

    fn read_block(&self, block: Block) -> Result<DecodedBlock, ColdError> {
        let files = self.pool.live_files();
        let file = files.into_iter().find(|file| file.header.number == block.file);
        let file = file.ok_or(ColdError::Gone)?;
        let bytes = file.read(block.position, block.length as usize).map_err(ColdError::Io)?;
        match decode_block(&block, self.group, &Bytes::from(bytes)) {
            Some(entries) => Ok(DecodedBlock::new(entries, block.length)),
            // This is damage only if the block is still indexed: a recycled file legitimately holds
            // other data.
            None if self.is_current(&block) => Err(ColdError::Damaged { file, block }),
            None => Err(ColdError::Gone),
        }
    }

    fn is_current(&self, block: &Block) -> bool {
        lock(&self.table).blocks(block.first, 1).first() == Some(block)
    }
}

/// Returns the leading blocks that cover the entries below `high` or hold `bytes_min` bytes, but at
/// least one.
fn blocks_to_read(mut blocks: Vec<Block>, high: u64, bytes_min: u64) -> Vec<Block> {
    let mut bytes = 0;
    let is_enough = |block: &Block| {
        let is_enough = bytes >= bytes_min || block.first >= high;
        bytes += block.length;
        is_enough
    };
    let count = blocks.iter().position(is_enough).unwrap_or(blocks.len());
    blocks.truncate(count.max(1));
    blocks
}

/// Decodes the live entries of a block. Returns `None` if the block is corrupt.
fn decode_block(block: &Block, group: u32, bytes: &Bytes) -> Option<Vec<Entry>> {
    let mut entries: Vec<Entry> = Vec::new();
    let mut position = 0;
    while position < bytes.len() {
        let Some((header, payload)) = RecordHeader::parse_intact(&bytes.slice(position..)) else {
            // Skip the padding and header copies between two write groups. If this was really a
            // corrupt record, the check for missing entries below fails.
            position += FRAME_ALIGN;
            continue;
        };
        if header.stamp.group != group || header.stamp.file_epoch != block.epoch {
            return None;
        }
        position += header.bytes_in_file();
        if let Record::Append(appended) = Record::decode(&header, payload)? {
            let keep = appended[0].index.checked_sub(block.first)?;
            entries.truncate(keep as usize);
            entries.extend(appended);
        }
    }
    entries.truncate((block.end - block.first) as usize);
    let is_whole = block.first < block.end
        && (block.first..block.end).eq(entries.iter().map(|entry| entry.index));
    is_whole.then_some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_needed_blocks_are_read_and_at_least_one() {
        // Each block has ten entries and 100 bytes, starting at index 1.
        let block = |n: u64| Block {
            file: 1,
            epoch: 7,
            position: 4096 + n * 100,
            length: 100,
            first: 1 + n * 10,
            end: 11 + n * 10,
        };
        let blocks: Vec<Block> = (0..6).map(block).collect();
        for (high, bytes_min, count) in [
            (1000, 0, 1),
            (1000, 1, 1),
            (1000, 100, 1),
            (1000, 101, 2),
            (1000, 9999, 6),
            (31, 9999, 3),
            (30, 9999, 3),
            (32, 9999, 4),
            (5, 9999, 1),
        ] {
            let found = blocks_to_read(blocks.clone(), high, bytes_min);
            assert_eq!(found, blocks[..count], "below {high}, {bytes_min} bytes");
        }
        assert_eq!(blocks_to_read(Vec::new(), 9, 9), []);
    }
}
