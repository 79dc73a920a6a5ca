//! A model of a partition's log on disk, with the WAL's guarantees: a crash may lose only unsynced
//! writes.

use std::collections::VecDeque;

use bytes::Bytes;
use tidelog_types::{BatchHeader, Offset};

use super::random::Random;

/// A batch header, and a value that identifies the write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StoredBatch {
    pub batch: BatchHeader,
    pub value: u64,
}

/// The offset range and batches of a model log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Log {
    pub start: Offset,
    pub end: Offset,
    pub batches: Vec<StoredBatch>,
}

#[derive(Debug, Clone, Copy)]
enum Frame {
    Append(StoredBatch),
    Truncate(Offset),
    Reset(Offset),
}

/// One partition's log.
#[derive(Debug, Clone, Default)]
pub(super) struct Disk {
    /// The log as reads see it, including unsynced writes.
    pub log: Log,
    /// The synced part of the log, which survives any crash.
    pub synced: Log,
    unsynced: VecDeque<Frame>,
    durable_end: Offset,
    /// The newest snapshot, with the offset up to which it covers the log.
    pub snapshot: Option<(Offset, Bytes)>,
}

impl Disk {
    pub fn append(&mut self, written: StoredBatch) {
        self.push(Frame::Append(written));
    }

    /// Truncates the log after the last batch that ends at or below `to`.
    pub fn truncate(&mut self, to: Offset) {
        let ends = self.log.batches.iter().map(|written| written.batch.next_offset());
        let boundary = ends.take_while(|end| *end <= to).last().unwrap_or(self.log.start);
        self.push_truncation(Frame::Truncate(boundary), boundary);
        self.snapshot = self.snapshot.take().filter(|(tag, _)| *tag <= boundary);
    }

    pub fn reset(&mut self, at: Offset) {
        self.push_truncation(Frame::Reset(at), at);
        self.snapshot = None;
    }

    /// Returns the offset below which all records are synced and have not been truncated since.
    pub fn durable_end(&self) -> Offset {
        self.durable_end
    }

    pub fn has_unsynced(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// Writes and syncs the first `count` frames.
    pub fn sync(&mut self, count: usize) {
        for _ in 0..count.min(self.unsynced.len()) {
            let frame = self.unsynced.pop_front().expect("it was counted");
            self.synced.apply(frame);
            let end = match frame {
                Frame::Append(written) => written.batch.next_offset(),
                Frame::Reset(at) => at,
                Frame::Truncate(_) => continue,
            };
            let truncations = self.unsynced.iter().filter_map(|later| match later {
                Frame::Truncate(to) | Frame::Reset(to) => Some(*to),
                Frame::Append(_) => None,
            });
            self.durable_end =
                self.durable_end.max(truncations.fold(end, Offset::min)).min(self.log.end);
        }
    }

    /// Simulates a crash. A random prefix of the unsynced writes survives.
    pub fn crash(&mut self, random: &mut Random) {
        self.sync(random.below(self.unsynced.len() + 1));
        self.unsynced.clear();
        self.log = self.synced.clone();
        self.durable_end = self.log.end;
        self.snapshot = self.snapshot.take().filter(|(tag, _)| *tag <= self.log.end);
    }

    pub fn delete_below(&mut self, start: Offset) {
        let start = start.min(self.durable_end);
        self.log.delete_below(start);
        self.synced.delete_below(start);
    }

    /// Removes the batch with this value, as compaction would.
    pub fn compact(&mut self, value: u64) {
        self.log.batches.retain(|written| written.value != value);
        self.synced.batches.retain(|written| written.value != value);
    }

    fn push_truncation(&mut self, frame: Frame, to: Offset) {
        self.push(frame);
        self.durable_end = self.durable_end.min(to);
    }

    fn push(&mut self, frame: Frame) {
        self.log.apply(frame);
        self.unsynced.push_back(frame);
    }
}

impl Log {
    fn apply(&mut self, frame: Frame) {
        match frame {
            Frame::Append(written) => {
                assert!(written.batch.base_offset >= self.end, "batches lie behind each other");
                self.end = written.batch.next_offset();
                self.batches.push(written);
            }
            Frame::Truncate(to) => {
                self.batches.retain(|written| written.batch.next_offset() <= to);
                self.end = self.end.min(to);
            }
            Frame::Reset(at) => *self = Log { start: at, end: at, batches: Vec::new() },
        }
    }

    fn delete_below(&mut self, start: Offset) {
        if start > self.start && start <= self.end {
            self.start = start;
            self.batches.retain(|written| written.batch.next_offset() > start);
        }
    }
}
