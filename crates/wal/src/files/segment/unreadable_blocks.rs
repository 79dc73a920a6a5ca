//! Reads files that may contain blocks which the disk cannot read.
//!
//! An unreadable block is returned as zeros, which fail every checksum. So it damages only the
//! batches in it, as a flipped bit would, and the rest of the file stays readable.

use std::{
    collections::BTreeSet,
    io,
    sync::Mutex,
    time::{Duration, Instant},
};

use tidelog_journal::{
    env::{File, read_exact_at},
    error::is_unreadable,
};

use crate::sync::{self, lock};

/// The smallest unit in which the kernel reports read errors. A larger page fails block by block.
pub(super) const BLOCK_BYTES: u64 = 4096;
/// How long an unreadable block is skipped. A disk takes seconds to fail a read, and the reader
/// waits that long. The block is retried eventually, because the fault may have been transient.
const RETRY_AFTER: Duration = Duration::from_secs(300);
/// The maximum number of unreadable blocks tracked per file.
const BLOCKS_MAX: usize = 1024;

/// Returns whether an error means that a file, or part of it, is missing or unreadable.
pub(crate) fn is_missing_or_unreadable(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || is_unreadable(error)
}

/// Sets a file's length. Returns false if the new end falls inside an unreadable block; the file
/// then keeps that whole block.
pub(super) fn set_len(file: &dyn File, bytes: u64) -> io::Result<bool> {
    match file.set_len(bytes) {
        Err(error) if is_unreadable(&error) => {
            let kept = bytes.next_multiple_of(BLOCK_BYTES);
            if kept < file.len()? {
                file.set_len(kept)?;
            }
            Ok(false)
        }
        changed => changed.map(|()| true),
    }
}

/// The blocks of one file that the disk failed to read.
#[derive(Debug, Default)]
pub(crate) struct UnreadableBlocks(Mutex<Option<Box<BlockSet>>>);

#[derive(Debug)]
struct BlockSet {
    /// The time at which the first of the blocks failed.
    since: Instant,
    blocks: BTreeSet<u64>,
}

