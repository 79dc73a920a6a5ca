//! Turns early files into segments by hard-linking and indexing them, without copying any bytes.

use std::{io, path::Path, sync::Arc};

use tidelog_journal::{
    env::{Caching, FileSystem, OpenMode},
    error::{FsErrorClass, classify, is_unreadable},
};
use tidelog_types::{Entry, Offset};

use super::{Segments, log_segment::Segment};
use crate::{
    common::fs_ops::{SegmentError, remove_if_exists, write_error},
    files::early_segments::{EarlyFile, EarlyLocation},
};

/// The outcome of adding an early file's batches to the segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AdoptOutcome {
    /// The batches are in the segments: adopted in place, or copied because they did not continue
    /// the last segment.
    Added,
    /// The file system does not support hard links, so the batches were copied, as all later ones
    /// will be.
    NoHardLinks,
}

impl Segments {
    /// Adds to the segments batches that are contiguous in an early file, starting at `location`.
    /// Like [`Segments::append`], it can be retried after an error.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub(crate) fn adopt(
        &mut self,
        location: &EarlyLocation,
        entries: &[Entry],
    ) -> Result<AdoptOutcome, SegmentError> {
        let end = self.end_offset();
        let new = entries.partition_point(|entry| entry.batch_header().next_offset() <= end);
        let (before, entries) = entries.split_at(new);
        let Some(first) = entries.first() else { return Ok(AdoptOutcome::Added) };
        let position =
            location.position + before.iter().map(|entry| entry.len() as u64).sum::<u64>();
        self.finish_swap()?;
        self.remove_incomplete()?;
        let last = self.last().filter(|last| !self.must_roll && last.is_backed_by(&location.file));
        if let Some(last) = last.filter(|last| last.known_extent().bytes() == position)
            && self.can_append_index(&last)?
        {
            self.publish_run(&last, entries, false)?;
            return Ok(AdoptOutcome::Added);
        }
        if position > 0 || first.batch_header().base_offset != end {
            return self.append(entries).map(|()| AdoptOutcome::Added);
        }
        match self.link_as_segment(&location.file, end)? {
            Some(segment) => {
                self.publish_run(&segment, entries, true).map(|()| AdoptOutcome::Added)
            }
            None => self.append(entries).map(|()| AdoptOutcome::NoHardLinks),
        }
    }

    /// Hard-links an early file under a new segment's name. Returns `None` if the file system
    /// cannot link it.
    fn link_as_segment(
        &mut self,
        file: &Arc<EarlyFile>,
        base: Offset,
    ) -> Result<Option<Arc<Segment>>, SegmentError> {
        let segment = self.prepare_segment(base)?;
        segment.set_early(Arc::clone(file));
        let fs = Arc::clone(self.files.fs());
        remove_if_exists(&*fs, &segment.log)?;
        let is_linked = try_hard_link(&*fs, &file.path, &segment.log);
        if is_linked
            .map_err(|error| write_error("cannot create the hard link", &segment.log, error))?
        {
            return Ok(Some(segment));
        }
        self.remove_incomplete()?;
        Ok(None)
    }

    /// Associates a segment with the early file that its log is a hard link to, if any.
    pub(super) fn find_early(
        &self,
        segment: &Segment,
        early: &[Arc<EarlyFile>],
    ) -> Result<(), SegmentError> {
        if let Some(file) = early.iter().find(|file| file.base() == Some(segment.base)) {
            let is_same_file = self.files.fs().is_same_file(&file.path, &segment.log);
            if is_same_file.map_err(|error| write_error("cannot stat", &segment.log, error))? {
                segment.set_early(Arc::clone(file));
            }
        }
        Ok(())
    }
}

impl Segment {
    /// Records that the segment's log is a hard link to this early file.
    pub(super) fn set_early(&self, file: Arc<EarlyFile>) {
        self.early.get_or_init(|| file);
    }

    pub(super) fn early(&self) -> Option<&Arc<EarlyFile>> {
        self.early.get()
    }

    pub(super) fn is_backed_by(&self, file: &Arc<EarlyFile>) -> bool {
        self.early().is_some_and(|own| Arc::ptr_eq(own, file))
    }

    /// Returns whether WAL frames may still need the segment's file unchanged.
    pub(super) fn is_pinned(&self) -> bool {
        self.early().is_some_and(|file| file.is_pinned())
    }
}

/// Creates a hard link, and returns whether both names are visibly the same file. The code that
/// must not modify a shared file relies on that, and some network file systems report links as
/// separate files.
fn try_hard_link(fs: &dyn FileSystem, file: &Path, name: &Path) -> io::Result<bool> {
    match fs.link(file, name) {
        Ok(()) => {}
        Err(error) if classify(&error) != FsErrorClass::Other || is_unreadable(&error) => {
            return Err(error);
        }
        // FAT has no hard links, and a partition's directory may be on another file system.
        Err(_) => return Ok(false),
    }
    let linked = fs.open(name, OpenMode::Read, Caching::Buffered)?;
    Ok(linked.has_other_links() && fs.is_same_file(file, name)?)
}
