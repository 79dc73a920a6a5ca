//! What a segment's index says of its end, for whoever cuts it or goes on behind it.

use std::{io, ops::Range};

use tidelog_types::Offset;

use super::{
    Region,
    batches::{are_whole, batches_of},
    file::{ENTRIES_AT_ONCE, Segment},
    lost::BLOCK_BYTES,
};
use crate::{files::file_cache::FileCache, index::Interval};

impl Segment {
    /// The last entry that ends at or below `upper` and `limit`, with how many there are up to it.
    pub(super) fn last_entry_below(
        &self,
        files: &FileCache,
        upper: Offset,
        limit: u64,
    ) -> io::Result<(u64, Interval)> {
        let is_below = |entry: &Interval| entry.next <= upper && entry.end_position() <= limit;
        let mut end = self.entries_on_disk(files)?;
        while end > 0 {
            let start = end.saturating_sub(ENTRIES_AT_ONCE);
            let entries = self.read_entries(files, start..end)?;
            let found =
                (start + 1..).zip(entries).filter_map(|(count, entry)| Some((count, entry?)));
            if let Some(last) = found.filter(|(_, entry)| is_below(entry)).last() {
                return Ok(last);
            }
            end = start;
        }
        Ok((0, Interval::first(self.base)))
    }

    /// Whether a header is damaged among the batches from `start` to `kept`: those that a cut
    /// through entry number `ordinal` keeps. A crash may have torn the others, which is no damage.
    pub(super) fn has_damaged_header(
        &self,
        files: &FileCache,
        ordinal: u64,
        [start, kept]: [&Interval; 2],
        limit: u64,
    ) -> io::Result<bool> {
        let is_there = ordinal < self.entries_on_disk(files)?;
        let entry = if is_there { self.entry(files, ordinal)? } else { None };
        let is_next = |entry: &Interval| {
            (entry.base, entry.position) == (start.next, start.end_position())
                && entry.end_position() <= limit
        };
        let Some(entry) = entry.filter(is_next) else { return Ok(false) };
        let bytes = Region::read(files, self, &[entry])?.bytes;
        let stays = bytes.get(..(kept.end_position() - entry.position) as usize);
        // If all are whole, one has another offset or epoch, which its own checksum does not cover.
        let is_in_kept = || are_whole(&bytes) || !stays.is_some_and(are_whole);
        Ok(batches_of(&bytes, &entry).is_none() && is_in_kept())
    }

    /// The offsets whose batches reach into the last block.
    pub(super) fn last_block(&self, files: &FileCache) -> Range<Offset> {
        let extent = self.known_extent();
        let block = extent.bytes().saturating_sub(1) / BLOCK_BYTES * BLOCK_BYTES;
        let first = self.first_interval(files, extent.end(), |found| found.end_position() > block);
        first.ok().flatten().map_or(self.base, |found| found.base)..extent.end()
    }
}
