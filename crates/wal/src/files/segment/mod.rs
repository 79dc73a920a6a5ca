//! A partition's segments on disk: Kafka-format `.log` files with 20-digit names, each with a
//! Tidelog index.
//!
//! There is one writer and any number of readers. A segment ends at the next segment's base offset.
//! The first append creates a partition's directory. No change is durable before
//! [`Segments::sync`], including the unlinks of [`Segments::open`]. The exceptions are
//! [`Segments::truncate`], [`Segments::reset`] and the removals, which are durable when they
//! return.

mod adopt_early_segment;
mod batch_scan;
mod damage_location;
mod log_segment;
mod open_truncate_delete;
mod raw_reads_for_repair;
mod read_region;
mod rebuild_index;
mod roll;
mod sendfile;
mod summaries;
mod swap_compacted;
mod timestamp_search;
mod trim_unused_tail;
mod unreadable_blocks;
mod verified_reader;
mod write;

#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::BTreeSet,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tidelog_journal::{
    env::{OpenMode, concurrently},
    error::{DiskError, Fatal},
};
use tidelog_types::{Entry, Offset};

use self::{
    log_segment::SegmentExtent,
    roll::{ActiveSegment, SegmentRun},
    swap_compacted::Swap,
    unreadable_blocks::{UnreadableBlocks, is_missing_or_unreadable},
};
use crate::{
    common::{
        config::LogSettings,
        fs_ops::{sync_dir, write_error},
    },
    files::file_cache::{FileCache, WriteHandle},
    formats::index::{IndexInterval, entry_position},
};

pub(crate) use self::{
    adopt_early_segment::AdoptOutcome,
    batch_scan::{Holes, batches_of, contains_records, header_at},
    log_segment::{base_of, paths_of},
    raw_reads_for_repair::DamagedInterval,
};
pub use self::{
    damage_location::DamageLocation,
    verified_reader::{Headers, SegmentReader},
};
pub(crate) use self::{
    log_segment::Segment,
    read_region::{FileRegion, REMOTE_READ_BYTES},
    roll::{RollTracker, SegmentLimits},
    summaries::{SegmentAge, SegmentInfo, roll_tracker},
    swap_compacted::{CompactedSegment, CompactedWriter, discard_output, swap_range_of},
    timestamp_search::{MaxTimestampCandidates, TimestampCandidates},
    verified_reader::{ReadRequest, SegmentRead},
    write::dirty_bytes_of,
};
pub use crate::common::fs_ops::{SegmentError, remove_dir};
#[cfg(not(test))]
use tidelog_journal::error::all_succeeded;

// Tests use a wrapper that can plant a bug by disabling one crash rule.
#[cfg(test)]
use crate::tests::planted_bugs::all_succeeded;

/// The settings for rolling and indexing a partition's segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentsConfig {
    /// The size at which a new segment is rolled. `segment.bytes`
    pub segment_bytes: u64,
    /// The span of record timestamps, in milliseconds, at which a new segment is rolled.
    /// `segment.ms`
    pub segment_ms: i64,
    /// The maximum random jitter subtracted from `segment_ms`. `segment.jitter.ms`
    pub segment_jitter_ms: i64,
    /// Bytes of batches between two entries of the index. `index.interval.bytes`
    pub index_interval_bytes: u32,
}

impl From<LogSettings> for SegmentsConfig {
    fn from(settings: LogSettings) -> SegmentsConfig {
        SegmentsConfig {
            segment_bytes: settings.segment_bytes,
            segment_ms: settings.segment_ms,
            segment_jitter_ms: settings.segment_jitter_ms,
            index_interval_bytes: settings.index_interval(),
        }
    }
}

/// The damage that [`Segments::open`] detected.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SegmentsReport {
    /// The ranges below the recovery point that are known to be unreadable. Damage inside a closed
    /// segment is detected only when it is read.
    pub damaged: Vec<Range<Offset>>,
}

