//! One partition on disk: Kafka's `.log` files with 20-digit names, each with an index of ours.
//!
//! One writer, many readers. A segment ends where the next one's name begins. A partition has no
//! directory before its first append. Nothing is durable before [`Segments::sync`], what
//! [`Segments::open`] unlinked included; only [`Segments::cut`], [`Segments::reset`] and the
//! removals are durable when they return.

mod batches;
mod damaged;
mod disk;
mod early;
mod ends;
mod file;
mod long;
mod lost;
mod pieces;
mod plan;
mod reader;
mod rebuild;
mod region;
mod sendable;
mod swap;
mod times;
mod whereabouts;
mod write;

#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::BTreeSet,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tidelog_types::{Entry, Offset};

pub(crate) use self::{
    batches::{Holes, batches_of, header_at, hold_records, is_whole},
    damaged::DamagedInterval,
    disk::{remove_dirs, remove_if_there, sync_error, write_error},
    early::Adopted,
    file::{base_of, paths_of},
};
use self::{
    disk::sync_dir,
    file::Extent,
    lost::{LostBlocks, is_lost},
    plan::{Active, Run},
    swap::Swap,
};
pub use self::{
    disk::{SegmentError, remove_dir},
    reader::{Headers, SegmentReader},
    whereabouts::Whereabouts,
};
pub(crate) use self::{
    file::Segment,
    pieces::filling,
    plan::{Filling, SegmentLimits},
    reader::{SegmentRead, Take},
    region::Region,
    swap::{Compacted, CompactedWriter, intended_by},
    times::{Candidates, LatestCandidates},
};
use tidelog_journal::{env::Open, error::Fatal};

use crate::{
    config::LogSettings,
    files::file_cache::{FileCache, WriteHandle},
    index::{Interval, entry_position},
};

/// What a partition's segments are like.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentsConfig {
    /// Bytes at which a segment is closed and the next one begun. `segment.bytes`
    pub segment_bytes: u64,
    /// Milliseconds of records at which it is. `segment.ms`
    pub segment_ms: i64,
    /// Milliseconds by which that is less, at random. `segment.jitter.ms`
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

/// What [`Segments::open`] found.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SegmentsReport {
    /// Offsets below the recovery point that are known to be unreadable. Damage inside of a closed
    /// segment shows when it is read.
    pub damaged: Vec<Range<Offset>>,
}

/// One partition's segments, for the one that writes them.
#[derive(Debug)]
pub struct Segments {
    files: Arc<FileCache>,
    dir: PathBuf,
    config: SegmentsConfig,
    reader: Arc<SegmentReader>,
    /// Segments that begin below may have been compacted.
    holes_below: Offset,
    /// A compacted segment that is taking the place of others.
    swapping: Option<Swap>,
    /// The last segment's end cannot be written to: it is damaged, or others must follow it.
    must_roll: bool,
    touched: Vec<(PathBuf, WriteHandle)>,
    touched_dirs: BTreeSet<PathBuf>,
    /// A segment that was begun and, because the disk was full, is not one yet. Its file must go
    /// before the recovery point rises: its name would end the segment in front of it.
    begun: Option<Arc<Segment>>,
    /// Files were closed that only a sync of everything covers.
    owes_sync_all: bool,
    /// When the last write was, for [`FileCache::is_synced_since`].
    write_mark: u64,
    /// Until somebody asks.
    lost_end: Option<LostEnd>,
    /// The last segment's file, if it goes on behind the batches with what is no part of the log:
    /// it was used before, or a write to it or its index failed.
    long_last: Option<PathBuf>,
    /// Segments whose files are to be cut to their batches.
    untrimmed: Vec<Arc<Segment>>,
}

/// The end of a segment's file that the disk cannot read, so that the log went on in a new segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LostEnd {
    pub(crate) file: PathBuf,
    /// What lies there; `None` for an index, which is made anew.
    pub(crate) offsets: Option<Range<Offset>>,
}

