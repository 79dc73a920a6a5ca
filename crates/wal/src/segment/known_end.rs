//! What a segment's index says of its end, for whoever cuts it or goes on behind it.

use std::{io, ops::Range};

use tidelog_types::Offset;

use super::{
    Region,
    batches::{LogFile, Stop, Walk, are_whole, batches_of},
    file::{ENTRIES_AT_ONCE, Segment},
    lost::BLOCK_BYTES,
};
use crate::{file_cache::FileCache, index::Interval};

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

    /// Takes back what a walk from `start`, behind so many entries, believed of damaged headers.
    pub(super) fn check_cut(
        &self,
        files: &FileCache,
        log: LogFile<'_>,
        (entries, start): (u64, &Interval),
        limit: u64,
        found: &mut Walk,
    ) -> io::Result<()> {
        let (keeps_some, is_inside) = (!found.complete.is_empty(), found.stop == Stop::Inside);
        if !keeps_some && !is_inside {
            return Ok(());
        }
        let changed = self.changed_entry(files, entries, start, limit)?;
        // An entry of the index that is cut vouched for what stays of its batches, and nobody else.
        // If all are whole, one has another offset or epoch, which its own checksum does not cover.
        if keeps_some && changed.as_ref().is_some_and(|region| are_whole(&region.bytes)) {
            found.complete = vec![start.refused_up_to(&found.open)];
        }
        // A header that only seems to reach past the cut must not take the batches below it along.
        if is_inside && (changed.is_some() || !log.is_whole_at(found.open.end_position())?) {
            found.stop = Stop::NoBatch;
        }
        Ok(())
    }

    /// The bytes behind `start`, if entry number `ordinal` was made of other headers than theirs.
    fn changed_entry(
        &self,
        files: &FileCache,
        ordinal: u64,
        start: &Interval,
        limit: u64,
    ) -> io::Result<Option<Region>> {
        let is_there = ordinal < self.entries_on_disk(files)?;
        let entry = if is_there { self.entry(files, ordinal)? } else { None };
        let is_next = |entry: &Interval| {
            (entry.base, entry.position) == (start.next, start.end_position())
                && entry.end_position() <= limit
        };
        let Some(entry) = entry.filter(is_next) else { return Ok(None) };
        let region = Region::read(files, self, &[entry])?;
        Ok(batches_of(&region.bytes, &entry).is_none().then_some(region))
    }

    /// The offsets whose batches reach into the last block.
    pub(super) fn last_block(&self, files: &FileCache) -> Range<Offset> {
        let extent = self.known_extent();
        let block = extent.bytes().saturating_sub(1) / BLOCK_BYTES * BLOCK_BYTES;
        let first = self.first_interval(files, extent.end(), |found| found.end_position() > block);
        first.ok().flatten().map_or(self.base, |found| found.base)..extent.end()
    }
}