/// The writer's handle to one partition's segments.
#[derive(Debug)]
pub struct Segments {
    files: Arc<FileCache>,
    dir: PathBuf,
    config: SegmentsConfig,
    reader: Arc<SegmentReader>,
    /// Segments that start below this offset may have been compacted.
    holes_below: Offset,
    /// The swap in progress, if a compacted segment is replacing older ones.
    swapping: Option<Swap>,
    /// Whether the next append must roll a new segment, because the last segment is sealed, damaged
    /// or cannot be appended to.
    must_roll: bool,
    dirty_files: Vec<(PathBuf, WriteHandle)>,
    dirty_dirs: BTreeSet<PathBuf>,
    /// A new segment whose first write failed on a full disk. Its file must be deleted before the
    /// recovery point advances, because its name would mark the end of the previous segment.
    incomplete_segment: Option<Arc<Segment>>,
    /// Whether unsynced files were closed, so that only a file-system-wide sync can make them
    /// durable.
    needs_sync_all: bool,
    /// The sync mark taken at the last write, for [`FileCache::is_synced_since`].
    write_mark: u64,
    /// An unreadable segment end that an append found, kept until the spill thread reports it.
    unreadable_end: Option<UnreadableEnd>,
    /// The last segment's file, if it may have stale bytes after its batches: it was recycled, or a
    /// write to it or its index failed.
    oversized_last: Option<PathBuf>,
    /// The segments whose files still have to be trimmed to the end of their batches.
    untrimmed: Vec<Arc<Segment>>,
}

/// The unreadable end of a segment's log or index file, which forced a new segment to be rolled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnreadableEnd {
    pub(crate) file: PathBuf,
    /// The offsets in the unreadable block. `None` for an index, which can be rebuilt.
    pub(crate) offsets: Option<Range<Offset>>,
}

