//! Atomically replaces old segments with a compacted or repaired one. No reader ever sees a
//! partial result, or old and new together, even after a crash.
//!
//! The new files are written as `*.cleaned` and synced. Renaming them to `*.swap` records the
//! intent to replace the offset range in their name. Then the old segments are removed, and finally
//! the new files get their segment names. Each step is durable before the next, and recovery
//! completes any `*.swap` file that it finds.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tidelog_journal::{
    env::{FileSystem, OpenMode},
    error::Fatal,
};
use tidelog_types::{Entry, Offset};

use super::{
    Holes, Segments,
    log_segment::{Segment, SegmentExtent, paths_of},
    write::{dirty_bytes_of, write_entries},
};
use crate::{
    common::fs_ops::{SegmentError, remove_if_exists, sync_dir, write_error},
    files::file_cache::{FileCache, WriteHandle},
    formats::index::IndexInterval,
};

/// The most bytes buffered for one write.
const PENDING_BYTES: usize = 1 << 20;
/// The extension of compaction output that is still being written. Such files are deleted after a
/// crash.
const CLEANED: &str = "cleaned";
/// The extension of finished compaction output that is replacing old segments. Recovery completes
/// the swap.
const SWAP: &str = "swap";
const LOG: &str = "log";
const INDEX: &str = "seek";

/// Writes a compacted segment to temporary files.
#[derive(Debug)]
pub(crate) struct CompactedWriter {
    files: Arc<FileCache>,
    dir: PathBuf,
    range: ReplacedRange,
    log: WriteHandle,
    interval_bytes: u32,
    complete: Vec<IndexInterval>,
    open: IndexInterval,
    pending: Vec<Entry>,
    pending_bytes: usize,
    written: u64,
    /// The estimated bytes that the next sync writes.
    dirty_bytes: u64,
}

/// A compacted segment that is synced to disk but not yet part of the log.
#[derive(Debug)]
pub(crate) struct CompactedSegment {
    dir: PathBuf,
    range: ReplacedRange,
    interval_bytes: u32,
    extent: SegmentExtent,
}

/// The offsets that a compacted segment replaces: from the first old segment's base offset to the
/// base offset of the segment after the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ReplacedRange {
    base: Offset,
    end: Offset,
}

/// A segment swap in progress. Each stage is idempotent, so it can be retried.
#[derive(Debug)]
pub(super) struct Swap {
    range: ReplacedRange,
    segment: Arc<Segment>,
    replaced: Vec<Arc<Segment>>,
    stage: SwapStage,
    delay: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SwapStage {
    /// The `*.swap` files exist, but may not be durable yet.
    Intended,
    /// The `*.swap` files are durable and the old segments are removed, though perhaps not durably.
    OldRemoved,
    /// The removal is durable and the new segment has its final name, though perhaps not durably.
    Renamed,
}

impl CompactedWriter {
    /// Creates a writer for the segment that will replace those from `base` to `end`.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub(crate) fn create(
        files: &Arc<FileCache>,
        dir: &Path,
        base: Offset,
        end: Offset,
        interval_bytes: u32,
    ) -> Result<CompactedWriter, SegmentError> {
        assert!(base < end, "a compacted segment has the empty offset range {base}..{end}");
        let range = ReplacedRange { base, end };
        let path = range.path(dir, LOG, CLEANED);
        remove_if_exists(&**files.fs(), &path)?;
        let opened = files.write(&path, OpenMode::CreateNew);
        Ok(CompactedWriter {
            files: Arc::clone(files),
            dir: dir.to_owned(),
            range,
            log: opened.map_err(|error| write_error("cannot create", &path, error))?,
            interval_bytes,
            complete: Vec::new(),
            open: IndexInterval::first(base),
            pending: Vec::new(),
            pending_bytes: 0,
            written: 0,
            dirty_bytes: 0,
        })
    }

