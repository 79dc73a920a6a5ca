//! Finds the batches that may hold the first record at or after a timestamp, or the record with the
//! largest timestamp.
//!
//! The index finds batches by the max timestamp in their headers. Some producers omit that field,
//! and the first release stored such headers unchanged, so these batches may hold records of any
//! later time. The index does not locate them. They are searched for where their neighbours'
//! timestamps suggest that the record is, and the caller decompresses them.

use std::{cmp::Reverse, collections::VecDeque, ops::Range};

use tidelog_journal::env::read_exact_at;
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, Entry, Offset};

use super::{
    Segment, SegmentReader,
    batch_scan::{Holes, header_at},
    verified_reader::{SegmentList, entry_of, io_error},
};
use crate::{common::error::ReadError, formats::index::IndexInterval};

/// How far a batch without a max timestamp may be ahead of its place in timestamp order and still
/// be found, in bytes as stored.
const DISORDER_BYTES: u64 = 4 << 20;
/// The maximum number of batches without a max timestamp that a search returns. Decompressing each
/// may take milliseconds.
const DISORDER_BATCHES: usize = 64;
/// The bytes read at a time when scanning for batches without a max timestamp. Small enough to use
/// the page cache.
const STRIDE_BYTES: u64 = 128 << 10;

/// The batches that may hold the first record at or after a timestamp, in offset order.
#[derive(Debug)]
pub(crate) struct TimestampCandidates {
    timestamp_ms: i64,
    entries: VecDeque<Entry>,
}

impl TimestampCandidates {
    pub(crate) fn new(timestamp_ms: i64) -> TimestampCandidates {
        TimestampCandidates { timestamp_ms, entries: VecDeque::new() }
    }

    /// Adds the next batch if it may hold the record. Returns whether the search must continue with
    /// later batches.
    pub(crate) fn add(&mut self, entry: &Entry) -> bool {
        let batch_header = entry.batch_header();
        let reaches_timestamp = batch_header.latest_timestamp() >= self.timestamp_ms;
        if reaches_timestamp || batch_header.may_hide_max_timestamp() {
            self.entries.push_back(entry.clone());
        }
        if self.entries.len() > DISORDER_BATCHES + usize::from(reaches_timestamp) {
            self.entries.pop_front();
        }
        !reaches_timestamp
    }

    pub(crate) fn into_entries(self) -> Vec<Entry> {
        self.entries.into()
    }
}

/// The batches that may hold the record with the largest timestamp. Ties go to the earliest offset.
#[derive(Debug, Default)]
pub(crate) struct MaxTimestampCandidates {
    /// The best of the batches whose headers have a max timestamp.
    best_known: Option<Entry>,
    unknown: VecDeque<Entry>,
}

impl MaxTimestampCandidates {
    /// Returns the candidates among these batches, which are in offset order.
    pub(crate) fn among<'a>(entries: impl Iterator<Item = &'a Entry>) -> Vec<Entry> {
        let mut found = MaxTimestampCandidates::default();
        let (mut best, mut best_ms) = (None, None);
        for entry in entries {
            let batch_header = entry.batch_header();
            if batch_header.may_hide_max_timestamp() {
                found.add(entry);
            } else if Some(batch_header.latest_timestamp()) > best_ms {
                // A copy of each better batch would cost more than this whole loop.
                (best, best_ms) = (Some(entry), Some(batch_header.latest_timestamp()));
            }
        }
        found.best_known = best.cloned();
        found.into_entries()
    }

    /// Adds a batch if it may hold the record. Of the batches without a max timestamp, only the
    /// most recent are kept.
    fn add(&mut self, entry: &Entry) {
        let rank = |entry: &Entry| {
            let batch_header = entry.batch_header();
            (batch_header.latest_timestamp(), Reverse(batch_header.base_offset))
        };
        if !entry.batch_header().may_hide_max_timestamp() {
            if self.best_known.as_ref().is_none_or(|best| rank(entry) > rank(best)) {
                self.best_known = Some(entry.clone());
            }
            return;
        }
        if !self.unknown.iter().any(|known| known.header == entry.header) {
            self.unknown.push_back(entry.clone());
        }
        if self.unknown.len() > DISORDER_BATCHES {
            self.unknown.pop_front();
        }
    }

    /// Returns the candidates in offset order.
    fn into_entries(self) -> Vec<Entry> {
        let mut entries: Vec<Entry> = self.unknown.into_iter().chain(self.best_known).collect();
        entries.sort_by_key(|entry| entry.batch_header().base_offset);
        entries
    }
}

