//! A sparse index from entry indexes to file positions, so that reading an old entry reads one
//! block and never scans the log.
//!
//! Each index point gives the position of the record that begins with an entry. The bytes between
//! two points form a block. A block contains every live entry from its point's index up to the next
//! point's. It may also contain stale entries that a later append overwrote; reading in file order
//! discards those.

use std::collections::VecDeque;

/// The approximate number of blocks in a full file.
const BLOCKS_PER_FILE: u64 = 64;
/// The unused space that a log may have before it counts as sparse, in multiples of the file size.
const UNUSED_FILES_MAX: u64 = 2;
/// The number of mostly empty files that a log may have, however small. Each startup begins a new
/// file, and the disk may be nearly full.
const SPARSE_FILES_MAX: usize = 2;

/// An index point: the file position of the record that begins with entry `index`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct IndexPoint {
    index: u64,
    position: u64,
}

#[derive(Debug)]
struct FilePoints {
    number: u64,
    epoch: u64,
    points: Vec<IndexPoint>,
    /// The position at which the last record ends.
    end: u64,
    /// Bytes the file takes on disk.
    bytes_on_disk: u64,
}

/// A byte range of one file that contains all live entries of `first..end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Block {
    /// The file's number.
    pub(crate) file: u64,
    /// The file's epoch, which each of its records carries.
    pub(crate) epoch: u64,
    /// The byte position at which the block begins.
    pub(crate) position: u64,
    /// The block's length, in bytes.
    pub(crate) length: u64,
    /// The index of the block's first entry.
    pub(crate) first: u64,
    /// The index after the block's last live entry.
    pub(crate) end: u64,
}

/// The index points of every log file, oldest file first.
#[derive(Debug)]
pub(crate) struct PositionIndex {
    files: VecDeque<FilePoints>,
    /// The index after the last live entry.
    next: u64,
    file_bytes: u64,
    /// The distance between two index points, to within one record. A cold read decodes at least
    /// this much.
    block_bytes: u64,
}

impl PositionIndex {
    /// Creates an empty index for files of `file_bytes` each.
    pub(crate) fn new(file_bytes: u64) -> PositionIndex {
        let block_bytes = (file_bytes / BLOCKS_PER_FILE).max(1);
        PositionIndex { files: VecDeque::new(), next: 1, file_bytes, block_bytes }
    }

    /// Returns the target size of the entries in one record, which keeps blocks close to their
    /// nominal size.
    pub(crate) fn record_bytes_max(&self) -> usize {
        (self.block_bytes / 2) as usize
    }

    /// Adds a new file. Later appends are recorded for this file.
    pub(crate) fn begin_file(
        &mut self,
        number: u64,
        epoch: u64,
        position: u64,
        bytes_on_disk: u64,
    ) {
        if let Some(newest) = self.files.back() {
            assert!(
                newest.number < number,
                "new Raft log file {number} is not newer than file {}",
                newest.number
            );
        }
        let file = FilePoints { number, epoch, points: Vec::new(), end: position, bytes_on_disk };
        self.files.push_back(file);
    }

    /// Records an append of `count` entries from index `first`, at `position` in the newest file
    /// and `length` bytes long. It replaces any entries from `first` on.
    pub(crate) fn record_append(&mut self, first: u64, count: u64, position: u64, length: u64) {
        let overwrites = first < self.next;
        if overwrites {
            self.truncate_from(first);
        }
        self.next = first + count;
        let Some(file) = self.files.back_mut() else { panic!("the Raft log has no active file") };
        assert!(
            position >= file.end,
            "a Raft record at position {position} overlaps the previous one, which ends at {}",
            file.end
        );
        let due =
            file.points.last().is_none_or(|point| position - point.position >= self.block_bytes);
        if due || overwrites {
            file.points.push(IndexPoint { index: first, position });
        }
        file.end = position + length;
    }

    /// Records that a snapshot up to `index` has replaced the log, so no earlier entry is live.
    pub(crate) fn reset(&mut self, index: u64) {
        for file in &mut self.files {
            file.points.clear();
        }
        self.next = index + 1;
    }

    /// Returns up to `blocks_max` blocks, starting with the one that contains `low`. Empty if no
    /// file has `low`.
    pub(crate) fn blocks(&self, low: u64, blocks_max: usize) -> Vec<Block> {
        if low >= self.next {
            return Vec::new();
        }
        let mut blocks: VecDeque<Block> = VecDeque::new();
        let mut end = self.next;
        for file in self.files.iter().rev() {
            let mut until = file.end;
            for point in file.points.iter().rev() {
                blocks.push_front(Block {
                    file: file.number,
                    epoch: file.epoch,
                    position: point.position,
                    length: until - point.position,
                    first: point.index,
                    end,
                });
                (until, end) = (point.position, point.index);
                if end <= low {
                    return blocks.into_iter().take(blocks_max).collect();
                }
            }
        }
        Vec::new()
    }

    /// Numbers of the oldest files that hold no live entry above `index`; never the newest one.
    pub(crate) fn files_below(&self, index: u64) -> Vec<u64> {
        let mut below = Vec::new();
        for (at, file) in self.files.iter().enumerate().take(self.files.len().saturating_sub(1)) {
            let next_live = self.files.iter().skip(at + 1).find_map(|later| later.points.first());
            let live_end = next_live.map_or(self.next, |point| point.index);
            if !file.points.is_empty() && live_end > index + 1 {
                break;
            }
            below.push(file.number);
        }
        below
    }

    /// Removes the oldest file from the index, when it is deleted.
    pub(crate) fn remove_oldest(&mut self, number: u64) {
        let oldest = self.files.pop_front().map(|file| file.number);
        assert!(
            oldest == Some(number),
            "cannot delete Raft log file {number} before the oldest file, {oldest:?}"
        );
    }

    /// Number of the oldest file.
    pub(crate) fn oldest_file(&self) -> Option<u64> {
        self.files.front().map(|file| file.number)
    }

    /// Returns the index through which to truncate so that the remaining files take at most
    /// `bytes_max`.
    pub(crate) fn truncation_for(&self, bytes_max: u64) -> u64 {
        let mut bytes = 0;
        let mut first_live = self.next;
        for file in self.files.iter().rev() {
            bytes += file.bytes_on_disk;
            if bytes > bytes_max {
                break;
            }
            first_live = file.points.first().map_or(first_live, |point| point.index);
        }
        first_live - 1
    }

    /// Bytes that all files take on disk.
    pub(crate) fn bytes_on_disk(&self) -> u64 {
        self.files.iter().map(|file| file.bytes_on_disk).sum()
    }

    /// Returns whether the files before the newest one are mostly unused. Every startup begins a
    /// new file, so a node that restarts often and writes little accumulates such files.
    pub(crate) fn is_sparse(&self) -> bool {
        let sealed = self.files.iter().rev().skip(1);
        let used: u64 = sealed.clone().map(|file| file.end).sum();
        // Saturate, because a truncated file may end within the padding of its last record.
        let unused: u64 =
            sealed.clone().map(|file| file.bytes_on_disk.saturating_sub(file.end)).sum();
        let is_much = unused > UNUSED_FILES_MAX * self.file_bytes;
        unused > used && (is_much || sealed.count() > SPARSE_FILES_MAX)
    }

    fn truncate_from(&mut self, index: u64) {
        for file in self.files.iter_mut().rev() {
            file.points.retain(|point| point.index < index);
            if !file.points.is_empty() {
                break;
            }
        }
        self.next = self.next.min(index);
    }
}