    /// Appends a batch to the compacted segment.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub(crate) fn add(&mut self, entry: Entry) -> Result<(), SegmentError> {
        self.open.add(&entry.header, &entry.batch_header());
        assert!(
            self.open.next <= self.range.end,
            "a batch ends at offset {}, beyond the compacted segment's end, {}",
            self.open.next,
            self.range.end
        );
        if self.open.bytes >= u64::from(self.interval_bytes) {
            self.complete.push(self.open);
            self.open = self.open.following();
        }
        self.pending_bytes += entry.len();
        self.pending.push(entry);
        if self.pending_bytes >= PENDING_BYTES { self.write() } else { Ok(()) }
    }

    /// Writes the buffered batches, and syncs what is in the page cache, once either reaches
    /// `bytes_max`. A larger write or sync would delay the WAL's group commit.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub(crate) fn pace(&mut self, bytes_max: u64) -> Result<(), SegmentError> {
        if self.pending_bytes as u64 >= bytes_max {
            self.write()?;
        }
        if self.dirty_bytes >= bytes_max {
            let path = self.range.path(&self.dir, LOG, CLEANED);
            self.log.file.sync().map_err(|error| Fatal::new("cannot sync", &path, error))?;
            self.dirty_bytes = 0;
        }
        Ok(())
    }

    /// Returns the size of the batches added so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.written + self.pending_bytes as u64
    }

    /// Writes the remaining batches and the index, and syncs both files.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub(crate) fn finish(mut self) -> Result<CompactedSegment, SegmentError> {
        assert!(
            self.open.next == self.range.end,
            "a compacted segment ends at offset {}, but the next segment starts at {}",
            self.open.next,
            self.range.end
        );
        self.write()?;
        if self.open.bytes > 0 {
            self.complete.push(self.open);
            self.open = self.open.following();
        }
        let CompactedWriter { files, dir, range, interval_bytes, complete, open, .. } = self;
        let paths = range.paths(&dir, CLEANED);
        let [log, index] = paths.clone();
        let segment =
            Segment::with_paths(&files, range.base, paths, interval_bytes, Holes::Allowed, None);
        remove_if_exists(&**files.fs(), &index)?;
        let failed = |error| write_error("cannot write", &index, error);
        let handle = files.write(&index, OpenMode::CreateNew).map_err(failed)?;
        segment.publish(Some(&*handle.file), &complete, open).map_err(failed)?;
        handle.file.sync().map_err(|error| Fatal::new("cannot sync", &index, error))?;
        self.log.file.sync().map_err(|error| Fatal::new("cannot sync", &log, error))?;
        Ok(CompactedSegment { dir, range, interval_bytes, extent: segment.known_extent() })
    }

    /// Deletes the partly written files.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub(crate) fn discard(self) -> Result<(), SegmentError> {
        discard(&**self.files.fs(), &self.dir, self.range)
    }

    fn write(&mut self) -> Result<(), SegmentError> {
        let path = self.range.path(&self.dir, LOG, CLEANED);
        let written =
            write_entries(&self.files, &path, &*self.log.file, self.written, &self.pending);
        written.map_err(|error| write_error("cannot write", &path, error))?;
        self.dirty_bytes += dirty_bytes_of(&self.files, self.pending_bytes as u64);
        self.written += std::mem::take(&mut self.pending_bytes) as u64;
        self.pending.clear();
        Ok(())
    }
}

impl CompactedSegment {
    pub(crate) fn offsets(&self) -> Range<Offset> {
        self.range.base..self.range.end
    }

    /// Returns the end offset of the last segment that this one replaces.
    pub(crate) fn end(&self) -> Offset {
        self.range.end
    }

    /// Deletes the compacted segment's files without swapping them in.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub(crate) fn discard(self, fs: &dyn FileSystem) -> Result<(), SegmentError> {
        discard(fs, &self.dir, self.range)
    }
}

impl ReplacedRange {
    fn path(&self, dir: &Path, kind: &str, state: &str) -> PathBuf {
        dir.join(format!("{:020}-{:020}.{kind}.{state}", self.base, self.end))
    }

    fn paths(&self, dir: &Path, state: &str) -> [PathBuf; 2] {
        [self.path(dir, LOG, state), self.path(dir, INDEX, state)]
    }

    /// Parses the range from a `*.log.swap` file name. Returns `None` for any other name.
    fn from_swap_file(path: &Path) -> Option<ReplacedRange> {
        let stem = path.file_name()?.to_str()?.strip_suffix(".log.swap")?;
        let (base, end) = stem.split_once('-')?;
        let offset = |digits: &str| {
            let is_valid = digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
            if is_valid { digits.parse().ok().map(Offset) } else { None }
        };
        let range = ReplacedRange { base: offset(base)?, end: offset(end)? };
        (range.base < range.end).then_some(range)
    }
}

