//! Determines which offsets and which file to report when a read finds damage.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
};

use tidelog_types::Offset;

use super::{
    SegmentReader,
    log_segment::{Segment, paths_of},
};
use crate::{common::error::ReadError, files::file_cache::FileCache};

/// The segment file to which a damaged offset belongs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DamageLocation {
    /// The offset is in this segment file.
    InFile(PathBuf),
    /// The offset is in no existing file. A deleted segment, one that was never written, and a
    /// previous segment truncated at a batch boundary all look the same, so both files are named.
    Gap {
        /// The segment file that would start at the gap.
        missing: PathBuf,
        /// The segment file that ends at the gap, or `None` at the start of the log.
        after: Option<PathBuf>,
    },
}

impl DamageLocation {
    /// Returns the location of an offset that precedes all segments in `dir`.
    pub(crate) fn at_start(dir: &Path, offset: Offset) -> DamageLocation {
        let [missing, _] = paths_of(dir, offset);
        DamageLocation::Gap { missing, after: None }
    }

    /// Returns the file that holds the offset, or should hold it.
    #[must_use]
    pub fn file(&self) -> &Path {
        match self {
            DamageLocation::InFile(file) | DamageLocation::Gap { missing: file, .. } => file,
        }
    }

    /// Returns the segment file before the gap, if the offset is in one.
    #[must_use]
    pub fn after(&self) -> Option<&Path> {
        match self {
            DamageLocation::InFile(_) => None,
            DamageLocation::Gap { after, .. } => after.as_deref(),
        }
    }
}

impl Segment {
    /// Returns the location of `offset`, given that this is the last segment in `dir` that starts
    /// at or below it.
    pub(crate) fn locate_damage(
        &self,
        files: &FileCache,
        dir: &Path,
        offset: Offset,
    ) -> DamageLocation {
        match self.clean_end(files) {
            Ok(Some(end)) if end <= offset => {
                let [missing, _] = paths_of(dir, end);
                DamageLocation::Gap { missing, after: Some(self.log.clone()) }
            }
            // If the file cannot be inspected, report that file.
            Ok(_) | Err(_) => DamageLocation::InFile(self.log.clone()),
        }
    }

    /// Returns the segment's end offset, if it has batches and its file holds no log data after the
    /// indexed ones.
    pub(super) fn clean_end(&self, files: &FileCache) -> io::Result<Option<Offset>> {
        let last = match self.extent_if_known() {
            Some(extent) => extent.open,
            None => self.last_entry_below(files, Offset(i64::MAX), u64::MAX)?.1,
        };
        let is_all = self.has_trim_marker() || self.ends_with(files, &last)?;
        Ok((is_all && last.next > self.base).then_some(last.next))
    }
}

impl SegmentReader {
    /// Widens a damaged range that falls in the missing end of a shortened file to all the offsets
    /// lost with it. A single read detects only one index interval.
    pub(crate) fn widen_to_missing_tail(&self, damaged: &Range<Offset>) -> Range<Offset> {
        match self.missing_tail(damaged.start).filter(|lost| lost.start < damaged.end) {
            Some(lost) => damaged.start.min(lost.start)..damaged.end.max(lost.end),
            None => damaged.clone(),
        }
    }

    /// Returns the offsets that are missing because the file that holds `offset` is too short, if
    /// that can be determined.
    fn missing_tail(&self, offset: Offset) -> Option<Range<Offset>> {
        let (view, files) = (self.view(), self.files());
        let (segment, end) = self.locate(&view, offset).ok()??;
        // Read the extent before the file's length, because the file may be growing.
        let extent = segment.extent(files, end).ok()?;
        let bytes = files.read(segment.log_id, &segment.log).and_then(|log| log.len()).ok()?;
        if bytes >= extent.bytes() {
            return None;
        }
        let first = segment.first_interval(files, end, |found| found.end_position() > bytes);
        Some(first.ok()??.base..extent.end())
    }

    /// Returns the offsets of the segment that holds `offset`, or of the gap that it is in, and the
    /// size of that segment or of the one before the gap.
    pub(crate) fn span_of(&self, offset: Offset) -> Option<(Range<Offset>, u64)> {
        let view = self.open_view().ok()?;
        let (segment, end) = match self.locate(&view, offset) {
            Err(ReadError::Damaged { range }) => return Some((range, 0)),
            located => located.ok()??,
        };
        let gap_start = segment.clean_end(self.files()).ok().flatten().filter(|it| *it <= offset);
        Some((gap_start.unwrap_or(segment.base)..end, segment.bytes(self.files()).unwrap_or(0)))
    }

    /// Returns the location of `offset` among the segments in `dir`.
    pub(crate) fn locate_damage(&self, dir: &Path, offset: Offset) -> DamageLocation {
        let view = self.view();
        match view.segments.iter().rfind(|segment| segment.base <= offset) {
            Some(before) => before.locate_damage(self.files(), dir, offset),
            None => DamageLocation::at_start(dir, offset),
        }
    }
}
