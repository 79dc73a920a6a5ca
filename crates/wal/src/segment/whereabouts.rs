//! Which offsets and which file to name where a read has met damage.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
};

use tidelog_types::Offset;

use super::{
    SegmentReader,
    file::{Segment, paths_of},
};
use crate::files::file_cache::FileCache;

/// Where a damaged offset belongs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Whereabouts {
    /// In this segment file.
    In(PathBuf),
    /// In no file that is there. Nothing tells a segment that is gone from one that was never
    /// written, or from one in front that was cut between two batches, so both are named.
    Gap {
        /// The file that would begin where the gap does.
        missing: PathBuf,
        /// The segment file that ends there; `None` at the log's start.
        after: Option<PathBuf>,
    },
}

impl Whereabouts {
    /// Of an offset in `dir` that lies in front of all segments.
    pub(crate) fn at_start(dir: &Path, offset: Offset) -> Whereabouts {
        let [missing, _] = paths_of(dir, offset);
        Whereabouts::Gap { missing, after: None }
    }

    /// The file that holds the offset, or should.
    #[must_use]
    pub fn file(&self) -> &Path {
        match self {
            Whereabouts::In(file) | Whereabouts::Gap { missing: file, .. } => file,
        }
    }

    /// The segment file in front of a gap.
    #[must_use]
    pub fn after(&self) -> Option<&Path> {
        match self {
            Whereabouts::In(_) => None,
            Whereabouts::Gap { after, .. } => after.as_deref(),
        }
    }
}

impl Segment {
    /// Where an offset belongs, if this is the last segment in `dir` that begins at or below it.
    pub(crate) fn whereabouts(&self, files: &FileCache, dir: &Path, offset: Offset) -> Whereabouts {
        match self.clean_end(files) {
            Ok(Some(end)) if end <= offset => {
                let [missing, _] = paths_of(dir, end);
                Whereabouts::Gap { missing, after: Some(self.log.clone()) }
            }
            // A file that cannot be looked at is the one to name.
            Ok(_) | Err(_) => Whereabouts::In(self.log.clone()),
        }
    }

    /// The offset behind its batches, if it has some and nothing else of the log is in its file.
    pub(super) fn clean_end(&self, files: &FileCache) -> io::Result<Option<Offset>> {
        let last = match self.extent_if_known() {
            Some(extent) => extent.open,
            None => self.last_entry_below(files, Offset(i64::MAX), u64::MAX)?.1,
        };
        let is_all = self.is_marked() || self.ends_with(files, &last)?;
        Ok((is_all && last.next > self.base).then_some(last.next))
    }
}

impl SegmentReader {
    /// A read finds the damage of one interval. Where that lies in the end that a file has lost,
    /// this adds all other offsets that went with it.
    pub(crate) fn with_lost_end(&self, damaged: &Range<Offset>) -> Range<Offset> {
        match self.lost_end(damaged.start).filter(|lost| lost.start < damaged.end) {
            Some(lost) => damaged.start.min(lost.start)..damaged.end.max(lost.end),
            None => damaged.clone(),
        }
    }

    /// What the file that holds an offset is too short for, as far as the disk tells.
    fn lost_end(&self, offset: Offset) -> Option<Range<Offset>> {
        let (view, files) = (self.view(), self.files());
        let (segment, end) = self.locate(&view, offset).ok()??;
        // Before the length: the file may be growing.
        let extent = segment.extent(files, end).ok()?;
        let bytes = files.read(segment.log_id, &segment.log).and_then(|log| log.len()).ok()?;
        if bytes >= extent.bytes() {
            return None;
        }
        let first = segment.first_interval(files, end, |found| found.end_position() > bytes);
        Some(first.ok()??.base..extent.end())
    }

    /// Where an offset belongs among these segments, which lie in `dir`.
    pub(crate) fn whereabouts(&self, dir: &Path, offset: Offset) -> Whereabouts {
        let view = self.view();
        match view.segments.iter().rfind(|segment| segment.base <= offset) {
            Some(before) => before.whereabouts(self.files(), dir, offset),
            None => Whereabouts::at_start(dir, offset),
        }
    }
}