impl Segments {
    /// Durably replaces old segments with their compacted segment, and deletes the old files after
    /// `delay`. Returns false, leaving the log unchanged, if those segments are no longer all
    /// present. Readers keep the data that they already have. The checkpoint must already record
    /// the holes.
    ///
    /// # Errors
    /// See [`SegmentError`]. If the swap had started, any later call resumes it.
    pub(crate) fn replace(
        &mut self,
        compacted: CompactedSegment,
        delay: Duration,
    ) -> Result<bool, SegmentError> {
        self.finish_swap()?;
        let replaced = self.segments_of(compacted.range);
        if replaced.is_empty() {
            compacted.discard(&**self.files.fs())?;
            return Ok(false);
        }
        self.holes_below = self.holes_below.max(compacted.range.end);
        self.swap_in(&compacted, replaced, delay).map(|()| true)
    }

    /// Like [`Segments::replace`], for a repaired segment. It adds no holes, and may fill a gap.
    ///
    /// # Errors
    /// As [`Segments::replace`].
    pub(crate) fn replace_damaged(
        &mut self,
        repaired: CompactedSegment,
        delay: Duration,
    ) -> Result<bool, SegmentError> {
        assert!(self.swapping.is_none(), "another swap began during the repair of a segment");
        let offsets = repaired.offsets();
        let replaced = self.segments_of(repaired.range);
        let is_gap = !self.reader.view().segments.iter().any(|it| offsets.contains(&it.base));
        let is_in_log = self.start_offset() < offsets.end && offsets.end <= self.end_offset();
        if !is_in_log || (replaced.is_empty() && !is_gap) {
            return repaired.discard(&**self.files.fs()).map(|()| false);
        }
        self.swap_in(&repaired, replaced, delay).map(|()| true)
    }

    fn swap_in(
        &mut self,
        new: &CompactedSegment,
        replaced: Vec<Arc<Segment>>,
        delay: Duration,
    ) -> Result<(), SegmentError> {
        let CompactedSegment { range, interval_bytes, extent, .. } = *new;
        self.preserve_age(range, &replaced, extent.open.max_timestamp >= 0);
        for kind in [INDEX, LOG] {
            let (from, to) = (range.path(&self.dir, kind, CLEANED), self.swap_path(range, kind));
            if let Err(error) = self.files.fs().rename(&from, &to) {
                discard(&**self.files.fs(), &self.dir, range)?;
                return Err(write_error("cannot rename", &from, error));
            }
            // Otherwise a power loss could keep the intent, and lose its index.
            if kind == INDEX
                && let Err(error) = self.sync_own_dir()
            {
                discard(&**self.files.fs(), &self.dir, range)?;
                return Err(error);
            }
        }
        let paths = range.paths(&self.dir, SWAP);
        let files = &self.files;
        let holes = if range.base < self.holes_below { Holes::Allowed } else { Holes::None };
        let segment =
            Segment::with_paths(files, range.base, paths, interval_bytes, holes, Some(extent));
        let (segment, stage) = (Arc::new(segment), SwapStage::Intended);
        self.swapping = Some(Swap { range, segment, replaced, stage, delay });
        self.finish_swap()
    }

    /// Gives a new file the arrival time of the segments that it replaces, or their age if it has
    /// no timestamps. Otherwise retention would count from each compaction and keep it longer.
    fn preserve_age(&self, range: ReplacedRange, replaced: &[Arc<Segment>], has_timestamps: bool) {
        let ends = replaced.iter().skip(1).map(|segment| segment.base).chain([range.end]);
        let ages = replaced.iter().zip(ends).map(|(old, end)| match has_timestamps {
            true => old.modified_ms(&self.files),
            false => old.newest_ms(&self.files, end),
        });
        let newest_ms = ages.collect::<io::Result<Vec<_>>>().map(|ages| ages.into_iter().max());
        let path = range.path(&self.dir, LOG, CLEANED);
        let kept = newest_ms.and_then(|newest_ms| match newest_ms.flatten() {
            Some(newest_ms) => self.files.fs().set_modified_ms(&path, newest_ms),
            None => Ok(()),
        });
        if let Err(error) = kept {
            tracing::warn!(
                path = %path.display(), %error,
                "cannot set the modification time of a compacted segment, so retention keeps it \
                 longer"
            );
        }
    }

