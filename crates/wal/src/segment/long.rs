//! Files that go on behind their segment's batches: those that were used before, and those that
//! frames of the WAL need as they are.
//!
//! What lies there looks like a part of the log. So when nothing will be added to such a segment, a
//! file beside it, its mark, says that the index tells where the log ends. The segment's file is
//! cut later and a piece at a time: some disks do nothing else while they free much.

use std::{
    ops::Range,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};

use tidelog_journal::{
    env::{FileSystem, Open},
    error::Fatal,
};
use tidelog_types::Offset;

use super::{
    Segments,
    disk::{SegmentError, remove_if_there, write_error},
    file::{LONG, Segment},
    lost::{self, is_lost},
};

impl Segments {
    /// Nothing will be added to the last segment, or the recovery point rises above it: a start
    /// would look behind its batches.
    ///
    /// # Errors
    /// As [`SegmentError`] says.
    pub(crate) fn close_last(&mut self) -> Result<(), SegmentError> {
        if let Some(last) = self.last().filter(|last| self.may_be_long(last)) {
            let mark = last.mark();
            let made = self.files.write(&mark, Open::CreateOrOpen);
            made.map_err(|error| write_error("cannot create", &mark, error))?;
            last.set_marked(true);
            self.touched_dirs.insert(self.dir.clone());
            self.write_mark = self.files.write_mark();
            self.trim_unless_lost(last);
        }
        self.long_last = None;
        Ok(())
    }

    /// Whether a segment's file may go on behind its batches.
    pub(super) fn may_be_long(&self, segment: &Segment) -> bool {
        segment.early().is_some()
            || segment.is_marked()
            || self.long_last.as_ref() == Some(&segment.log)
    }

    /// Has a file cut once it need not be so long.
    pub(super) fn trim_later(&mut self, segment: Arc<Segment>) {
        if !self.untrimmed.iter().any(|known| Arc::ptr_eq(known, &segment)) {
            self.untrimmed.push(segment);
        }
    }

    /// Has the file cut that is written to, too: there is no room for what lies behind its batches.
    pub(crate) fn trim_last(&mut self) {
        if let Some(last) = self.last().filter(|last| self.may_be_long(last)) {
            self.trim_unless_lost(last);
        }
    }

    /// The same for the last segment, if it is known where that ends.
    fn trim_unless_lost(&mut self, last: Arc<Segment>) {
        if !self.must_roll {
            self.trim_later(last);
        }
    }

    /// Whether there are files to be cut, be it later.
    pub(crate) fn are_untrimmed(&self) -> bool {
        !self.untrimmed.is_empty()
    }

    /// Cuts up to `bytes_max` off one file that need not be so long; whether there was one.
    ///
    /// # Errors
    /// As [`SegmentError`] says. The file is cut later.
    pub(crate) fn trim(&mut self, bytes_max: u64) -> Result<bool, SegmentError> {
        let there = self.reader.view().segments.clone();
        self.untrimmed.retain(|long| there.iter().any(|segment| Arc::ptr_eq(segment, long)));
        let Some(at) = self.untrimmed.iter().position(|segment| !must_stay_long(segment)) else {
            return Ok(false);
        };
        if self.cut_some(&self.untrimmed[at], bytes_max)? {
            self.untrimmed.remove(at);
        }
        Ok(true)
    }

    /// Whether nothing is left to do.
    fn cut_some(&self, segment: &Segment, bytes_max: u64) -> Result<bool, SegmentError> {
        let failed = |error| write_error("cannot cut", &segment.log, error);
        let log = match self.files.write(&segment.log, Open::Write) {
            Err(error) if is_lost(&error) => return Ok(true), // whoever reads it says so
            opened => opened.map_err(failed)?,
        };
        let (end, there) = (segment.known_extent().bytes(), log.file.len().map_err(failed)?);
        let kept = there.saturating_sub(bytes_max).max(end);
        if kept < there && !lost::set_len(&*log.file, kept).map_err(failed)? {
            return Ok(true); // a part of a lost block stays, and what says so
        }
        // Each piece is synced, or the disk frees them all at once. A marked file that looks short
        // may have been cut by a process that was killed before its sync.
        if kept < there || segment.is_marked() {
            log.file.sync().map_err(|error| Fatal::new("cannot sync", &segment.log, error))?;
        }
        if kept > end {
            return Ok(false);
        }
        self.forget_mark(segment).map(|()| true)
    }

    /// Removes a segment's mark: its file was cut, or goes and another may begin at its offset.
    pub(super) fn forget_mark(&self, segment: &Segment) -> Result<(), SegmentError> {
        if segment.is_marked() {
            remove_if_there(&**self.files.fs(), &segment.mark())?;
            segment.set_marked(false);
        }
        Ok(())
    }
}

impl Segment {
    /// The file that says that its log may go on behind it.
    fn mark(&self) -> PathBuf {
        self.log.with_extension(LONG)
    }

    /// Whether that file is there.
    pub(super) fn is_marked(&self) -> bool {
        self.is_marked.load(Ordering::Relaxed)
    }

    /// Asks the disk for that, where no start has.
    pub(crate) fn find_mark(&self, fs: &dyn FileSystem) {
        self.set_marked(fs.exists(&self.mark()).unwrap_or(false));
    }

    pub(super) fn set_marked(&self, is_marked: bool) {
        self.is_marked.store(is_marked, Ordering::Relaxed);
    }
}

/// The start of the damaged range that reaches a segment's end, else `end`. What a long file has
/// there only looks like the batches that were lost.
pub(super) fn start_of_lost_end(damaged: &[Range<Offset>], base: Offset, end: Offset) -> Offset {
    let last =
        damaged.iter().find(|range| base < range.start && range.start < end && end <= range.end);
    last.map_or(end, |range| range.start)
}

/// Whether frames may need what lies behind a segment's batches in its file.
fn must_stay_long(segment: &Arc<Segment>) -> bool {
    let bytes = segment.known_extent().bytes();
    segment.early().is_some_and(|file| file.is_held() && (!file.is_done() || file.filled() > bytes))
}