impl SegmentReader {
    /// Returns, in order, the batches between `from` and `upper` that may hold the first record at
    /// or after `timestamp_ms`. If none has it, the record may be after the last one. `from`
    /// excludes deleted records that the segments still hold.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn find_by_timestamp(
        &self,
        timestamp_ms: i64,
        from: Offset,
        upper: Offset,
    ) -> Result<Vec<Entry>, ReadError> {
        self.load_summaries(Offset::ZERO, |segment| {
            let largest = segment.extent_if_known().map(|extent| extent.open.max_timestamp);
            segment.base >= from && largest >= Some(timestamp_ms)
        })?;
        let view = self.open_view()?;
        let from = view.start.max(from);
        let first_match = self.first_at_or_after(&view, timestamp_ms, from, upper)?;
        let end = first_match
            .as_ref()
            .map_or(upper, |first_match| first_match.batch_header().base_offset);
        let (mut found, mut needs_more) = (TimestampCandidates::new(timestamp_ms), true);
        if let Some(end) = self.unknown_timestamps_end(&view, from, end)? {
            let estimate = self.estimate_offset(&view, timestamp_ms, from..end);
            let start = self.rewind(&view, estimate)?.max(from);
            self.visit_unknown_timestamps(&view, start..end, &mut |entry| {
                needs_more = found.add(entry);
                needs_more
            })?;
        }
        if let Some(first_match) = first_match.filter(|_| needs_more) {
            found.add(&first_match);
        }
        Ok(found.into_entries())
    }

    /// Returns the batches between `from` and `upper` that may hold the record with the largest
    /// timestamp. Ties go to the earliest offset. Batches that are known to end before `least_ms`
    /// are not read.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn find_max_timestamp(
        &self,
        least_ms: Option<i64>,
        from: Offset,
        upper: Offset,
    ) -> Result<Vec<Entry>, ReadError> {
        self.load_summaries(Offset::ZERO, |_| false)?;
        let view = self.open_view()?;
        let from = view.start.max(from);
        let mut greatest: Option<i64> = None;
        for (segment, end) in Vec::from_iter(self.segments_below(&view, upper)).into_iter().rev() {
            let segment_ms = Some(self.max_timestamp_of(segment, end)?);
            if segment_ms > greatest && segment_ms >= least_ms {
                greatest = greatest.max(self.max_timestamp_in(segment, from, end, upper)?);
            }
        }
        let mut found = MaxTimestampCandidates::default();
        if let Some(end) = self.unknown_timestamps_end(&view, from, upper)? {
            let start = self.rewind(&view, end)?.max(from);
            self.visit_unknown_timestamps(&view, start..end, &mut |entry| {
                found.add(entry);
                true
            })?;
        }
        if let Some(greatest) = greatest.filter(|_| greatest >= least_ms)
            && let Some(first) = self.first_at_or_after(&view, greatest, from, upper)?
        {
            found.add(&first);
        }
        Ok(found.into_entries())
    }

    /// Returns the first batch whose header has a timestamp at or after `timestamp_ms`.
    fn first_at_or_after(
        &self,
        view: &SegmentList,
        timestamp_ms: i64,
        from: Offset,
        upper: Offset,
    ) -> Result<Option<Entry>, ReadError> {
        let mut late_enough = |batch_header: &BatchHeader| {
            batch_header.records_count > 0 && batch_header.latest_timestamp() >= timestamp_ms
        };
        for (segment, end) in self.segments_below(view, upper) {
            if self.max_timestamp_of(segment, end)? < timestamp_ms {
                continue;
            }
            let reaches = |interval: &IndexInterval| interval.max_timestamp >= timestamp_ms;
            let first = segment.first_interval(self.files(), end, reaches);
            let Some(first) = first.map_err(|e| io_error(segment, end, e))? else { continue };
            let offsets = first.base.max(from)..upper;
            if let Some(found) = self.find(segment, end, offsets, Some(first), &mut late_enough)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn max_timestamp_of(&self, segment: &Segment, end: Offset) -> Result<i64, ReadError> {
        let extent = segment.extent(self.files(), end).map_err(|e| io_error(segment, end, e))?;
        Ok(extent.open.max_timestamp)
    }

    /// Returns a segment's first batch in `offsets` for which `wanted` is true, visiting batches in
    /// order. If the interval `known` has the first offset, it saves a read of the index.
    fn find(
        &self,
        segment: &Segment,
        end: Offset,
        offsets: Range<Offset>,
        known: Option<IndexInterval>,
        wanted: &mut dyn FnMut(&BatchHeader) -> bool,
    ) -> Result<Option<Entry>, ReadError> {
        let Range { start: from, end: upper } = offsets;
        let mut next = from;
        while next < end.min(upper) {
            let intervals = match known.filter(|known| (known.base..known.next).contains(&next)) {
                Some(known) => vec![known],
                None => self.intervals(segment, end, next, 0)?,
            };
            let region = self.region(segment, end, &intervals)?;
            for (range, batch_header) in self.verified_batches(&region.bytes, &intervals[0])? {
                if batch_header.next_offset() > upper {
                    return Ok(None);
                }
                if batch_header.next_offset() > from && wanted(&batch_header) {
                    return entry_of(&region, &region.bytes[range], &batch_header).map(Some);
                }
            }
            next = intervals[0].next;
        }
        Ok(None)
    }

    /// Returns the largest header timestamp of a segment's batches in `start..upper`. The index
    /// supplies it for whole intervals; the up to two partial intervals are read.
    fn max_timestamp_in(
        &self,
        segment: &Segment,
        start: Offset,
        end: Offset,
        upper: Offset,
    ) -> Result<Option<i64>, ReadError> {
        let mut greatest = None;
        let mut next = segment.base;
        if start <= segment.base {
            let extent =
                segment.extent(self.files(), end).map_err(|e| io_error(segment, end, e))?;
            if extent.end() <= upper.min(end) {
                return Ok(Some(extent.open.max_timestamp));
            }
            let partial = |interval: &IndexInterval| interval.next > upper.min(end);
            let partial = segment.first_interval(self.files(), end, partial);
            match partial.map_err(|error| io_error(segment, end, error))? {
                None => return self.max_timestamp_of(segment, end).map(Some),
                Some(partial) if partial.base > segment.base => {
                    let below = self.intervals(segment, end, partial.base.plus(-1), 0)?;
                    greatest = Some(below[0].max_timestamp);
                    next = partial.base;
                }
                Some(_) => {}
            }
        }
        // The predicate never matches, so every batch is visited.
        self.find(segment, end, next.max(start)..upper, None, &mut |batch_header| {
            let found = (batch_header.records_count > 0).then_some(batch_header.latest_timestamp());
            greatest = greatest.max(found);
            false
        })?;
        Ok(greatest)
    }

    /// Returns the end offset of the last segment in `from..upper` that may have batches without a
    /// max timestamp, or `None` if no segment may.
    fn unknown_timestamps_end(
        &self,
        view: &SegmentList,
        from: Offset,
        upper: Offset,
    ) -> Result<Option<Offset>, ReadError> {
        let mut last = None;
        for (segment, end) in self.segments_below(view, upper).filter(|(_, end)| *end > from) {
            if !self.has_max_timestamps(segment, end)? {
                last = Some(end.min(upper));
            }
        }
        Ok(last)
    }

    fn has_max_timestamps(&self, segment: &Segment, end: Offset) -> Result<bool, ReadError> {
        segment.has_max_timestamps(self.files()).map_err(|error| io_error(segment, end, error))
    }

    /// Estimates the offset of `timestamp_ms` by binary search, assuming that the batches are in
    /// timestamp order. A read error makes the estimate earlier.
    fn estimate_offset(
        &self,
        view: &SegmentList,
        timestamp_ms: i64,
        offsets: Range<Offset>,
    ) -> Offset {
        let Range { start: mut low, end: mut high } = offsets;
        while low < high {
            let middle = low.plus((high.0 - low.0) / 2);
            let Some((interval, first)) = self.first_batch_near(view, middle) else { break };
            if first.latest_timestamp() >= timestamp_ms {
                high = interval.base.max(low);
            } else {
                low = interval.next;
            }
        }
        low
    }

    /// Returns the index interval that contains `offset`, and the header of its first batch.
    fn first_batch_near(
        &self,
        view: &SegmentList,
        offset: Offset,
    ) -> Option<(IndexInterval, BatchHeader)> {
        let (segment, end) = self.locate(view, offset).ok()??;
        let interval = *self.intervals(segment, end, offset, 0).ok()?.first()?;
        let mut header = [0; BATCH_HEADER_LEN];
        let log = self.files().read(segment.log_id, &segment.log).ok()?;
        read_exact_at(&*log, &mut header, interval.position).ok()?;
        let (_, batch_header) = header_at(&header, interval.base, Holes::Allowed)?;
        Some((interval, batch_header))
    }

    /// Returns an offset about [`DISORDER_BYTES`] before `offset`, or the first available offset.
    fn rewind(&self, view: &SegmentList, offset: Offset) -> Result<Offset, ReadError> {
        let mut left = DISORDER_BYTES;
        let mut segments: Vec<(&Segment, Offset)> = self.segments_below(view, offset).collect();
        while let Some((segment, end)) = segments.pop() {
            let first_interval = |reaches: &dyn Fn(&IndexInterval) -> bool| {
                let found = segment.first_interval(self.files(), end, reaches);
                found.map_err(|error| io_error(segment, end, error))
            };
            let position = match first_interval(&|interval| interval.next > offset)? {
                Some(interval) => interval.position,
                None => segment.bytes(self.files()).map_err(|e| io_error(segment, end, e))?,
            };
            if position > left {
                let start = first_interval(&|interval| interval.end_position() > position - left)?;
                return Ok(start.map_or(segment.base, |interval| interval.base));
            }
            left -= position;
        }
        Ok(view.start)
    }

    /// Passes the batches without a max timestamp to `visit` until it returns false. Skips damaged
    /// batches, which a fetch reports when it reads them.
    fn visit_unknown_timestamps(
        &self,
        view: &SegmentList,
        offsets: Range<Offset>,
        visit: &mut dyn FnMut(&Entry) -> bool,
    ) -> Result<(), ReadError> {
        let mut next = offsets.start;
        while next < offsets.end {
            let Some((segment, end)) = self.locate(view, next)? else { break };
            if self.has_max_timestamps(segment, end)? {
                next = end;
                continue;
            }
            let found = self.intervals(segment, end, next, STRIDE_BYTES).and_then(|intervals| {
                let region = self.region(segment, end, &intervals)?;
                Ok((intervals, region))
            });
            let (intervals, region) = match found {
                Err(ReadError::Damaged { range }) => {
                    next = range.end;
                    continue;
                }
                found => found?,
            };
            for interval in &intervals {
                let (_, rest) = region.bytes_from(interval);
                for (range, batch_header) in
                    self.verified_batches(rest, interval).unwrap_or_default()
                {
                    if batch_header.next_offset() > offsets.end {
                        return Ok(());
                    }
                    let lacks_timestamp =
                        batch_header.records_count > 0 && batch_header.lacks_max_timestamp();
                    if lacks_timestamp
                        && batch_header.next_offset() > offsets.start
                        && let Ok(entry) = entry_of(&region, &rest[range], &batch_header)
                        && !visit(&entry)
                    {
                        return Ok(());
                    }
                }
                next = interval.next;
            }
        }
        Ok(())
    }
}