    /// Completes the swap in progress, if any.
    pub(super) fn finish_swap(&mut self) -> Result<(), SegmentError> {
        let Some(mut swap) = self.swapping.take() else { return Ok(()) };
        let finished = self.run_swap_stages(&mut swap);
        if finished.is_err() {
            self.swapping = Some(swap);
        }
        finished
    }

    fn run_swap_stages(&mut self, swap: &mut Swap) -> Result<(), SegmentError> {
        if swap.stage == SwapStage::Intended {
            self.sync_own_dir()?;
            // Switch readers to the `*.swap` files now, because the old segments are about to be
            // renamed.
            self.publish_swap(swap);
            for old in &swap.replaced {
                for path in [&old.log, &old.index] {
                    self.files.removals().schedule_delete(&**self.files.fs(), path, swap.delay)?;
                }
                self.remove_trim_marker(old)?;
            }
            swap.stage = SwapStage::OldRemoved;
        }
        if swap.stage == SwapStage::OldRemoved {
            self.sync_own_dir()?;
            self.rename_into_place(swap)?;
            swap.stage = SwapStage::Renamed;
        }
        self.sync_own_dir()
    }

    /// Renames the new segment's files to their final names. The index goes second: a missing index
    /// is rebuilt, but an index of other batches would report them as damaged.
    fn rename_into_place(&self, swap: &mut Swap) -> Result<(), SegmentError> {
        let reader = Arc::clone(&self.reader);
        let mut view = reader.view_mut();
        let own = paths_of(&self.dir, swap.range.base);
        for (from, to) in swap.range.paths(&self.dir, SWAP).iter().zip(&own) {
            match self.files.fs().rename(from, to) {
                // An earlier attempt already renamed this file and then failed on the other.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                renamed => renamed.map_err(|e| write_error("cannot rename", from, e))?,
            }
        }
        let (base, holes) = (swap.segment.base, swap.segment.holes());
        let (interval_bytes, extent) = (swap.segment.interval_bytes(), swap.segment.known_extent());
        let named =
            Segment::with_paths(&self.files, base, own, interval_bytes, holes, Some(extent));
        let index = view.segments.partition_point(|segment| segment.base < base);
        assert!(
            Arc::ptr_eq(&view.segments[index], &swap.segment),
            "the compacted segment is not at index {index} of the log's segment list"
        );
        if !swap.segment.is_reusable() {
            named.forbid_reuse();
        }
        swap.segment.close_descriptors(&self.files);
        view.segments[index] = Arc::new(named);
        Ok(())
    }

    /// Replaces the old segments with the new one in the readers' segment list.
    fn publish_swap(&self, swap: &Swap) {
        let mut view = self.reader.view_mut();
        let start = view.segments.partition_point(|segment| segment.base < swap.range.base);
        let end = view.segments.partition_point(|segment| segment.base < swap.range.end);
        if view.segments.get(start).is_some_and(|first| Arc::ptr_eq(first, &swap.segment)) {
            return;
        }
        assert!(
            end - start == swap.replaced.len(),
            "a compacted segment replaces {} segments, expected {}",
            end - start,
            swap.replaced.len()
        );
        view.segments.splice(start..end, [Arc::clone(&swap.segment)]);
        swap.replaced.iter().for_each(|old| old.close_descriptors(&self.files));
    }

    /// Returns the segments that cover exactly `range`. Empty unless all of them are closed.
    fn segments_of(&self, range: ReplacedRange) -> Vec<Arc<Segment>> {
        let view = self.reader.view();
        let inside = |segment: &&Arc<Segment>| (range.base..range.end).contains(&segment.base);
        let found: Vec<_> = view.segments.iter().filter(inside).cloned().collect();
        let is_followed = view.segments.iter().any(|segment| segment.base == range.end);
        let starts_at_base = found.first().is_some_and(|first| first.base == range.base);
        let is_sealed = view.sealed_below == range.end;
        if starts_at_base && (is_followed || is_sealed) { found } else { Vec::new() }
    }

    fn swap_path(&self, range: ReplacedRange, kind: &str) -> PathBuf {
        range.path(&self.dir, kind, SWAP)
    }
}

/// Returns the offset range that a `*.log.swap` file replaces, or `None` for any other file.
pub(crate) fn swap_range_of(path: &Path) -> Option<Range<Offset>> {
    ReplacedRange::from_swap_file(path).map(|range| range.base..range.end)
}

