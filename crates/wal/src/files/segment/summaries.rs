//! Summarizes a partition's segments (offsets, sizes and timestamps) for compaction and retention.

use std::{
    io,
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use tidelog_types::Offset;

use super::{
    Segment, SegmentReader, SegmentsConfig,
    roll::{ActiveSegment, RollTracker, SegmentLimits},
};
use crate::{common::error::ReadError, files::file_cache::FileCache};

/// The offset range, size and timestamps of one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentInfo {
    pub(crate) base: Offset,
    /// The segment's end offset (exclusive).
    pub(crate) end: Offset,
    pub(crate) bytes: u64,
    /// The timestamps of the segment's first and newest records, in milliseconds since 1970. `None`
    /// if unknown or not requested.
    pub(crate) first_ms: Option<i64>,
    pub(crate) newest_ms: Option<i64>,
    /// Whether batches may still be appended to the segment.
    pub(crate) is_active: bool,
}

/// The end offset, size and age of a segment, or of unspilled batches that will form one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentAge {
    /// The segment's end offset (exclusive).
    pub(crate) end: Offset,
    pub(crate) bytes: u64,
    /// The timestamp of the segment's newest record in milliseconds since 1970, or the file's
    /// modification time if its records have no timestamps. `None` if unknown or not requested.
    pub(crate) newest_ms: Option<i64>,
    /// The latest time at which its records may have arrived, if that is known and requested.
    pub(crate) arrived_ms: Option<i64>,
}

impl SegmentReader {
    pub(crate) fn segment_count(&self) -> usize {
        self.view().segments.len()
    }