impl Segments {
    /// Appends placed batches. Those that are here already are passed over, so that the same call
    /// may be made again after an error that allows it: what was written until then stays.
    ///
    /// # Errors
    /// As [`SegmentError`] says.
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
        let new = entries.partition_point(|entry| entry.facts().next_offset() <= end);
        let entries = &entries[new..];
        let Some(first) = entries.first() else { return Ok(()) };
        assert!(first.facts().base_offset >= end, "a batch overlaps the segments' end");
        self.finish_swap()?;
        self.remove_begun()?;
        let limits = SegmentLimits {
            holes_below: self.holes_below,
            damaged_below,
            ..SegmentLimits::new(&self.config, &self.dir)
        };
        let active = self.active()?;
        for run in plan::runs(active, end, entries, &limits) {
            self.write_run(&run)?;
        }
        Ok(())
    }

    /// Makes everything durable that was touched since the last call: files, then names.
    ///
    /// # Errors
    /// [`SegmentError::Fatal`] for any error of a sync.
    pub fn sync(&mut self) -> Result<(), SegmentError> {
        self.finish_swap()?;
        self.remove_begun()?;
        let is_clean = self.touched_dirs.is_empty() && self.touched.is_empty();
        if is_clean && !self.owes_sync_all {
            return Ok(());
        }
        if !self.files.is_synced_since(self.write_mark)
            && (self.owes_sync_all || self.files.prefers_sync_all(&self.dir))
        {
            self.files.sync_all(&self.dir)?;
        }
        if self.files.is_synced_since(self.write_mark) {
            self.touched.clear();
            self.touched_dirs.clear();
            self.owes_sync_all = false;
            return Ok(());
        }
        self.sync_files()?;
        // The names of the deepest directories first: a name is only as durable as those above.
        while let Some(dir) = self.touched_dirs.last() {
            sync_dir(&**self.files.fs(), dir)?;
            self.touched_dirs.pop_last();
        }
        Ok(())
    }

    /// What the last append could not go on with, if there was such an end.
    pub(crate) fn take_lost_end(&mut self) -> Option<LostEnd> {
        self.lost_end.take()
    }

    /// Offsets that are missing below never were there.
    pub(crate) fn expect_holes(&mut self, below: Offset) {
        if below > self.holes_below {
            self.holes_below = below;
            if let Some(last) = self.last().filter(|last| last.base < below) {
                last.allow_holes();
            }
        }
    }

    /// What segments are like from the next batch on.
    pub fn set_config(&mut self, config: SegmentsConfig) {
        self.config = config;
    }

    /// The offset behind the last batch.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.reader.end_offset()
    }

    /// First offset that is still here.
    #[must_use]
    pub fn start_offset(&self) -> Offset {
        self.reader.start_offset()
    }

    /// Bytes of all segments.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.reader.bytes()
    }

    /// For those who read.
    #[must_use]
    pub fn reader(&self) -> Arc<SegmentReader> {
        Arc::clone(&self.reader)
    }

    fn active(&self) -> Result<Option<Active>, SegmentError> {
        // Nothing else is written to a file that frames of the WAL need.
        let is_held = self.last().is_some_and(|last| last.is_held());
        let active = match self.must_roll || is_held {
            true => Ok(None),
            false => self.reader.active(&self.files, &self.config),
        };
        active.map_err(|error| write_error("cannot read the last segment of", &self.dir, error))
    }

    fn last(&self) -> Option<Arc<Segment>> {
        self.reader.view().segments.last().cloned()
    }

    fn segment(&self, base: Offset, extent: Option<Extent>) -> Segment {
        let interval_bytes = self.config.index_interval_bytes;
        let holes = if base < self.holes_below { Holes::Allowed } else { Holes::None };
        Segment::new(&self.files, &self.dir, base, interval_bytes, holes, extent)
    }

    fn write_run(&mut self, run: &Run<'_>) -> Result<(), SegmentError> {
        let last = self.last().filter(|_| run.begins.is_none());
        let goes_on = match &last {
            Some(last) => self.can_go_on(last)?,
            None => false,
        };
        let segment = match last.filter(|_| goes_on) {
            Some(last) => last,
            None => {
                let first = run.entries[0].facts().base_offset;
                let end = self.end_offset();
                let base = if first <= self.holes_below { end.min(first) } else { first };
                self.begin_segment(run.begins.unwrap_or(base))?
            }
        };
        let extent = segment.known_extent();
        let may_be_long = self.may_be_long(&segment);
        self.handle(&segment.log)?;
        let log = &*self.touched[self.touched.len() - 1].1.file;
        let write = || {
            // A disk that was full may have left part of a batch.
            if !may_be_long && log.len()? != extent.bytes() {
                log.set_len(extent.bytes())?;
            }
            write::write_entries(&self.files, &segment.log, log, extent.bytes(), run.entries)
        };
        if let Err(error) = write() {
            // Part of a batch only takes room. Where it stays, the file is long.
            if !may_be_long && log.set_len(extent.bytes()).is_err() {
                self.long_last = Some(segment.log.clone());
            }
            return Err(write_error("cannot write", &segment.log, error));
        }
        let published = self.publish_run(&segment, run.entries, !goes_on);
        published.inspect_err(|_| self.long_last = Some(segment.log.clone()))
    }

    /// Makes batches that lie in a segment's file a part of the log.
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
            // However few they are: what no entry covers could lose its leader epoch unnoticed.
            complete.push(open);
            open = open.following();
        }
        self.publish(segment, &complete, open)?;
        if is_new {
            segment.set_first_timestamp_ms(plan::timestamp_of(&entries[0].facts()));
            self.reader.view_mut().segments.push(Arc::clone(segment));
            self.begun = None;
            self.must_roll = false;
        }
        self.reader.set_end(open.next);
        self.write_mark = self.files.write_mark();
        if self.files.is_short_of_writers() {
            self.close_files()?;
        }
        Ok(())
    }

    /// Opens the last segment's files; whether more can be written to them. A log does not go on
    /// behind a block that cannot be read.
    fn can_go_on(&mut self, segment: &Segment) -> Result<bool, SegmentError> {
        let log = (&segment.log, &segment.lost, segment.known_extent().bytes());
        Ok(self.can_write(segment, log)? && self.can_index(segment)?)
    }

    /// The same for the index alone.
    fn can_index(&mut self, segment: &Segment) -> Result<bool, SegmentError> {
        let end = entry_position(segment.known_extent().entries);
        self.can_write(segment, (&segment.index, &segment.lost_index, end))
    }

    /// Whether a file of a segment can be written to from `end` on.
    fn can_write(
        &mut self,
        segment: &Segment,
        (path, lost, end): (&PathBuf, &LostBlocks, u64),
    ) -> Result<bool, SegmentError> {
        if self.touched.iter().any(|(touched, _)| touched == path) {
            return Ok(true);
        }
        let opened = self.files.write(path, Open::Write);
        let looked = opened.and_then(|handle| {
            let can_go_on = lost.can_go_on(&*handle.file, end)?;
            self.touched.push((path.clone(), handle));
            Ok(can_go_on)
        });
        match looked {
            Err(error) if !is_lost(&error) => Err(write_error("cannot open", path, error)),
            Ok(true) => Ok(true),
            Ok(false) | Err(_) => {
                let is_log = *path == segment.log;
                let offsets = is_log.then(|| segment.last_block(&self.files));
                self.lost_end = Some(LostEnd { file: path.clone(), offsets });
                Ok(false)
            }
        }
    }

    /// Closes the files of the last segment and begins one behind it.
    fn begin_segment(&mut self, base: Offset) -> Result<Arc<Segment>, SegmentError> {
        let segment = self.prepare_segment(base)?;
        self.reuse_file(&segment);
        Ok(segment)
    }

    /// The same without a file.
    fn prepare_segment(&mut self, base: Offset) -> Result<Arc<Segment>, SegmentError> {
        self.close_last()?;
        self.sync_files()?;
        let fs = Arc::clone(self.files.fs());
        fs.create_dir_all(&self.dir)
            .map_err(|error| write_error("cannot create", &self.dir, error))?;
        // Its name, its topic's, and that of the directory of all topics.
        self.touched_dirs.extend(self.dir.ancestors().take(4).map(Path::to_owned));
        let segment = Arc::new(self.segment(base, Some(Extent::empty(base))));
        self.begun = Some(Arc::clone(&segment));
        Ok(segment)
    }

    /// Gives a segment a file that was used before, if there is one and the segment in front of it
    /// was as large: of a small one most would lie idle.
    fn reuse_file(&mut self, segment: &Segment) {
        let Some(last) = self.last() else { return };
        let fs = &**self.files.fs();
        let Ok(bytes) = last.bytes(&self.files) else { return };
        let taken = self.files.spares().take(fs, &self.dir, bytes);
        let mut unusable = taken.unusable;
        if let Some(spare) = taken.used {
            match fs.rename(&spare, &segment.log) {
                Ok(()) => self.long_last = Some(segment.log.clone()),
                Err(_) => unusable.push(spare),
            }
        }
        for path in unusable {
            self.files.removals().add(path, Duration::ZERO);
        }
    }

    fn remove_begun(&mut self) -> Result<(), SegmentError> {
        if let Some(begun) = self.begun.take() {
            self.touched.retain(|(path, _)| *path != begun.log && *path != begun.index);
            self.touched_dirs.insert(self.dir.clone());
            self.write_mark = self.files.write_mark();
            let removed = self.unlink(&begun);
            if removed.is_err() {
                self.begun = Some(begun);
            }
            return removed;
        }
        Ok(())
    }

    fn publish(
        &mut self,
        segment: &Segment,
        complete: &[Interval],
        open: Interval,
    ) -> Result<(), SegmentError> {
        let mut index = None;
        if !complete.is_empty() {
            self.handle(&segment.index)?;
            if segment.known_extent().entries == 0 {
                self.touched_dirs.insert(self.dir.clone());
            }
            index = self.touched.last().map(|(_, handle)| &*handle.file);
        }
        let published = segment.publish(index, complete, open);
        published.map_err(|error| write_error("cannot write", &segment.index, error))
    }

    /// Makes the file the last of those touched, opened if it was not among them.
    fn handle(&mut self, path: &Path) -> Result<(), SegmentError> {
        let found = match self.touched.iter().position(|(touched, _)| touched == path) {
            Some(at) => self.touched.remove(at),
            None => {
                let opened = self.files.write(path, Open::CreateOrOpen);
                let handle = opened.map_err(|error| write_error("cannot open", path, error))?;
                (path.to_owned(), handle)
            }
        };
        self.touched.push(found);
        self.write_mark = self.files.write_mark();
        Ok(())
    }

    /// Closes what is open for writing: a sync of everything covers it later, or it is synced now.
    fn close_files(&mut self) -> Result<(), SegmentError> {
        if !self.files.fs().can_sync_all(&self.dir) {
            return self.sync_files();
        }
        self.owes_sync_all |= !self.touched.is_empty();
        self.touched.clear();
        Ok(())
    }

    fn sync_files(&mut self) -> Result<(), SegmentError> {
        for (path, handle) in self.touched.drain(..) {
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
    mut open: Interval,
    entries: &[Entry],
    config: &SegmentsConfig,
    complete: &mut Vec<Interval>,
) -> Interval {
    for entry in entries {
        assert!(entry.facts().base_offset >= open.next, "batches follow each other");
        open.add(&entry.header, &entry.facts());
        if open.bytes >= u64::from(config.index_interval_bytes) {
            complete.push(open);
            open = open.following();
        }
    }
    open
}