/// Completes the swaps that the previous process committed to, and deletes its unfinished
/// `*.cleaned` files. Returns whether any file name changed.
pub(super) fn recover_swaps(
    files: &FileCache,
    dir: &Path,
    names: &[PathBuf],
) -> Result<bool, SegmentError> {
    let mut has_changed = false;
    for range in names.iter().filter_map(|name| ReplacedRange::from_swap_file(name)) {
        complete_swap(files, dir, range, names)?;
        has_changed = true;
    }
    let fs = &**files.fs();
    let with_extension = |ending: &'static str| {
        names.iter().filter(move |name| name.extension().is_some_and(|found| found == ending))
    };
    // Delete `*.cleaned` files last: their presence tells whether a `*.seek.swap` index belongs to
    // an uncommitted swap.
    for index in with_extension(SWAP).filter(|name| ReplacedRange::from_swap_file(name).is_none()) {
        has_changed |= recover_swap_index(fs, dir, index, names)?;
    }
    for name in with_extension(CLEANED) {
        remove_if_exists(fs, name)?;
        has_changed = true;
    }
    Ok(has_changed)
}

fn complete_swap(
    files: &FileCache,
    dir: &Path,
    range: ReplacedRange,
    names: &[PathBuf],
) -> Result<(), SegmentError> {
    let fs = &**files.fs();
    sync_dir(fs, dir)?;
    let is_inside = |base: Offset| (range.base..range.end).contains(&base);
    // A power loss can keep the index's last rename, and lose the log's. The old segments are gone
    // by then, so the index with the final name is the new one.
    let is_index_in_place =
        ![SWAP, CLEANED].iter().any(|it| names.contains(&range.path(dir, INDEX, it)))
            && !names.iter().filter_map(|path| super::log_segment::base_of(path)).any(is_inside);
    for path in names.iter().filter(|_| !is_index_in_place) {
        let base =
            super::log_segment::base_of(path).or_else(|| super::log_segment::index_base_of(path));
        if base.is_some_and(is_inside) {
            files.removals().schedule_delete(fs, path, Duration::ZERO)?;
        }
    }
    sync_dir(fs, dir)?;
    let [log, _] = paths_of(dir, range.base);
    let intent = range.path(dir, LOG, SWAP);
    fs.rename(&intent, &log).map_err(|error| write_error("cannot rename", &intent, error))?;
    tracing::debug!(path = %log.display(), "swapped in a compacted segment");
    Ok(())
}

/// Gives a `*.seek.swap` index its final name if its log file already has one. Deletes it instead
/// if the segment has an index, or if its log is still a `*.cleaned` file.
fn recover_swap_index(
    fs: &dyn FileSystem,
    dir: &Path,
    path: &Path,
    names: &[PathBuf],
) -> Result<bool, SegmentError> {
    let is_prepared = |name: &PathBuf| {
        let log = name.file_name().and_then(|name| name.to_str());
        let log = log.and_then(|name| name.strip_suffix(".log.cleaned"));
        log.is_some()
            && log == path.file_name().and_then(|i| i.to_str()?.strip_suffix(".seek.swap"))
    };
    let stem = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let Some(base) = stem.get(..20).and_then(|digits| digits.parse().ok()).map(Offset) else {
        return Ok(false);
    };
    if base < Offset::ZERO {
        return Ok(false);
    }
    let [log, index] = paths_of(dir, base);
    let exists =
        |path: &Path| fs.exists(path).map_err(|error| write_error("cannot stat", path, error));
    if exists(&log)? && !exists(&index)? && !names.iter().any(is_prepared) {
        fs.rename(path, &index).map_err(|error| write_error("cannot rename", path, error))?;
    } else {
        remove_if_exists(fs, path)?;
    }
    Ok(true)
}

/// Deletes what a [`CompactedWriter`] for these offsets has written.
pub(crate) fn discard_output(
    fs: &dyn FileSystem,
    dir: &Path,
    offsets: Range<Offset>,
) -> Result<(), SegmentError> {
    let range = ReplacedRange { base: offsets.start, end: offsets.end };
    range.paths(dir, CLEANED).iter().try_for_each(|path| remove_if_exists(fs, path))
}

fn discard(fs: &dyn FileSystem, dir: &Path, range: ReplacedRange) -> Result<(), SegmentError> {
    for state in [SWAP, CLEANED] {
        for path in range.paths(dir, state) {
            remove_if_exists(fs, &path)?;
        }
    }
    Ok(())
}
