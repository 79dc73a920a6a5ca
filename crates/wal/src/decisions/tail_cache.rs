//! The tail cache: a partition's newest batches in memory, shared with the WAL writer without a
//! copy.
//!
//! The oldest entries may already be in segments and are kept for readers that lag slightly. The
//! rest exist only in the WAL and must not be evicted.

use std::{collections::VecDeque, ops::Range};

use tidelog_types::{Entry, Offset};

use crate::files::early_segments::EarlyLocation;

/// The number of newest batches in which a read looks for its start before it searches all.
const NEWEST_SEARCHED: usize = 4;

/// A batch in the tail cache.
#[derive(Debug, Clone)]
pub(crate) struct TailEntry {
    pub(crate) entry: Entry,
    pub(crate) base: Offset,
    pub(crate) last: Offset,
    /// The sequence number of the batch's WAL frame.
    pub(crate) sequence: u64,
    /// The batch's location in an early file, if it was written to one.
    pub(crate) early: Option<EarlyLocation>,
    /// No record in this batch or in an earlier cached one has a later timestamp. It never falls
    /// from one batch to the next, so a lookup by time can use a binary search.
    timestamp_bound_ms: i64,
}

impl TailEntry {
    pub(crate) fn new(entry: Entry, sequence: u64) -> TailEntry {
        let batch_header = entry.batch_header();
        let (base, last) = (batch_header.base_offset, batch_header.last_offset());
        let timestamp_bound_ms = match batch_header.may_hide_max_timestamp() {
            true => i64::MAX,
            false => batch_header.latest_timestamp(),
        };
        TailEntry { entry, base, last, sequence, early: None, timestamp_bound_ms }
    }

    /// Returns the bytes that this entry counts against the tail cache's memory limit.
    pub(crate) fn bytes(&self) -> u64 {
        self.entry.memory_bytes()
    }
}

/// Batches that have left the tail cache.
pub(crate) struct Evicted(Vec<TailEntry>);

impl Evicted {
    /// Drops the batches, and returns the bytes freed.
    pub(crate) fn free(self) -> u64 {
        self.0.iter().map(TailEntry::bytes).sum()
    }
}

/// Where a partition's spills began in the node's last two refills of the tail cache. Even the
/// largest cache would have evicted earlier batches, so a read of those is no reason to enlarge it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RecentSpills {
    /// The number of the refill with the partition's last spill, if it had one.
    refill: Option<u64>,
    /// The first offset that was spilled in that refill.
    start: Offset,
    /// The first offset that was spilled in that refill or the one before.
    previous_start: Offset,
}

impl RecentSpills {
    /// Records that the batches from `from` on were spilled during `refill`.
    pub(crate) fn record(&mut self, refill: u64, from: Offset) {
        if self.refill != Some(refill) {
            self.previous_start = self.first_offset(refill).unwrap_or(from);
            self.start = from;
            self.refill = Some(refill);
        }
    }

    /// Returns whether the spilled `offset` was spilled during `refill` or the one before.
    pub(crate) fn contains(&self, refill: u64, offset: Offset) -> bool {
        self.first_offset(refill).is_some_and(|first| first <= offset)
    }

    fn first_offset(&self, refill: u64) -> Option<Offset> {
        match refill.saturating_sub(self.refill?) {
            0 => Some(self.previous_start),
            1 => Some(self.start),
            _ => None,
        }
    }
}

/// A partition's cached batches in offset order. Damaged ranges may leave gaps, but batches never
/// overlap.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Tail {
    entries: VecDeque<TailEntry>,
    /// The number of entries at the front that have already been spilled to segments.
    spilled: usize,
    /// The total size of the batches after those.
    unspilled_bytes: u64,
}

impl Tail {
    pub(crate) fn push(&mut self, mut entry: TailEntry) {
        assert!(
            self.entries.back().is_none_or(|back| back.last < entry.base),
            "a batch at offset {} overlaps the previous batch in the cache",
            entry.base
        );
        if let Some(back) = self.entries.back() {
            entry.timestamp_bound_ms = entry.timestamp_bound_ms.max(back.timestamp_bound_ms);
        }
        self.unspilled_bytes += entry.entry.len() as u64;
        self.entries.push_back(entry);
    }

    /// Records that the batch of the frame `sequence` was written to an early file.
    pub(crate) fn set_early(&mut self, sequence: u64, location: EarlyLocation) {
        let is_last = self.entries.back().is_some_and(|entry| entry.sequence == sequence);
        let index = match is_last {
            true => self.entries.len() - 1,
            false => self.entries.partition_point(|entry| entry.sequence < sequence),
        };
        if let Some(entry) = self.entries.get_mut(index).filter(|entry| entry.sequence == sequence)
        {
            entry.early = Some(location);
        }
    }

    /// Removes every batch that contains offsets at or above `to`. Returns the bytes freed and, if
    /// `to` fell inside a batch, that batch's base offset.
    pub(crate) fn truncate(&mut self, to: Offset) -> (u64, Option<Offset>) {
        let (mut bytes, mut inside) = (0, None);
        while let Some(back) = self.entries.pop_back_if(|back| back.last >= to) {
            bytes += back.bytes();
            if self.entries.len() >= self.spilled {
                self.unspilled_bytes -= back.entry.len() as u64;
            }
            inside = (back.base < to).then_some(back.base);
        }
        self.spilled = self.spilled.min(self.entries.len());
        assert!(
            self.entries.back().is_none_or(|back| back.last < to),
            "the cache still has records at or above truncation offset {to}"
        );
        (bytes, inside)
    }

