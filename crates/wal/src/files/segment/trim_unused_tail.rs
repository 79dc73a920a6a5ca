//! Trims segment files that are longer than their batches: recycled files, and early files that WAL
//! frames still need unchanged.
//!
//! The stale bytes look like valid batches. So when such a segment is closed, a trim marker file is
//! created next to it, which tells recovery that the index defines the segment's end. The file is
//! trimmed later in small steps, because some disks stall while they free many blocks.

use std::{
    ops::Range,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};

use tidelog_journal::{
    env::{FileSystem, OpenMode},
    error::Fatal,
};
use tidelog_types::Offset;

use super::{
    Segments,
    log_segment::{Segment, TRIM_MARKER},
    unreadable_blocks::{self, is_missing_or_unreadable},
};
use crate::common::fs_ops::{SegmentError, remove_if_exists, write_error};

impl Segments {
    /// Writes a trim marker for the last segment if its file may be oversized. Call it when the
    /// segment is closed or the recovery point passes its end, because recovery would otherwise
    /// scan the stale bytes.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub(crate) fn close_last(&mut self) -> Result<(), SegmentError> {
        if let Some(last) = self.last().filter(|last| self.may_be_oversized(last)) {
            let marker = last.marker_path();
            let created = self.files.write(&marker, OpenMode::CreateOrOpen);
            created.map_err(|error| write_error("cannot create", &marker, error))?;
            last.set_trim_marker(true);
            self.dirty_dirs.insert(self.dir.clone());
            self.write_mark = self.files.write_mark();
            self.trim_if_end_known(last);
        }
        self.oversized_last = None;
        Ok(())
    }

    /// Returns whether a segment's file may have stale bytes after its batches.
    pub(super) fn may_be_oversized(&self, segment: &Segment) -> bool {
        segment.early().is_some()
            || segment.has_trim_marker()
            || self.oversized_last.as_ref() == Some(&segment.log)
    }

    /// Queues a segment's file for trimming.
    pub(super) fn trim_later(&mut self, segment: Arc<Segment>) {
        if !self.untrimmed.iter().any(|known| Arc::ptr_eq(known, &segment)) {
            self.untrimmed.push(segment);
        }
    }

    /// Queues the active segment's file for trimming too.
    pub(crate) fn trim_last(&mut self) {
        if let Some(last) = self.last().filter(|last| self.may_be_oversized(last)) {
            self.trim_if_end_known(last);
        }
    }

    /// Queues every oversized file for trimming, because its stale bytes are deleted records. One
    /// that retention drops before that must not carry them into another segment.
    pub(crate) fn trim_for_erasure(&mut self) {
        self.trim_last();
        self.untrimmed.iter().for_each(|segment| segment.forbid_reuse());
    }

    /// Queues the last segment for trimming, unless damage makes its end uncertain.
    fn trim_if_end_known(&mut self, last: Arc<Segment>) {
        if !self.must_roll {
            self.trim_later(last);
        }
    }

    /// Returns whether any file is queued for trimming, even if it cannot be trimmed yet.
    pub(crate) fn has_untrimmed(&self) -> bool {
        !self.untrimmed.is_empty()
    }

    /// Trims up to `bytes_max` off one oversized file, and returns whether there was such a file.
    ///
    /// # Errors
    /// See [`SegmentError`]. The file stays queued for trimming.
    pub(crate) fn trim(&mut self, bytes_max: u64) -> Result<bool, SegmentError> {
        let view = self.reader.view();
        self.untrimmed.retain(|queued| {
            let found = view.segments.binary_search_by_key(&queued.base, |segment| segment.base);
            found.is_ok_and(|index| Arc::ptr_eq(&view.segments[index], queued))
        });
        drop(view);
        let Some(index) = self.untrimmed.iter().position(|segment| !is_trim_blocked(segment))
        else {
            return Ok(false);
        };
        if self.trim_step(&self.untrimmed[index], bytes_max)? {
            self.untrimmed.remove(index);
        }
        Ok(true)
    }

    /// Trims up to `bytes_max` off a segment's file, and returns whether its trimming is finished.
    fn trim_step(&self, segment: &Segment, bytes_max: u64) -> Result<bool, SegmentError> {
        let failed = |error| write_error("cannot truncate", &segment.log, error);
        let log = match self.files.write(&segment.log, OpenMode::Write) {
            // a read reports the missing file
            Err(error) if is_missing_or_unreadable(&error) => return Ok(true),
            opened => opened.map_err(failed)?,
        };
        let (end, file_len) = (segment.known_extent().bytes(), log.file.len().map_err(failed)?);
        let kept = file_len.saturating_sub(bytes_max).max(end);
        if kept < file_len && !unreadable_blocks::set_len(&*log.file, kept).map_err(failed)? {
            return Ok(true); // unreadable last block: keep it and the marker
        }
        // Sync after each step, or the disk frees all the blocks at once. Sync a marked file even
        // if it looks short already, because a killed process may have trimmed it without a sync.
        if kept < file_len || segment.has_trim_marker() {
            log.file.sync().map_err(|error| Fatal::new("cannot sync", &segment.log, error))?;
        }
        if kept > end {
            return Ok(false);
        }
        self.remove_trim_marker(segment).map(|()| true)
    }

    /// Deletes a segment's trim marker, because its file was trimmed, or is being deleted and
    /// another segment may get its base offset.
    pub(super) fn remove_trim_marker(&self, segment: &Segment) -> Result<(), SegmentError> {
        if segment.has_trim_marker() {
            remove_if_exists(&**self.files.fs(), &segment.marker_path())?;
            segment.set_trim_marker(false);
        }
        Ok(())
    }
}

impl Segment {
    /// Returns the path of the segment's trim marker.
    fn marker_path(&self) -> PathBuf {
        self.log.with_extension(TRIM_MARKER)
    }

    /// Returns whether the segment has a trim marker.
    pub(crate) fn has_trim_marker(&self) -> bool {
        self.has_trim_marker.load(Ordering::Relaxed)
    }

    /// Checks the disk for the segment's trim marker, for tools that open a segment without
    /// recovery.
    pub(crate) fn load_trim_marker(&self, fs: &dyn FileSystem) {
        self.set_trim_marker(fs.exists(&self.marker_path()).unwrap_or(false));
    }

    pub(super) fn set_trim_marker(&self, has_trim_marker: bool) {
        self.has_trim_marker.store(has_trim_marker, Ordering::Relaxed);
    }
}

/// Returns the start of the damaged range that extends to a segment's `end`, or `end` if there is
/// none. An oversized file's stale bytes there could be mistaken for the lost batches.
pub(super) fn damaged_tail_start(damaged: &[Range<Offset>], base: Offset, end: Offset) -> Offset {
    let last =
        damaged.iter().find(|range| base < range.start && range.start < end && end <= range.end);
    last.map_or(end, |range| range.start)
}

/// Returns whether WAL frames may need the bytes after a segment's batches, so that its file cannot
/// be trimmed yet (crash rule 46).
fn is_trim_blocked(segment: &Arc<Segment>) -> bool {
    let bytes = segment.known_extent().bytes();
    let is_blocked = segment
        .early()
        .is_some_and(|file| file.is_pinned() && (!file.is_done() || file.filled() > bytes));
    // Tests can plant a bug by disabling this crash rule.
    #[cfg(test)]
    let is_blocked = crate::tests::planted_bugs::is_trim_blocked(is_blocked);
    is_blocked
}