impl UnreadableBlocks {
    /// Reads until the buffer is full or the file ends, filling unreadable blocks with zeros.
    pub(super) fn read(
        &self,
        file: &dyn File,
        buffer: &mut [u8],
        position: u64,
    ) -> io::Result<usize> {
        let (mut done, mut bytes_max) = (0, usize::MAX);
        while done < buffer.len() {
            let read_position = position + done as u64;
            let in_block = (BLOCK_BYTES - read_position % BLOCK_BYTES) as usize;
            let (len, is_bad_block) = match self.bytes_before(read_position) {
                Some(0) => (in_block, true),
                Some(bytes) => (bytes.min(bytes_max), false),
                None => (bytes_max, false),
            };
            let part = &mut buffer[done..];
            let len = len.min(part.len());
            let part = &mut part[..len];
            if is_bad_block {
                let zeroed = file.len()?.saturating_sub(read_position).min(len as u64) as usize;
                part[..zeroed].fill(0);
                done += zeroed;
                if zeroed < len {
                    break;
                }
                continue;
            }
            match file.read_at(part, read_position) {
                Ok(0) => break,
                Ok(read) => (done, bytes_max) = (done + read, usize::MAX),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // Some block in the range is bad, most likely the first. Retry with only that
                // block.
                Err(error) if is_unreadable(&error) && len > in_block => bytes_max = in_block,
                Err(error) if is_unreadable(&error) => self.add(read_position / BLOCK_BYTES),
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    /// Like `read`, but fails if the file ends before the buffer is full.
    pub(super) fn read_exact(
        &self,
        file: &dyn File,
        buffer: &mut [u8],
        position: u64,
    ) -> io::Result<()> {
        match self.read(file, buffer, position)? == buffer.len() {
            true => Ok(()),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Returns whether a file can be written from position `end` on. To extend a partly filled
    /// block, the kernel must first be able to read it.
    pub(super) fn can_append(&self, file: &dyn File, end: u64) -> io::Result<bool> {
        let within = end % BLOCK_BYTES;
        if within == 0 {
            return Ok(true);
        }
        let mut block = [0; BLOCK_BYTES as usize];
        if self.bytes_before(end - within) == Some(0) {
            return Ok(false);
        }
        match read_exact_at(file, &mut block[..within as usize], end - within) {
            Err(error) if is_unreadable(&error) => {
                self.add(end / BLOCK_BYTES);
                Ok(false)
            }
            read => read.map(|()| true),
        }
    }

    /// Returns whether any unreadable block is known.
    pub(super) fn has_any(&self) -> bool {
        lock(&self.0).is_some()
    }

    /// Forgets the unreadable blocks from position `end` on, which are truncated or will be
    /// rewritten.
    pub(super) fn truncate(&self, end: u64) {
        let mut lost = lock(&self.0);
        if let Some(known) = &mut *lost {
            known.blocks.split_off(&end.div_ceil(BLOCK_BYTES));
            if known.blocks.is_empty() {
                *lost = None;
            }
        }
    }

    /// Returns the distance from `position` to the next unreadable block: 0 if it is inside one,
    /// `None` if none follows.
    fn bytes_before(&self, position: u64) -> Option<usize> {
        let mut lost = lock(&self.0);
        if lost.as_ref().is_some_and(|lost| sync::elapsed(lost.since) > RETRY_AFTER) {
            *lost = None;
        }
        let next = *lost.as_ref()?.blocks.range(position / BLOCK_BYTES..).next()?;
        Some((next * BLOCK_BYTES).saturating_sub(position) as usize)
    }

    fn add(&self, block: u64) {
        let mut lost = lock(&self.0);
        let lost = lost.get_or_insert_with(|| {
            Box::new(BlockSet { since: sync::now(), blocks: BTreeSet::new() })
        });
        if lost.blocks.len() >= BLOCKS_MAX {
            lost.blocks.clear();
        }
        lost.blocks.insert(block);
    }
}

#[cfg(test)]
mod tests {
    use std::{io::IoSlice, path::Path, sync::Arc};

    use super::*;
    use tidelog_journal::env::{
        Caching, FileSystem as _, OpenMode,
        fault_injection::{Call, FaultFileSystem},
        mem::MemFileSystem,
    };

    const BLOCK: usize = BLOCK_BYTES as usize;

    /// Creates a file of ten and a half blocks, of which the given ones are unreadable.
    fn with_unreadable(blocks: &[u64]) -> (FaultFileSystem, Arc<dyn File>) {
        let machine = MemFileSystem::new();
        let fs = FaultFileSystem::new(Arc::new(machine.clone()));
        let file = fs.open(Path::new("a"), OpenMode::CreateNew, Caching::Buffered).unwrap();
        file.write_at(&[IoSlice::new(&[7; 10 * BLOCK + BLOCK / 2])], 0).unwrap();
        for block in blocks {
            machine.lose_page("a", block * BLOCK_BYTES).unwrap();
        }
        (fs, file)
    }

    #[test]
    fn unreadable_blocks_read_as_zeros_and_are_not_retried() {
        for blocks in [&[][..], &[0], &[3], &[4, 5], &[9, 10], &[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10]]
        {
            let (fs, file) = with_unreadable(blocks);
            let lost = UnreadableBlocks::default();
            for (position, len) in [(0, 11 * BLOCK), (100, 5 * BLOCK), (10 * BLOCK + 9, 10), (0, 0)]
            {
                let mut read = vec![1; len];
                let count = lost.read(&*file, &mut read, position as u64).unwrap();
                assert_eq!(count, len.min(10 * BLOCK + BLOCK / 2 - position), "{blocks:?}");
                let is_lost = |at: usize| blocks.contains(&((position + at) as u64 / BLOCK_BYTES));
                let is_right = |(at, byte): (usize, &u8)| *byte == if is_lost(at) { 0 } else { 7 };
                assert!(read[..count].iter().enumerate().all(is_right), "{blocks:?} {position}");
            }
            assert_eq!(lost.has_any(), !blocks.is_empty());
            let calls = fs.calls(Call::Read);
            lost.read(&*file, &mut [0; 4 * BLOCK], 0).unwrap();
            assert!(fs.calls(Call::Read) - calls <= 2, "{blocks:?}");
        }
    }

    #[test]
    fn nothing_is_appended_to_an_unreadable_block() {
        let (_, file) = with_unreadable(&[3]);
        let lost = UnreadableBlocks::default();
        for (end, expected) in
            [(3, true), (3 * BLOCK, true), (3 * BLOCK + 1, false), (4 * BLOCK, true)]
        {
            assert_eq!(lost.can_append(&*file, end as u64).unwrap(), expected, "{end}");
        }
        assert!(!lost.can_append(&*file, 11 * BLOCK_BYTES + 1).unwrap(), "the file ends before");
    }

    #[test]
    fn a_file_truncated_inside_an_unreadable_block_keeps_that_block() {
        let (_, file) = with_unreadable(&[3]);
        assert!(!set_len(&*file, 3 * BLOCK_BYTES + 5).unwrap());
        assert_eq!(file.len().unwrap(), 4 * BLOCK_BYTES);
        assert!(!set_len(&*file, 3 * BLOCK_BYTES + 5).unwrap());
        assert!(set_len(&*file, 3 * BLOCK_BYTES).unwrap());
        assert_eq!(file.len().unwrap(), 3 * BLOCK_BYTES);
    }

    #[test]
    fn truncation_forgets_the_unreadable_blocks_it_removes() {
        let lost = UnreadableBlocks::default();
        [1, 3, 5].into_iter().for_each(|block| lost.add(block));
        lost.truncate(3 * BLOCK_BYTES + 1);
        assert_eq!(lost.bytes_before(2 * BLOCK_BYTES), Some(BLOCK));
        assert_eq!(lost.bytes_before(4 * BLOCK_BYTES), None);
        lost.truncate(0);
        assert!(!lost.has_any());
    }
}
