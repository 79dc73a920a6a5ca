//! Opens, truncates, resets and deletes a partition's segments.

use std::{collections::BTreeSet, io, ops::Range, path::Path, sync::Arc, time::Duration};

use tidelog_journal::{env::OpenMode, error::Fatal};
use tidelog_types::Offset;

use super::{
    SegmentReader, Segments, SegmentsConfig, SegmentsReport,
    batch_scan::{Holes, LogFile, ScanEnd, scan_batches},
    log_segment::{Segment, SegmentExtent, base_of, index_base_of, marker_base_of},
    swap_compacted::recover_swaps,
    trim_unused_tail::damaged_tail_start,
    unreadable_blocks::{is_missing_or_unreadable, set_len},
};
use crate::{
    common::fs_ops::{SegmentError, remove_if_exists, write_error},
    files::{
        early_segments::EarlyFile,
        file_cache::{FileCache, WriteHandle},
        file_deletion::is_scheduled_for_delete,
        segment::SegmentAge,
    },
    formats::index::{IndexInterval, entry_position},
};

/// The end of a segment after it was truncated.
#[derive(Debug, Clone, Copy)]
struct TruncatedEnd {
    /// The offset after the segment's last batch.
    offset: Offset,
    /// Whether the segment can be appended to.
    can_append: bool,
}

/// The base offsets of the files in a partition's directory.
#[derive(Debug, Default)]
struct DirListing {
    /// The base offsets of the segments that are kept, in order.
    bases: Vec<Offset>,
    /// The base offsets of the segments that have a trim marker.
    marked: BTreeSet<Offset>,
    /// The base offsets of the index files that had no log file.
    orphans: BTreeSet<Offset>,
}