    /// Returns the total size of all segments.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let view = self.view();
        let (closed, last) = view.segments.split_at(view.segments.len().saturating_sub(1));
        let closed_bytes = view.closed_bytes.get().copied().or_else(|| {
            // A sum without an unreadable file is not kept, because the fault may pass.
            let sizes = closed.iter().map(|it| it.bytes(self.files()).ok().filter(|it| *it > 0));
            sizes.sum::<Option<u64>>().map(|sum| *view.closed_bytes.get_or_init(|| sum))
        });
        closed_bytes.unwrap_or_else(|| self.bytes_of(closed)) + self.bytes_of(last)
    }

    /// Returns the size of the segments that start at or above `offset`, or 0 during a shutdown.
    pub(crate) fn bytes_from(&self, offset: Offset) -> u64 {
        if self.load_summaries(offset, |_| false).is_err() {
            return 0;
        }
        let segments = &self.view().segments;
        self.bytes_of(&segments[segments.partition_point(|segment| segment.base < offset)..])
    }

    /// Returns how far the start can advance towards `log_start` by deleting at most `count`
    /// segments, and their size.
    pub(crate) fn oldest_below(&self, log_start: Offset, count: usize) -> (Offset, u64) {
        let view = self.view();
        let below = self.segments_below(&view, log_start).take_while(|(_, end)| *end <= log_start);
        let below = below.take(count.saturating_add(1)).count();
        let to = if below > count { view.segments[count].base } else { log_start };
        (to, self.bytes_of(&view.segments[..below.min(count)]))
    }

    /// A file whose size cannot be read counts as 0. Reading it reports the error.
    fn bytes_of(&self, segments: &[Arc<Segment>]) -> u64 {
        segments.iter().map(|segment| segment.bytes(self.files()).unwrap_or(0)).sum()
    }

    /// Loads the summaries from offset `from` on, until a segment `is_last`. Call this before a
    /// walk over the segments: the spill can't roll one while the walk has the list's lock.
    pub(super) fn load_summaries(
        &self,
        mut from: Offset,
        is_last: impl Fn(&Segment) -> bool,
    ) -> Result<(), ReadError> {
        while let Some(segment) = self.load_summary(from).filter(|segment| !is_last(segment)) {
            if self.files().is_closing.load(Ordering::Relaxed) {
                return Err(ReadError::Closed);
            }
            from = segment.base.plus(1);
        }
        Ok(())
    }

    /// Loads the summary of the first segment that starts at or above `from`, and returns that.
    pub(crate) fn load_summary(&self, from: Offset) -> Option<Arc<Segment>> {
        let segments = &self.view().segments;
        let later = &segments[segments.partition_point(|segment| segment.base < from)..];
        let (segment, later) = later.split_first()?;
        let end = later.first().map_or(self.end_offset(), |next| next.base);
        // The read that needs the segment repeats this, and reports the error.
        let _ = segment.load_summary(self.files(), end);
        Some(Arc::clone(segment))
    }

    /// Returns a summary of each segment, oldest first. Reads their sizes from disk, and the
    /// timestamps of their newest records only if `now_ms` is given: the file's time replaces a
    /// later one. Only the segment that contains `first_dirty` gets its first timestamp.
    pub(crate) fn segment_infos(
        &self,
        files: &FileCache,
        (mut first_dirty, now_ms): (Option<Offset>, Option<i64>),
    ) -> io::Result<Vec<SegmentInfo>> {
        let view = self.view();
        let ends = view.segments.iter().skip(1).map(|segment| segment.base);
        let ends: Vec<Offset> = ends.chain([self.end_offset()]).collect();
        let mut infos = Vec::with_capacity(ends.len());
        for (segment, end) in view.segments.iter().zip(ends) {
            let first_ms = match first_dirty.take_if(|offset| *offset < end).is_some() {
                true => first_ms(segment, files, end)?,
                false => None,
            };
            let mut newest_ms =
                if now_ms.is_some() { segment.newest_ms(files, end)? } else { None };
            if newest_ms > now_ms {
                newest_ms = segment.modified_ms(files)?.or(newest_ms);
            }
            let bytes = segment.bytes(files)?;
            let is_last = infos.len() + 1 == view.segments.len();
            let is_active = is_last && segment.base >= view.sealed_below;
            infos.push(SegmentInfo {
                base: segment.base,
                end,
                bytes,
                first_ms,
                newest_ms,
                is_active,
            });
        }
        Ok(infos)
    }

    /// Returns the offset below which all segments are sealed.
    pub(crate) fn sealed_end(&self) -> Offset {
        let view = self.view();
        let active = view.segments.last().filter(|last| last.base >= view.sealed_below);
        active.map_or_else(|| self.end_offset(), |active| active.base)
    }

    /// Returns the timestamp of the active segment's first batch, or `None` if it is sealed.
    pub(crate) fn active_since_ms(&self, files: &FileCache) -> io::Result<Option<i64>> {
        let view = self.view();
        let active = view.segments.last().filter(|last| last.base >= view.sealed_below);
        active.map_or(Ok(None), |active| first_ms(active, files, self.end_offset()))
    }

    /// Returns the state of the active segment. Reads its first batch's timestamp from disk, once,
    /// if `segment.ms` is set.
    pub(super) fn active(
        &self,
        files: &FileCache,
        config: &SegmentsConfig,
    ) -> io::Result<Option<ActiveSegment>> {
        let view = self.view();
        let Some(last) = view.segments.last() else { return Ok(None) };
        let extent = last.known_extent();
        let first_timestamp_ms = match config.segment_ms {
            i64::MAX => None,
            _ => last.first_timestamp_ms(files)?.or(last.appended_timestamp_ms.get().copied()),
        };
        let (base, end, bytes) = (last.base, extent.end(), extent.bytes());
        Ok(Some(ActiveSegment { base, end, bytes, first_timestamp_ms }))
    }
}

/// Returns a tracker that predicts where the partition's next batches roll new segments. `dir` is
/// the partition's directory.
pub(crate) fn roll_tracker(
    reader: Option<&SegmentReader>,
    files: &FileCache,
    dir: &Path,
    config: &SegmentsConfig,
) -> io::Result<RollTracker> {
    let active = reader.map_or(Ok(None), |reader| reader.active(files, config))?;
    let end = active.map_or(Offset::ZERO, |active| active.end);
    Ok(RollTracker::new(active, end, SegmentLimits::new(config, dir)))
}

/// Returns the timestamp of a segment's first batch, or else of its first index interval with one.
/// Without either it is -1, and `None` for an empty segment.
fn first_ms(segment: &Arc<Segment>, files: &FileCache, end: Offset) -> io::Result<Option<i64>> {
    if let Some(first_ms) = segment.first_timestamp_ms(files)? {
        return Ok(Some(first_ms));
    }
    let first = segment.first_interval(files, end, |interval| interval.max_timestamp >= 0)?;
    let undated = (segment.base < end).then_some(-1);
    Ok(first.map(|interval| interval.max_timestamp).or(undated))
}
