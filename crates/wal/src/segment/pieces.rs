//! What each of a partition's segments holds, for whoever decides which are compacted or go.

use std::{io, path::Path, sync::Arc};

use tidelog_types::Offset;

use super::{
    Segment, SegmentReader, SegmentsConfig,
    plan::{Active, Filling, SegmentLimits},
};
use crate::{compaction::SegmentFacts, files::file_cache::FileCache};

impl SegmentReader {
    /// The segments, the oldest first. Asks the disk for their lengths, and only where it is wanted
    /// for the times of the first and the newest records.
    pub(crate) fn pieces(
        &self,
        files: &FileCache,
        (wants_first, wants_newest): (bool, bool),
    ) -> io::Result<Vec<SegmentFacts>> {
        let view = self.view();
        let ends = view.segments.iter().skip(1).map(|segment| segment.base);
        let ends: Vec<Offset> = ends.chain([self.end_offset()]).collect();
        let mut pieces = Vec::with_capacity(ends.len());
        for (segment, end) in view.segments.iter().zip(ends) {
            let first_ms = match wants_first {
                true => first_ms(segment, files, end)?,
                false => None,
            };
            let newest_ms = if wants_newest { segment.newest_ms(files, end)? } else { None };
            let bytes = segment.bytes(files)?;
            pieces.push(SegmentFacts { base: segment.base, end, bytes, first_ms, newest_ms });
        }
        Ok(pieces)
    }

    /// The segment that is written to. Asks the disk, once, for the time of its first batch where
    /// that may end it.
    pub(super) fn active(
        &self,
        files: &FileCache,
        config: &SegmentsConfig,
    ) -> io::Result<Option<Active>> {
        let view = self.view();
        let Some(last) = view.segments.last() else { return Ok(None) };
        let extent = last.known_extent();
        let first_timestamp_ms = match config.segment_ms {
            i64::MAX => None,
            _ => last.first_timestamp_ms(files)?,
        };
        let (base, end, bytes) = (last.base, extent.end(), extent.bytes());
        Ok(Some(Active { base, end, bytes, first_timestamp_ms }))
    }
}

/// Where the next batch of a partition goes, whose segments, if it has any, lie in `dir`.
pub(crate) fn filling(
    reader: Option<&SegmentReader>,
    files: &FileCache,
    dir: &Path,
    config: &SegmentsConfig,
) -> io::Result<Filling> {
    let active = reader.map_or(Ok(None), |reader| reader.active(files, config))?;
    let end = active.map_or(Offset::ZERO, |active| active.end);
    Ok(Filling::new(active, end, SegmentLimits::new(config, dir)))
}

/// The greatest timestamp of a segment's first batches, as many as one entry of the index covers.
fn first_ms(segment: &Arc<Segment>, files: &FileCache, end: Offset) -> io::Result<Option<i64>> {
    let first = segment.first_interval(files, end, |_| true)?;
    Ok(first.map(|interval| interval.max_timestamp).filter(|first_ms| *first_ms >= 0))
}