    /// Removes all batches and returns the bytes freed.
    pub(crate) fn clear(&mut self) -> u64 {
        let bytes = self.bytes();
        *self = Tail::default();
        bytes
    }

    /// Removes the spilled batches that end at or below `through`. Returns them, so that the caller
    /// can free them without the log's lock.
    pub(crate) fn evict(&mut self, through: Offset) -> Evicted {
        let count = self.entries.partition_point(|entry| entry.last <= through).min(self.spilled);
        let evicted = Evicted(self.entries.drain(..count).collect());
        self.spilled -= count;
        assert!(
            self.spilled <= self.entries.len(),
            "{} cached batches count as flushed, but the cache has only {}",
            self.spilled,
            self.entries.len()
        );
        if self.entries.len() <= self.entries.capacity() / 4 {
            self.entries.shrink_to(2 * self.entries.len());
        }
        evicted
    }

    /// Marks all batches below `end` as spilled to segments.
    pub(crate) fn mark_spilled(&mut self, end: Offset) {
        let spilled = self.entries.partition_point(|entry| entry.base < end);
        assert!(
            spilled >= self.spilled,
            "the number of cached batches flushed to segments fell from {} to {spilled}",
            self.spilled
        );
        let batches = self.entries.range(self.spilled..spilled);
        self.unspilled_bytes -= batches.map(|entry| entry.entry.len() as u64).sum::<u64>();
        self.spilled = spilled;
        assert!(
            spilled < self.entries.len() || self.unspilled_bytes == 0,
            "all cached batches are flushed to segments, but {} bytes count as unflushed",
            self.unspilled_bytes
        );
    }

    /// Returns the batches that are not yet in segments, oldest first.
    pub(crate) fn unspilled(&self) -> impl Iterator<Item = &TailEntry> {
        self.entries.range(self.spilled..)
    }

    /// Returns the cached batches starting with the first that ends at or after `offset`. Returns
    /// `None` if the cache is empty, or if the read must start in the segments, which end at
    /// `segments_end`.
    pub(crate) fn iter_from(
        &self,
        offset: Offset,
        segments_end: Offset,
    ) -> Option<impl Iterator<Item = &TailEntry>> {
        self.entries.front().filter(|front| front.base.min(segments_end) <= offset)?;
        // Most readers keep up, and each step of a binary search would miss the CPU cache.
        let is_read = |entry: &TailEntry| entry.last < offset;
        let start = match self.entries.iter().rev().take(NEWEST_SEARCHED).position(is_read) {
            Some(unread) => self.entries.len() - unread,
            None => self.entries.partition_point(is_read),
        };
        Some(self.entries.range(start..))
    }

    /// Returns the batches in `offsets`, from the first that may reach `timestamp_ms` on.
    pub(crate) fn reaching(
        &self,
        timestamp_ms: i64,
        offsets: &Range<Offset>,
    ) -> impl Iterator<Item = &Entry> {
        let Range { start, end } = self.indexes_of(offsets);
        let first = self.first_reaching(timestamp_ms).clamp(start, end);
        self.entries.range(first..end).map(|entry| &entry.entry)
    }

    /// Returns the batches in `offsets` that may have their largest timestamp. That is one batch,
    /// unless an earlier one has a larger timestamp, or a header lacks its own.
    pub(crate) fn latest(&self, offsets: &Range<Offset>) -> impl Iterator<Item = &Entry> {
        let mut indexes = self.indexes_of(offsets);
        if let Some(last) = self.entries.range(indexes.clone()).next_back() {
            let bound_ms = last.timestamp_bound_ms;
            let first = self.first_reaching(bound_ms);
            // The bound may come from an evicted batch.
            let has_bound = self.entries[first].entry.batch_header().latest_timestamp() == bound_ms;
            if has_bound && indexes.contains(&first) {
                indexes = first..first + 1;
            }
        }
        self.entries.range(indexes).map(|entry| &entry.entry)
    }

    fn first_reaching(&self, timestamp_ms: i64) -> usize {
        self.entries.partition_point(|entry| entry.timestamp_bound_ms < timestamp_ms)
    }

    /// Returns the indexes of the batches whose last offset is in `offsets`.
    fn indexes_of(&self, offsets: &Range<Offset>) -> Range<usize> {
        let end = self.entries.partition_point(|entry| entry.last < offsets.end);
        self.entries.partition_point(|entry| entry.last < offsets.start).min(end)..end
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &TailEntry> {
        self.entries.iter()
    }

    /// Returns the base offset of the first cached batch.
    pub(crate) fn start(&self) -> Option<Offset> {
        Some(self.entries.front()?.base)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.entries.iter().map(TailEntry::bytes).sum()
    }

    /// Returns the total size of the batches that are not yet in segments.
    pub(crate) fn unspilled_bytes(&self) -> u64 {
        self.unspilled_bytes
    }

    /// Returns the memory of the unspilled batches whose frames are at or below `sequence`. It
    /// visits only the later batches.
    pub(crate) fn unspilled_memory_through(&self, sequence: u64) -> u64 {
        let unspilled = self.entries.range(self.spilled..);
        let all = self.unspilled_bytes + unspilled.len() as u64 * Entry::memory_bytes_of(0);
        let later = unspilled.rev().take_while(|entry| entry.sequence > sequence);
        all - later.map(TailEntry::bytes).sum::<u64>()
    }
}
