//! Summarizes a partition's segments (offsets, sizes and timestamps) for compaction and retention.

use std::{io, path::Path, sync::Arc};

use tidelog_types::Offset;

use super::{
    Segment, SegmentReader, SegmentsConfig,
    roll::{ActiveSegment, RollTracker, SegmentLimits},
};
use crate::{compaction::SegmentInfo, files::file_cache::FileCache};

impl SegmentReader {
    /// Returns a summary of each segment, oldest first. Reads their sizes from disk, and the
    /// timestamps of their first and newest records only if requested.
    pub(crate) fn segment_infos(
        &self,
        files: &FileCache,
        (wants_first, wants_newest): (bool, bool),
    ) -> io::Result<Vec<SegmentInfo>> {
        let view = self.view();
        let ends = view.segments.iter().skip(1).map(|segment| segment.base);
        let ends: Vec<Offset> = ends.chain([self.end_offset()]).collect();
        let mut infos = Vec::with_capacity(ends.len());
        for (segment, end) in view.segments.iter().zip(ends) {
            let first_ms = match wants_first {
                true => first_ms(segment, files, end)?,
                false => None,
            };
            let newest_ms = if wants_newest { segment.newest_ms(files, end)? } else { None };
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
fn first_ms(segment: &Arc<Segment>, files: &FileCache, end: Offset) -> io::Result<Option<i64>> {
    if let Some(first_ms) = segment.first_timestamp_ms(files)? {
        return Ok(Some(first_ms));
    }
    let first = segment.first_interval(files, end, |interval| interval.max_timestamp >= 0)?;
    Ok(first.map(|interval| interval.max_timestamp))
}