impl Segments {
    /// Appends batches whose offsets are already assigned. Skips batches that are already in the
    /// segments, so the call can be repeated after a retriable error without losing what was
    /// written.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub fn append(&mut self, entries: &[Entry]) -> Result<(), SegmentError> {
        self.append_after_damage(entries, Offset::ZERO)
    }

    /// Appends batches that follow a damaged range, which ends at `damaged_below`. A gap that
    /// contains the end of this range is not a compaction hole, so no segment covers it.
    pub(crate) fn append_after_damage(
        &mut self,
        entries: &[Entry],
        damaged_below: Offset,
    ) -> Result<(), SegmentError> {
        let end = self.end_offset();
        let new = entries.partition_point(|entry| entry.batch_header().next_offset() <= end);
        let entries = &entries[new..];
        let Some(first) = entries.first() else { return Ok(()) };
        assert!(
            first.batch_header().base_offset >= end,
            "a batch at offset {} overlaps the segments, which end at {end}",
            first.batch_header().base_offset
        );
        self.finish_swap()?;
        self.remove_incomplete()?;
        let limits = SegmentLimits {
            holes_below: self.holes_below,
            damaged_below,
            ..SegmentLimits::new(&self.config, &self.dir)
        };
        let active = self.active()?;
        let runs = roll::runs(active, end, entries, &limits);
        self.files.rolls.fetch_add(runs.len() - 1, Ordering::Relaxed);
        for run in runs {
            self.write_run(&run)?;
        }
        Ok(())
    }

    /// Syncs everything modified since the last call: first the files, then their directories.
    ///
    /// # Errors
    /// [`SegmentError::Fatal`] if any sync fails.
    pub fn sync(&mut self) -> Result<(), SegmentError> {
        self.finish_swap()?;
        self.remove_incomplete()?;
        let wants_sync_all = self.wants_sync_all();
        if wants_sync_all {
            self.files.sync_file_system(&self.dir)?;
        }
        if wants_sync_all || self.files.is_synced_since(self.write_mark) {
            self.dirty_files.clear();
            self.dirty_dirs.clear();
            self.needs_sync_all = false;
            return Ok(());
        }
        assert!(!self.needs_sync_all, "closed segment files need a sync of the file system");
        self.sync_files()?;
        // Sync the deepest directories first. An entry is durable only once all its parent
        // directories are too.
        while let Some(dir) = self.dirty_dirs.last() {
            sync_dir(&**self.files.fs(), dir)?;
            self.dirty_dirs.pop_last();
        }
        Ok(())
    }

    /// Syncs several partitions: with one sync of the file system if that is cheaper, and otherwise
    /// `in_flight_max` at once. No other thread may be changing segments.
    pub(crate) fn sync_together(
        all: Vec<&mut Segments>,
        mut in_flight_max: usize,
    ) -> Result<(), DiskError> {
        let Some(files) = all.first().map(|first| Arc::clone(&first.files)) else { return Ok(()) };
        if let Some(dirty) = all.iter().find(|segments| segments.wants_sync_all()) {
            files.sync_all(&dirty.dir)?;
            in_flight_max = 1; // little is left to do
        }
        let sync = |segments: &mut Segments| Ok(segments.sync()?);
        all_succeeded(concurrently(&**files.fs(), in_flight_max, all, sync)).map(drop)
    }

    /// Returns whether a sync of the whole file system should cover the unsynced changes.
    fn wants_sync_all(&self) -> bool {
        let is_dirty = !self.dirty_dirs.is_empty() || !self.dirty_files.is_empty();
        !self.files.is_synced_since(self.write_mark)
            && (self.needs_sync_all || (is_dirty && self.files.prefers_sync_all(&self.dir)))
    }

    /// Closes the last segment, so that it can be compacted. The next append rolls a new one. A
    /// restart reopens it, and so does a truncation of its batches.
    ///
    /// # Errors
    /// See [`SegmentError`].
    pub(crate) fn seal(&mut self) -> Result<(), SegmentError> {
        self.finish_swap()?;
        self.close_last()?;
        self.must_roll = true;
        let (mut view, end) = (self.reader.view_mut(), self.end_offset());
        assert!(
            view.sealed_below <= end,
            "segments are sealed up to offset {}, but end at {end}",
            view.sealed_below
        );
        view.sealed_below = end;
        Ok(())
    }

    /// Takes the unreadable segment end that the last append found, if any.
    pub(crate) fn take_unreadable_end(&mut self) -> Option<UnreadableEnd> {
        self.unreadable_end.take()
    }

    /// Declares that offset gaps below `below` are compaction holes, not damage.
    pub(crate) fn expect_holes(&mut self, below: Offset) {
        if below > self.holes_below {
            self.holes_below = below;
            if let Some(last) = self.last().filter(|last| last.base < below) {
                last.allow_holes();
            }
        }
    }

    /// Changes the segment settings, effective from the next batch.
    pub fn set_config(&mut self, config: SegmentsConfig) {
        self.config = config;
    }

    /// Returns the offset after the last batch.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.reader.end_offset()
    }

    /// Returns the first offset that the segments still hold.
    #[must_use]
    pub fn start_offset(&self) -> Offset {
        self.reader.start_offset()
    }

    /// Returns the total size of all segments.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.reader.bytes()
    }

    /// Returns the shared handle for reading these segments.
    #[must_use]
    pub fn reader(&self) -> Arc<SegmentReader> {
        Arc::clone(&self.reader)
    }

    fn active(&self) -> Result<Option<ActiveSegment>, SegmentError> {
        // Never append to a pinned early file, because WAL frames still need its bytes.
        let is_pinned = self.last().is_some_and(|last| last.is_pinned());
        let active = match self.must_roll || is_pinned {
            true => Ok(None),
            false => self.reader.active(&self.files, &self.config),
        };
        active.map_err(|error| {
            write_error("cannot read the last segment in the directory", &self.dir, error)
        })
    }

    fn last(&self) -> Option<Arc<Segment>> {
        self.reader.view().segments.last().cloned()
    }

    fn segment(&self, base: Offset, extent: Option<SegmentExtent>) -> Segment {
        let interval_bytes = self.config.index_interval_bytes;
        let holes = if base < self.holes_below { Holes::Allowed } else { Holes::None };
        Segment::new(&self.files, &self.dir, base, interval_bytes, holes, extent)
    }

    fn write_run(&mut self, run: &SegmentRun<'_>) -> Result<(), SegmentError> {
        let last = self.last().filter(|_| run.roll_at.is_none());
        let appends_to_last = match &last {
            Some(last) => self.can_append(last)?,
            None => false,
        };
        let segment = match last.filter(|_| appends_to_last) {
            Some(last) => last,
            None => {
                let first = run.entries[0].batch_header().base_offset;
                let end = self.end_offset();
                let base = if first <= self.holes_below { end.min(first) } else { first };
                self.roll_segment(run.roll_at.unwrap_or(base))?
            }
        };
        let extent = segment.known_extent();
        let may_be_oversized = self.may_be_oversized(&segment);
        self.open_for_write(&segment.log)?;
        let log = &*self.dirty_files[self.dirty_files.len() - 1].1.file;
        let write = || {
            // An earlier write on a full disk may have left a partial batch; remove it.
            if !may_be_oversized && log.len()? != extent.bytes() {
                log.set_len(extent.bytes())?;
            }
            write::write_entries(&self.files, &segment.log, log, extent.bytes(), run.entries)
        };
        if let Err(error) = write() {
            // Remove the partial batch to free its space. If that fails, remember that the file is
            // oversized.
            if !may_be_oversized && log.set_len(extent.bytes()).is_err() {
                self.oversized_last = Some(segment.log.clone());
            }
            return Err(write_error("cannot write", &segment.log, error));
        }
        let published = self.publish_run(&segment, run.entries, !appends_to_last);
        published.inspect_err(|_| self.oversized_last = Some(segment.log.clone()))
    }

    /// Indexes batches that are already in a segment's file, and makes them visible to readers.
    fn publish_run(
        &mut self,
        segment: &Arc<Segment>,
        entries: &[Entry],
        is_new: bool,
    ) -> Result<(), SegmentError> {
        let extent = segment.known_extent();
        let mut complete = Vec::new();
        let mut open = add_entries(extent.open, entries, &self.config, &mut complete);
        if open.bytes > 0 {
            // Index the remaining batches even if they are few, because a corrupt leader epoch goes
            // undetected in batches without an index entry.
            complete.push(open);
            open = open.following();
        }
        self.publish(segment, &complete, open)?;
        if let Some(first) = entries.iter().find_map(|it| roll::timestamp_of(&it.batch_header())) {
            segment.appended_timestamp_ms.get_or_init(|| first);
        }
        if is_new {
            segment.set_first_timestamp_ms(roll::timestamp_of(&entries[0].batch_header()));
            self.reader.view_mut().segments.push(Arc::clone(segment));
            self.incomplete_segment = None;
            self.must_roll = false;
        }
        self.reader.set_end(open.next);
        self.write_mark = self.files.write_mark();
        if self.files.has_too_many_writers() {
            self.close_files()?;
        }
        Ok(())
    }

    /// Opens the last segment's files, and returns whether they can be appended to. Nothing is
    /// appended after an unreadable block.
    fn can_append(&mut self, segment: &Segment) -> Result<bool, SegmentError> {
        let log = (&segment.log, &segment.unreadable, segment.known_extent().bytes());
        Ok(self.can_write(segment, log)? && self.can_append_index(segment)?)
    }

    /// Opens a segment's index, and returns whether it can be appended to.
    fn can_append_index(&mut self, segment: &Segment) -> Result<bool, SegmentError> {
        let end = entry_position(segment.known_extent().entries);
        self.can_write(segment, (&segment.index, &segment.unreadable_index, end))
    }

    /// Opens one of a segment's files, and returns whether it can be written from position `end`
    /// on.
    fn can_write(
        &mut self,
        segment: &Segment,
        (path, unreadable, end): (&PathBuf, &UnreadableBlocks, u64),
    ) -> Result<bool, SegmentError> {
        if self.dirty_files.iter().any(|(touched, _)| touched == path) {
            return Ok(true);
        }
        let opened = self.files.write(path, OpenMode::Write);
        let checked = opened.and_then(|handle| {
            let can_append = unreadable.can_append(&*handle.file, end)?;
            self.dirty_files.push((path.clone(), handle));
            Ok(can_append)
        });
        match checked {
            Err(error) if !is_missing_or_unreadable(&error) => {
                Err(write_error("cannot open", path, error))
            }
            Ok(true) => Ok(true),
            Ok(false) | Err(_) => {
                let is_log = *path == segment.log;
                let offsets = is_log.then(|| segment.last_block(&self.files));
                self.unreadable_end = Some(UnreadableEnd { file: path.clone(), offsets });
                Ok(false)
            }
        }
    }

    /// Closes the last segment and rolls a new one at `base`, with a recycled file if possible.
    fn roll_segment(&mut self, base: Offset) -> Result<Arc<Segment>, SegmentError> {
        let segment = self.prepare_segment(base)?;
        self.reuse_file(&segment);
        Ok(segment)
    }

    /// Closes the last segment and prepares a new one at `base`, without creating its file.
    fn prepare_segment(&mut self, base: Offset) -> Result<Arc<Segment>, SegmentError> {
        self.close_last()?;
        self.sync_files()?;
        self.create_dir()?;
        let segment = Arc::new(self.segment(base, Some(SegmentExtent::empty(base))));
        self.incomplete_segment = Some(Arc::clone(&segment));
        Ok(segment)
    }

    /// Creates the partition's directory if it is missing.
    pub(crate) fn create_dir(&mut self) -> Result<(), SegmentError> {
        let created = self.files.fs().create_dir_all(&self.dir);
        created.map_err(|error| write_error("cannot create", &self.dir, error))?;
        // The partition's directory and its ancestors up to the data directory all need a sync.
        self.dirty_dirs.extend(self.dir.ancestors().take(4).map(Path::to_owned));
        self.write_mark = self.files.write_mark();
        Ok(())
    }

    /// Gives a new segment a recycled file, if there is one of about the previous segment's size. A
    /// small segment would leave most of a large file unused.
    fn reuse_file(&mut self, segment: &Segment) {
        let Some(last) = self.last() else { return };
        let fs = &**self.files.fs();
        let Ok(bytes) = last.bytes(&self.files) else { return };
        let taken = self.files.recycled_segments().take(fs, &self.dir, bytes);
        let mut unusable = taken.unusable;
        if let Some(recycled) = taken.reusable {
            match fs.rename(&recycled, &segment.log) {
                Ok(()) => self.oversized_last = Some(segment.log.clone()),
                Err(_) => unusable.push(recycled),
            }
        }
        for path in unusable {
            self.files.removals().add(path, Duration::ZERO);
        }
    }

    fn remove_incomplete(&mut self) -> Result<(), SegmentError> {
        if let Some(incomplete) = self.incomplete_segment.take() {
            self.dirty_files
                .retain(|(path, _)| *path != incomplete.log && *path != incomplete.index);
            self.dirty_dirs.insert(self.dir.clone());
            self.write_mark = self.files.write_mark();
            let removed = self.unlink(&incomplete);
            if removed.is_err() {
                self.incomplete_segment = Some(incomplete);
            }
            return removed;
        }
        Ok(())
    }

    fn publish(
        &mut self,
        segment: &Segment,
        complete: &[IndexInterval],
        open: IndexInterval,
    ) -> Result<(), SegmentError> {
        let mut index = None;
        if !complete.is_empty() {
            self.open_for_write(&segment.index)?;
            if segment.known_extent().entries == 0 {
                self.dirty_dirs.insert(self.dir.clone());
            }
            index = self.dirty_files.last().map(|(_, handle)| &*handle.file);
        }
        let published = segment.publish(index, complete, open);
        published.map_err(|error| write_error("cannot write", &segment.index, error))
    }

    /// Moves the file to the end of the dirty files, opening it for writing if necessary.
    fn open_for_write(&mut self, path: &Path) -> Result<(), SegmentError> {
        let entry = match self.dirty_files.iter().position(|(touched, _)| touched == path) {
            Some(index) => self.dirty_files.remove(index),
            None => {
                let opened = self.files.write(path, OpenMode::CreateOrOpen);
                let handle = opened.map_err(|error| write_error("cannot open", path, error))?;
                (path.to_owned(), handle)
            }
        };
        self.dirty_files.push(entry);
        self.write_mark = self.files.write_mark();
        Ok(())
    }

    /// Closes the files open for writing. They are synced now, unless a file-system-wide sync can
    /// cover them later.
    fn close_files(&mut self) -> Result<(), SegmentError> {
        if !self.files.fs().can_sync_all(&self.dir) {
            return self.sync_files();
        }
        self.needs_sync_all |= !self.dirty_files.is_empty();
        self.dirty_files.clear();
        Ok(())
    }

    fn sync_files(&mut self) -> Result<(), SegmentError> {
        for (path, handle) in self.dirty_files.drain(..) {
            handle.file.sync().map_err(|error| Fatal::new("cannot sync", &path, error))?;
        }
        Ok(())
    }

    fn sync_own_dir(&self) -> Result<(), SegmentError> {
        match self.files.fs().exists(&self.dir) {
            Ok(false) => Ok(()),
            _ => sync_dir(&**self.files.fs(), &self.dir),
        }
    }
}

fn add_entries(
    mut open: IndexInterval,
    entries: &[Entry],
    config: &SegmentsConfig,
    complete: &mut Vec<IndexInterval>,
) -> IndexInterval {
    for entry in entries {
        assert!(
            entry.batch_header().base_offset >= open.next,
            "a batch at offset {} overlaps the previous one, which ends at {}",
            entry.batch_header().base_offset,
            open.next
        );
        open.add(&entry.header, &entry.batch_header());
        if open.bytes >= u64::from(config.index_interval_bytes) {
            complete.push(open);
            open = open.following();
        }
    }
    open
}