impl Segments {
    /// Opens the segments in `dir`, truncates them to `recovery_point`, and deletes those entirely
    /// below `log_start`. These changes are durable after the next [`Segments::sync`], and so
    /// before the recovery point can advance.
    ///
    /// Reads only the file names and the end of the last segment. Another segment is read only if
    /// it has a trim marker or the next segment's log is missing. Afterwards the end offset is
    /// `recovery_point`, even if offsets below it are missing.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub fn open(
        files: &Arc<FileCache>,
        dir: &Path,
        recovery_point: Offset,
        log_start: Offset,
        config: SegmentsConfig,
    ) -> Result<(Segments, SegmentsReport), SegmentError> {
        Segments::open_compacted(files, dir, recovery_point, log_start, Offset::ZERO, config)
    }

    /// Like [`Segments::open`], for a log whose segments below `holes_below` may have been
    /// compacted. First completes any swap that the previous process committed to, and deletes
    /// compaction output that it only prepared.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub fn open_compacted(
        files: &Arc<FileCache>,
        dir: &Path,
        recovery_point: Offset,
        log_start: Offset,
        holes_below: Offset,
        config: SegmentsConfig,
    ) -> Result<(Segments, SegmentsReport), SegmentError> {
        let ends = (recovery_point, log_start, holes_below);
        Segments::open_with_early_files(files, dir, ends, config, &[], &[])
    }

    /// Like [`Segments::open_compacted`], for a log whose WAL frames still need the `early` files.
    /// Segments that are links to those files are left unchanged. `damaged` lists the checkpoint's
    /// damaged ranges.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub(crate) fn open_with_early_files(
        files: &Arc<FileCache>,
        dir: &Path,
        (recovery_point, log_start, holes_below): (Offset, Offset, Offset),
        config: SegmentsConfig,
        early: &[Arc<EarlyFile>],
        damaged: &[Range<Offset>],
    ) -> Result<(Segments, SegmentsReport), SegmentError> {
        assert!(
            log_start <= recovery_point,
            "log start offset {log_start} exceeds recovery point {recovery_point}"
        );
        let reader = SegmentReader::new(Arc::clone(files), log_start, recovery_point);
        let mut segments = Segments {
            files: Arc::clone(files),
            dir: dir.to_owned(),
            config,
            reader: Arc::new(reader),
            holes_below,
            swapping: None,
            must_roll: false,
            dirty_files: Vec::new(),
            dirty_dirs: BTreeSet::new(),
            incomplete_segment: None,
            needs_sync_all: false,
            write_mark: 0,
            unreadable_end: None,
            oversized_last: None,
            untrimmed: Vec::new(),
        };
        let mut report = SegmentsReport::default();
        let DirListing { bases, marked, orphans } =
            segments.remove_outside(log_start, recovery_point)?;
        let first = bases.first().copied().unwrap_or(recovery_point);
        if first > log_start {
            report.damaged.push(log_start..first);
        }
        let Some((&last, closed)) = bases.split_last() else { return Ok((segments, report)) };
        for (base, next) in closed.iter().zip(&bases[1..]) {
            let segment = Arc::new(segments.segment(*base, None));
            if marked.contains(base) {
                segments.find_early(&segment, early)?;
                segment.set_trim_marker(true);
                let trusted_end = |(_, last): (u64, IndexInterval)| {
                    damaged_tail_start(damaged, *base, *next).max(last.next)
                };
                let end = segment.last_entry_below(files, *next, u64::MAX).map(trusted_end);
                match end.and_then(|end| segment.extent(files, end)) {
                    Ok(extent) if extent.end() == *next => {
                        segments.trim_later(Arc::clone(&segment));
                    }
                    // The index has lost its last entries, so it is unknown where the file can be
                    // trimmed.
                    Ok(_) => {}
                    Err(error) if is_missing_or_unreadable(&error) => {}
                    Err(error) => return Err(write_error("cannot read", &segment.index, error)),
                }
            }
            // An index without a log suggests a missing segment, but a crash can leave one too. So
            // check where the previous segment ends.
            if orphans.range(*base..*next).next().is_some()
                && let Ok(Some(end)) = segment.clean_end(files)
                && end < *next
            {
                report.damaged.push(end.max(log_start)..*next);
            }
            segments.reader.view_mut().segments.push(segment);
        }
        let end =
            segments.open_last(last, marked.contains(&last), recovery_point, early, damaged)?;
        if end < recovery_point {
            report.damaged.push(end.max(log_start)..recovery_point);
        }
        Ok((segments, report))
    }

    /// Reads into the page cache what [`Segments::open`] needs from a directory, and changes
    /// nothing. It ignores errors, which opening the segments meets again.
    pub(crate) fn prefetch(files: &FileCache, dir: &Path, recovery_point: Offset) {
        let Ok(names) = files.fs().list(dir) else { return };
        let bases = names.iter().filter_map(|path| base_of(path));
        let Some(base) = bases.filter(|base| *base < recovery_point).max() else { return };
        // Only a scan of the batches would use the index interval and the holes.
        let last = Segment::new(files, dir, base, 0, Holes::None, None);
        let _ = last.last_entry_below(files, recovery_point, u64::MAX);
        last.close_descriptors(files);
    }

    /// Durably removes all batches from `to` on, after waiting for reads in progress. `to` must be
    /// a batch boundary; a batch whose header says otherwise reads as damaged.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub fn truncate(&mut self, to: Offset) -> Result<(), SegmentError> {
        assert!(
            to >= self.start_offset(),
            "truncation offset {to} is below log start offset {}",
            self.start_offset()
        );
        self.finish_swap()?;
        if to >= self.end_offset() {
            return Ok(());
        }
        self.sync()?;
        let reader = Arc::clone(&self.reader);
        let mut view = reader.view_mut();
        // Block appends to the last segment until its new end is known, in case this call fails
        // midway.
        self.must_roll = true;
        if to < view.sealed_below {
            view.sealed_below = Offset::ZERO;
        }
        while let Some(last) = view.segments.pop_if(|segment| segment.base >= to) {
            self.reader.set_end(last.base);
            self.unlink(&last)?;
        }
        self.sync_own_dir()?;
        if let Some(last) = view.segments.last() {
            last.close_descriptors(&self.files);
            let truncated = self.truncate_segment(last, to, to)?;
            self.sync()?;
            self.must_roll = !truncated.can_append || last.base < view.sealed_below;
        } else {
            self.must_roll = false;
        }
        self.holes_below = self.holes_below.min(to);
        self.reader.set_end(to);
        Ok(())
    }

    /// Durably deletes all segments and restarts the log at `start`.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub fn reset(&mut self, start: Offset) -> Result<(), SegmentError> {
        self.sync()?;
        self.holes_below = Offset::ZERO;
        let reader = Arc::clone(&self.reader);
        let mut view = reader.view_mut();
        view.sealed_below = Offset::ZERO;
        while let Some(last) = view.segments.pop() {
            // Unlinking a large file takes far longer than renaming it.
            last.close_descriptors(&self.files);
            let (fs, removals) = (&**self.files.fs(), self.files.removals());
            removals.schedule_delete(fs, &last.log, Duration::ZERO)?;
            self.remove_trim_marker(&last)?;
            removals.schedule_delete(fs, &last.index, Duration::ZERO)?;
        }
        self.sync_own_dir()?;
        view.start = start;
        self.must_roll = false;
        self.reader.set_end(start);
        Ok(())
    }

    /// Durably removes the segments entirely below `log_start`, oldest first, and schedules their
    /// files for deletion after `delay`. Returns their offset ranges. The new log start offset must
    /// already be durable elsewhere.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub fn drop_below(
        &mut self,
        log_start: Offset,
        delay: Duration,
    ) -> Result<Vec<Range<Offset>>, SegmentError> {
        assert!(
            log_start <= self.end_offset(),
            "log start offset {log_start} exceeds log end offset {}",
            self.end_offset()
        );
        self.finish_swap()?;
        let reader = Arc::clone(&self.reader);
        let mut view = reader.view_mut();
        let mut dropped = Vec::new();
        while let Some(first) = view.segments.first() {
            let end = view.segments.get(1).map_or(self.end_offset(), |next| next.base);
            if end > log_start {
                break;
            }
            dropped.push(first.base..end);
            self.dirty_files.retain(|(path, _)| *path != first.log && *path != first.index);
            first.close_descriptors(&self.files);
            let (fs, removals) = (&**self.files.fs(), self.files.removals());
            removals.schedule_delete_or_recycle(fs, &first.log, delay, first.is_reusable())?;
            removals.schedule_delete(fs, &first.index, delay)?;
            self.remove_trim_marker(first)?;
            view.segments.remove(0);
        }
        view.start = view.start.max(log_start);
        if !dropped.is_empty() {
            self.sync_own_dir()?;
        }
        Ok(dropped)
    }

    /// Closes the segments for reading and writing, before the partition's directory is deleted.
    pub(crate) fn abandon(self) {
        let mut view = self.reader.view_mut();
        view.is_removed = true;
        let segments = std::mem::take(&mut view.segments);
        segments.iter().for_each(|segment| segment.close_descriptors(&self.files));
    }

    /// Returns each segment's end offset, size and age, oldest first. Reads the disk lazily, and
    /// reads timestamps only if `with_times`. A segment with one above `timestamp_max_ms` has the
    /// age of its file. Only the segments above `arrivals_from` get arrival times.
    pub(crate) fn ages(
        &self,
        with_times: bool,
        arrivals_from: Option<Offset>,
        timestamp_max_ms: i64,
    ) -> impl ExactSizeIterator<Item = io::Result<SegmentAge>> + '_ {
        (0..self.reader.segment_count()).map(move |index| {
            let view = self.reader.view();
            let segments = &view.segments;
            let end = segments.get(index + 1).map_or(self.end_offset(), |next| next.base);
            let bytes = segments[index].bytes(&self.files)?;
            let newest_ms = match with_times {
                true => match segments[index].newest_ms(&self.files, end)? {
                    Some(ms) if ms > timestamp_max_ms => {
                        segments[index].modified_ms(&self.files)?
                    }
                    newest_ms => newest_ms,
                },
                false => None,
            };
            let arrived_ms = match with_times && arrivals_from.is_some_and(|from| from < end) {
                true => segments[index].modified_ms(&self.files)?,
                false => None,
            };
            Ok(SegmentAge { end, bytes, newest_ms, arrived_ms })
        })
    }

    /// Deletes the files that the previous process left outside the log's offset range. Marks the
    /// directory for a sync even if nothing is deleted, because that process may have died after an
    /// unsynced unlink.
    fn remove_outside(
        &mut self,
        log_start: Offset,
        recovery_point: Offset,
    ) -> Result<DirListing, SegmentError> {
        let fs = Arc::clone(self.files.fs());
        let list = || fs.list(&self.dir).map_err(|e| write_error("cannot list", &self.dir, e));
        let mut names = match fs.list(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(DirListing::default());
            }
            listed => listed.map_err(|error| write_error("cannot list", &self.dir, error))?,
        };
        if recover_swaps(&self.files, &self.dir, &names)? {
            names = list()?;
        }
        let bases: Vec<Offset> = names.iter().filter_map(|path| base_of(path)).collect();
        let is_kept = |base: Offset| {
            let next = bases.get(bases.partition_point(|other| *other <= base));
            let end = next.copied().unwrap_or(recovery_point).min(recovery_point);
            base < recovery_point && end > log_start && bases.binary_search(&base).is_ok()
        };
        for path in names.iter().rev() {
            let base =
                base_of(path).or_else(|| index_base_of(path)).or_else(|| marker_base_of(path));
            match base {
                Some(base) if is_kept(base) => {}
                Some(_) if marker_base_of(path).is_some() => remove_if_exists(&*fs, path)?,
                // Segments below the log start offset are deleted in the background: there may be
                // many, and the space is not urgent.
                Some(base) if base < recovery_point && bases.binary_search(&base).is_ok() => {
                    self.files.removals().schedule_delete(&*fs, path, Duration::ZERO)?;
                }
                Some(_) => remove_if_exists(&*fs, path)?,
                None if is_scheduled_for_delete(path) => {
                    self.files.removals().add(path.clone(), Duration::ZERO);
                }
                None => {}
            }
        }
        self.dirty_dirs.insert(self.dir.clone());
        self.write_mark = self.files.write_mark();
        let marked = names.iter().filter_map(|path| marker_base_of(path)).collect();
        let indexes = names.iter().filter_map(|path| index_base_of(path));
        let orphans = indexes.filter(|base| bases.binary_search(base).is_err()).collect();
        let bases = bases.iter().copied().filter(|base| is_kept(*base)).collect();
        Ok(DirListing { bases, marked, orphans })
    }

    fn open_last(
        &mut self,
        base: Offset,
        has_trim_marker: bool,
        recovery_point: Offset,
        early: &[Arc<EarlyFile>],
        damaged: &[Range<Offset>],
    ) -> Result<Offset, SegmentError> {
        let segment = Arc::new(self.segment(base, None));
        self.find_early(&segment, early)?;
        segment.set_trim_marker(has_trim_marker);
        let lost_from = damaged_tail_start(damaged, base, recovery_point);
        let truncated = self.truncate_segment(&segment, recovery_point, lost_from)?;
        if segment.has_trim_marker() && truncated.can_append {
            self.trim_later(Arc::clone(&segment));
        }
        self.must_roll = !truncated.can_append;
        self.reader.view_mut().segments.push(segment);
        Ok(truncated.offset)
    }

    /// Truncates a segment at offset `to`. If its batches end earlier because one is damaged, the
    /// file keeps its bytes. A file with a trim marker is not scanned from `lost_from` on.
    fn truncate_segment(
        &mut self,
        segment: &Segment,
        to: Offset,
        lost_from: Offset,
    ) -> Result<TruncatedEnd, SegmentError> {
        let failed = |error| write_error("cannot truncate", &segment.log, error);
        let log = match self.files.write(&segment.log, OpenMode::Write) {
            Err(error) if is_missing_or_unreadable(&error) => {
                return self.end_from_index(segment, to);
            }
            opened => opened.map_err(failed)?,
        };
        let bytes = log.file.len().map_err(failed)?;
        let below = segment.last_entry_below(&self.files, to, bytes).map_err(failed)?;
        let (entries, start) = match below {
            (0, first) => (0, first),
            (entries, last) => (entries, last.following()),
        };
        let interval_bytes = self.config.index_interval_bytes;
        let readable = LogFile { file: &*log.file, unreadable: &segment.unreadable };
        // In a segment with a trim marker, the bytes after the last index entry are stale and not
        // part of the log.
        let has_last = entries > 0
            && entries == segment.entries_on_disk(&self.files).map_err(failed)?
            && segment.ends_with_index(&self.files).map_err(failed)?;
        let upper = match (segment.has_trim_marker(), has_last) {
            (true, true) => to.min(start.next),
            (true, false) => to.min(lost_from.max(start.next)),
            (false, _) => to,
        };
        let mut scan = scan_batches(readable, start, upper, bytes, interval_bytes, segment.holes())
            .map_err(failed)?;
        scan.close();
        // Only the index entry being truncated can verify the headers that remain, so check it
        // before it is replaced.
        let kept = [&start, &scan.open];
        if !scan.complete.is_empty()
            && scan.open.end_position() < bytes
            && segment.has_damaged_header(&self.files, entries, kept, bytes).map_err(failed)?
        {
            scan.complete = vec![start.damaged_up_to(&scan.open)];
        }
        let mut can_append = scan.stop == ScanEnd::ReachedTarget && upper == to;
        let end = scan.open.end_position();
        if can_append && (end < bytes || segment.has_trim_marker()) && !segment.is_pinned() {
            can_append = set_len(&*log.file, end).map_err(failed)?;
            if can_append && segment.has_trim_marker() {
                // Remove the trim marker first. The index is about to be shortened temporarily, and
                // with a marker, recovery would trust it as the segment's end.
                log.file.sync().map_err(|error| Fatal::new("cannot sync", &segment.log, error))?;
                self.remove_trim_marker(segment)?;
                self.sync_own_dir()?;
            }
            self.mark_dirty(&segment.log, log)?;
        }
        can_append &= self.truncate_index(segment, below, &scan.complete, scan.open)?;
        Ok(TruncatedEnd { offset: scan.open.next, can_append })
    }

    /// Sets a segment's end from its index alone, because its log file is missing or cannot be
    /// opened. Reads of the indexed offsets will fail, and appends go to a new segment.
    fn end_from_index(&self, segment: &Segment, to: Offset) -> Result<TruncatedEnd, SegmentError> {
        let failed = |error| write_error("cannot read", &segment.index, error);
        let (entries, last) =
            segment.last_entry_below(&self.files, to, u64::MAX).map_err(failed)?;
        let open = if entries == 0 { last } else { last.following() };
        segment.set_extent(SegmentExtent::new(entries, open));
        Ok(TruncatedEnd { offset: open.next, can_append: false })
    }

    /// Truncates the index to `entries` entries, which end with `last`, and appends `complete`. A
    /// stale entry would make later reads report good batches as damaged. Returns false if the
    /// index's end is unreadable; a later read then rebuilds it.
    fn truncate_index(
        &mut self,
        segment: &Segment,
        (entries, last): (u64, IndexInterval),
        complete: &[IndexInterval],
        open: IndexInterval,
    ) -> Result<bool, SegmentError> {
        let failed = |error| write_error("cannot truncate", &segment.index, error);
        segment.set_extent(SegmentExtent { open, ..SegmentExtent::ending_with(entries, last) });
        let handle = match self.files.write(&segment.index, OpenMode::Write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && complete.is_empty() => {
                return Ok(true);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.dirty_dirs.insert(self.dir.clone());
                self.files.write(&segment.index, OpenMode::CreateNew).map_err(failed)?
            }
            Err(error) if is_missing_or_unreadable(&error) => return Ok(false),
            opened => opened.map_err(failed)?,
        };
        let index = &*handle.file;
        if index.len().map_err(failed)? == entry_position(entries) && complete.is_empty() {
            return Ok(true);
        }
        let kept = if entries == 0 { 0 } else { entry_position(entries) };
        if !set_len(index, kept).map_err(failed)? {
            self.mark_dirty(&segment.index, handle)?;
            return Ok(false);
        }
        segment.unreadable_index.truncate(kept);
        segment.publish(Some(index), complete, open).map_err(failed)?;
        self.mark_dirty(&segment.index, handle)?;
        Ok(true)
    }

    /// Registers a modified file for the next sync, closing the open files if there are too many.
    fn mark_dirty(&mut self, path: &Path, handle: WriteHandle) -> Result<(), SegmentError> {
        self.dirty_files.push((path.to_owned(), handle));
        self.write_mark = self.files.write_mark();
        match self.files.has_too_many_writers() {
            true => self.close_files(),
            false => Ok(()),
        }
    }

    pub(super) fn unlink(&self, segment: &Segment) -> Result<(), SegmentError> {
        let fs = &**self.files.fs();
        segment.close_descriptors(&self.files);
        remove_if_exists(fs, &segment.log)?;
        self.remove_trim_marker(segment)?;
        remove_if_exists(fs, &segment.index)
    }
}
