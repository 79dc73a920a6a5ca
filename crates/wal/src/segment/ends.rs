//! Where a partition's segments begin and end: opened, cut, reset, dropped, removed.

use std::{
    collections::BTreeSet,
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tidelog_journal::{env::Open, error::Fatal};
use tidelog_types::Offset;

use super::{
    SegmentReader, Segments, SegmentsConfig, SegmentsReport,
    batches::{LogFile, Stop, walk},
    disk::{SegmentError, remove_if_there, write_error},
    file::{Extent, Segment, base_of, index_base_of, long_base_of},
    long::start_of_lost_end,
    lost::{is_lost, set_len},
    swap::settle_swaps,
};
use crate::{
    early::EarlyFile,
    files::{
        file_cache::{FileCache, WriteHandle},
        removals::is_doomed,
    },
    index::{Interval, entry_position},
    retention::SegmentAge,
};

/// Where a segment ends that was cut.
#[derive(Debug, Clone, Copy)]
struct CutEnd {
    /// Where its batches end.
    offset: Offset,
    /// Whether more can be written there.
    can_go_on: bool,
}

/// The base offsets that a partition's directory names.
#[derive(Debug, Default)]
struct Listed {
    /// Of the segments that stay, in order.
    bases: Vec<Offset>,
    /// Of those that are marked.
    long: BTreeSet<Offset>,
    /// Of indexes that had no log.
    orphans: BTreeSet<Offset>,
}

impl Segments {
    /// Opens what lies in `dir`, cut to `recovery_point` and without what lies wholly below
    /// `log_start`; that is durable before the next [`Segments::sync`] returns, so before the
    /// recovery point can rise. Reads the names and the last segment's end; of another segment only
    /// if it is marked, or the next one's log is gone. Afterwards the end is `recovery_point`,
    /// whatever is missing below it.
    ///
    /// # Errors
    /// As [`SegmentError`] says.
    pub fn open(
        files: &Arc<FileCache>,
        dir: &Path,
        recovery_point: Offset,
        log_start: Offset,
        config: SegmentsConfig,
    ) -> Result<(Segments, SegmentsReport), SegmentError> {
        Segments::open_compacted(files, dir, recovery_point, log_start, Offset::ZERO, config)
    }

    /// The same where segments that begin below `holes_below` may have been compacted. A swap that
    /// an earlier process began is completed first, and what it only prepared is removed.
    ///
    /// # Errors
    /// As [`SegmentError`] says.
    pub fn open_compacted(
        files: &Arc<FileCache>,
        dir: &Path,
        recovery_point: Offset,
        log_start: Offset,
        holes_below: Offset,
        config: SegmentsConfig,
    ) -> Result<(Segments, SegmentsReport), SegmentError> {
        let ends = (recovery_point, log_start, holes_below);
        Segments::open_early(files, dir, ends, config, &[], &[])
    }

    /// The same where frames of the WAL need some early files: segments may be among them, and stay
    /// as they are. `damaged` is what the checkpoint names.
    ///
    /// # Errors
    /// As [`SegmentError`] says.
    pub(crate) fn open_early(
        files: &Arc<FileCache>,
        dir: &Path,
        (recovery_point, log_start, holes_below): (Offset, Offset, Offset),
        config: SegmentsConfig,
        early: &[Arc<EarlyFile>],
        damaged: &[Range<Offset>],
    ) -> Result<(Segments, SegmentsReport), SegmentError> {
        assert!(log_start <= recovery_point, "a log starts behind its recovery point");
        let reader = SegmentReader::new(Arc::clone(files), log_start, recovery_point);
        let mut segments = Segments {
            files: Arc::clone(files),
            dir: dir.to_owned(),
            config,
            reader: Arc::new(reader),
            holes_below,
            swapping: None,
            must_roll: false,
            touched: Vec::new(),
            touched_dirs: BTreeSet::new(),
            begun: None,
            owes_sync_all: false,
            write_mark: 0,
            lost_end: None,
            long_last: None,
            untrimmed: Vec::new(),
        };
        let mut report = SegmentsReport::default();
        let Listed { bases, long, orphans } = segments.remove_outside(log_start, recovery_point)?;
        let first = bases.first().copied().unwrap_or(recovery_point);
        if first > log_start {
            report.damaged.push(log_start..first);
        }
        let Some((&last, closed)) = bases.split_last() else { return Ok((segments, report)) };
        for (base, next) in closed.iter().zip(&bases[1..]) {
            let segment = Arc::new(segments.segment(*base, None));
            if long.contains(base) {
                segments.find_early(&segment, early)?;
                segment.set_marked(true);
                let believed_end = |(_, last): (u64, Interval)| {
                    start_of_lost_end(damaged, *base, *next).max(last.next)
                };
                let end = segment.last_entry_below(files, *next, u64::MAX).map(believed_end);
                match end.and_then(|end| segment.extent(files, end)) {
                    Ok(extent) if extent.end() == *next => {
                        segments.trim_later(Arc::clone(&segment));
                    }
                    // The index has lost its end, so nobody knows what may be cut.
                    Ok(_) => {}
                    Err(error) if is_lost(&error) => {}
                    Err(error) => return Err(write_error("cannot read", &segment.index, error)),
                }
            }
            // A crash can leave an index without its log too, so check where this one ends.
            if orphans.range(*base..*next).next().is_some()
                && let Ok(Some(end)) = segment.clean_end(files)
                && end < *next
            {
                report.damaged.push(end.max(log_start)..*next);
            }
            segments.reader.view_mut().segments.push(segment);
        }
        let end = segments.open_last(last, long.contains(&last), recovery_point, early, damaged)?;
        if end < recovery_point {
            report.damaged.push(end.max(log_start)..recovery_point);
        }
        Ok((segments, report))
    }

    /// Removes everything from `to` on, durably. `to` must be a boundary between batches. If a
    /// header says otherwise, its offsets read as damaged. Waits for the reads that run.
    ///
    /// # Errors
    /// As [`SegmentError`] says.
    pub fn cut(&mut self, to: Offset) -> Result<(), SegmentError> {
        assert!(to >= self.start_offset(), "a log is cut in front of its start");
        self.finish_swap()?;
        if to >= self.end_offset() {
            return Ok(());
        }
        self.sync()?;
        let reader = Arc::clone(&self.reader);
        let mut view = reader.view_mut();
        // Until it is known where the last one ends, nothing is added to it.
        self.must_roll = true;
        while let Some(last) = view.segments.pop_if(|segment| segment.base >= to) {
            self.reader.set_end(last.base);
            self.unlink(&last)?;
        }
        self.sync_own_dir()?;
        if let Some(last) = view.segments.last() {
            last.forget(&self.files);
            let found = self.cut_segment(last, to, to)?;
            self.sync()?;
            self.must_roll = !found.can_go_on;
        } else {
            self.must_roll = false;
        }
        self.holes_below = self.holes_below.min(to);
        self.reader.set_end(to);
        Ok(())
    }

    /// Removes everything and goes on at `start`, durably.
    ///
    /// # Errors
    /// As [`SegmentError`] says.
    pub fn reset(&mut self, start: Offset) -> Result<(), SegmentError> {
        self.sync()?;
        self.holes_below = Offset::ZERO;
        let reader = Arc::clone(&self.reader);
        let mut view = reader.view_mut();
        while let Some(last) = view.segments.pop() {
            self.unlink(&last)?;
        }
        self.sync_own_dir()?;
        view.start = start;
        self.must_roll = false;
        self.reader.set_end(start);
        Ok(())
    }

    /// Takes the segments that lie wholly below `log_start` out of the log, durably, the oldest
    /// first, and has their files deleted after `delay`; returns their offsets. The log start must
    /// be durable elsewhere before.
    ///
    /// # Errors
    /// As [`SegmentError`] says.
    pub fn drop_below(
        &mut self,
        log_start: Offset,
        delay: Duration,
    ) -> Result<Vec<Range<Offset>>, SegmentError> {
        assert!(log_start <= self.end_offset(), "a log starts behind its end");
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
            self.touched.retain(|(path, _)| *path != first.log && *path != first.index);
            first.forget(&self.files);
            let (fs, removals) = (&**self.files.fs(), self.files.removals());
            removals.doom_or_reuse(fs, &first.log, delay, first.is_reusable())?;
            removals.doom(fs, &first.index, delay)?;
            self.forget_mark(first)?;
            view.segments.remove(0);
        }
        view.start = view.start.max(log_start);
        if !dropped.is_empty() {
            self.sync_own_dir()?;
        }
        Ok(dropped)
    }

    /// Ends all reading and writing: the partition's directory is about to go. Returns the files
    /// that may be written again.
    pub(crate) fn abandon(self) -> Vec<PathBuf> {
        let mut view = self.reader.view_mut();
        view.is_removed = true;
        let segments = std::mem::take(&mut view.segments);
        segments.iter().for_each(|segment| segment.forget(&self.files));
        let reusable = segments.iter().filter(|segment| segment.is_reusable());
        reusable.map(|segment| segment.log.clone()).collect()
    }

    /// What each segment holds and since when, the oldest first. Asks the disk only for what is
    /// taken, and for the time of records only if `with_times`.
    pub(crate) fn ages(
        &self,
        with_times: bool,
    ) -> impl ExactSizeIterator<Item = io::Result<SegmentAge>> + '_ {
        let segments = self.reader.view().segments.clone();
        let ends: Vec<Offset> = segments.iter().skip(1).map(|segment| segment.base).collect();
        (0..segments.len()).map(move |at| {
            let end = ends.get(at).copied().unwrap_or(self.end_offset());
            let bytes = segments[at].bytes(&self.files)?;
            let newest_ms = match with_times {
                true => segments[at].newest_ms(&self.files, end)?,
                false => None,
            };
            Ok(SegmentAge { end, bytes, newest_ms })
        })
    }

    /// Unlinks what an earlier process left outside of the log. The directory is synced before the
    /// recovery point can rise, even if nothing is unlinked here: an earlier process may have
    /// unlinked and died.
    fn remove_outside(
        &mut self,
        log_start: Offset,
        recovery_point: Offset,
    ) -> Result<Listed, SegmentError> {
        let fs = Arc::clone(self.files.fs());
        let list = || fs.list(&self.dir).map_err(|e| write_error("cannot list", &self.dir, e));
        let mut names = match fs.list(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Listed::default()),
            listed => listed.map_err(|error| write_error("cannot list", &self.dir, error))?,
        };
        if settle_swaps(&self.files, &self.dir, &names)? {
            names = list()?;
        }
        let bases: Vec<Offset> = names.iter().filter_map(|path| base_of(path)).collect();
        let stays = |base: Offset| {
            let next = bases.get(bases.partition_point(|other| *other <= base));
            let end = next.copied().unwrap_or(recovery_point).min(recovery_point);
            base < recovery_point && end > log_start && bases.binary_search(&base).is_ok()
        };
        for path in names.iter().rev() {
            let base = base_of(path).or_else(|| index_base_of(path)).or_else(|| long_base_of(path));
            match base {
                Some(base) if stays(base) => {}
                Some(_) if long_base_of(path).is_some() => remove_if_there(&*fs, path)?,
                // Below the log start; there may be many, and nobody waits for the space.
                Some(base) if base < recovery_point && bases.binary_search(&base).is_ok() => {
                    self.files.removals().doom(&*fs, path, Duration::ZERO)?;
                }
                Some(_) => remove_if_there(&*fs, path)?,
                None if is_doomed(path) => {
                    self.files.removals().add(path.clone(), Duration::ZERO);
                }
                None => {}
            }
        }
        self.touched_dirs.insert(self.dir.clone());
        self.write_mark = self.files.write_mark();
        let long = names.iter().filter_map(|path| long_base_of(path)).collect();
        let indexes = names.iter().filter_map(|path| index_base_of(path));
        let orphans = indexes.filter(|base| bases.binary_search(base).is_err()).collect();
        let bases = bases.iter().copied().filter(|base| stays(*base)).collect();
        Ok(Listed { bases, long, orphans })
    }

    fn open_last(
        &mut self,
        base: Offset,
        is_marked: bool,
        recovery_point: Offset,
        early: &[Arc<EarlyFile>],
        damaged: &[Range<Offset>],
    ) -> Result<Offset, SegmentError> {
        let segment = Arc::new(self.segment(base, None));
        self.find_early(&segment, early)?;
        segment.set_marked(is_marked);
        let lost_from = start_of_lost_end(damaged, base, recovery_point);
        let found = self.cut_segment(&segment, recovery_point, lost_from)?;
        if segment.is_marked() && found.can_go_on {
            self.trim_later(Arc::clone(&segment));
        }
        self.must_roll = !found.can_go_on;
        self.reader.view_mut().segments.push(segment);
        Ok(found.offset)
    }

    /// Finds `to` in a segment and cuts it there. A file whose batches end before, because one of
    /// them is damaged, keeps its bytes. A marked file is not searched from `lost_from` on.
    fn cut_segment(
        &mut self,
        segment: &Segment,
        to: Offset,
        lost_from: Offset,
    ) -> Result<CutEnd, SegmentError> {
        let failed = |error| write_error("cannot cut", &segment.log, error);
        let log = match self.files.write(&segment.log, Open::Write) {
            Err(error) if is_lost(&error) => return self.give_up_end(segment, to),
            opened => opened.map_err(failed)?,
        };
        let bytes = log.file.len().map_err(failed)?;
        let below = segment.last_entry_below(&self.files, to, bytes).map_err(failed)?;
        let (entries, start) = match below {
            (0, first) => (0, first),
            (entries, last) => (entries, last.following()),
        };
        let interval_bytes = self.config.index_interval_bytes;
        let readable = LogFile { file: &*log.file, lost: &segment.lost };
        // What lies behind the last entry of such a segment is no part of the log.
        let has_last =
            entries > 0 && entries == segment.entries_on_disk(&self.files).map_err(failed)?;
        let upper = match (segment.is_marked(), has_last) {
            (true, true) => to.min(start.next),
            (true, false) => to.min(lost_from.max(start.next)),
            (false, _) => to,
        };
        let mut found =
            walk(readable, start, upper, bytes, interval_bytes, segment.holes()).map_err(failed)?;
        found.close();
        // Only the entry that is cut can tell whether the headers that stay are right.
        let kept = [&start, &found.open];
        if !found.complete.is_empty()
            && found.open.end_position() < bytes
            && segment.has_damaged_header(&self.files, entries, kept, bytes).map_err(failed)?
        {
            found.complete = vec![start.refused_up_to(&found.open)];
        }
        let mut can_go_on = found.stop == Stop::Upper && upper == to;
        let end = found.open.end_position();
        if can_go_on && (end < bytes || segment.is_marked()) && !segment.is_held() {
            can_go_on = set_len(&*log.file, end).map_err(failed)?;
            if can_go_on && segment.is_marked() {
                // The index will tell of less for a moment, and a mark has it believed.
                log.file.sync().map_err(|error| Fatal::new("cannot sync", &segment.log, error))?;
                self.forget_mark(segment)?;
                self.sync_own_dir()?;
            }
            self.touch(&segment.log, log)?;
        }
        can_go_on &= self.cut_index(segment, entries, &found.complete, found.open)?;
        Ok(CutEnd { offset: found.open.next, can_go_on })
    }

    /// The file is gone, or the disk cannot open it. What its index tells of is refused by whoever
    /// reads it, and the log goes on in another file.
    fn give_up_end(&self, segment: &Segment, to: Offset) -> Result<CutEnd, SegmentError> {
        let failed = |error| write_error("cannot read", &segment.index, error);
        let (entries, last) =
            segment.last_entry_below(&self.files, to, u64::MAX).map_err(failed)?;
        let open = if entries == 0 { last } else { last.following() };
        segment.set_extent(Extent { entries, open });
        Ok(CutEnd { offset: open.next, can_go_on: false })
    }

    /// Leaves the index so many entries and adds those found behind them: an entry of batches that
    /// are gone would make a later read call good bytes damaged. False where the disk cannot read
    /// the index's end: who reads makes the index anew.
    fn cut_index(
        &mut self,
        segment: &Segment,
        entries: u64,
        complete: &[Interval],
        open: Interval,
    ) -> Result<bool, SegmentError> {
        let failed = |error| write_error("cannot cut", &segment.index, error);
        segment.set_extent(Extent { entries, open });
        let handle = match self.files.write(&segment.index, Open::Write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && complete.is_empty() => {
                return Ok(true);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.touched_dirs.insert(self.dir.clone());
                self.files.write(&segment.index, Open::CreateNew).map_err(failed)?
            }
            Err(error) if is_lost(&error) => return Ok(false),
            opened => opened.map_err(failed)?,
        };
        let index = &*handle.file;
        if index.len().map_err(failed)? == entry_position(entries) && complete.is_empty() {
            return Ok(true);
        }
        let kept = if entries == 0 { 0 } else { entry_position(entries) };
        if !set_len(index, kept).map_err(failed)? {
            self.touch(&segment.index, handle)?;
            return Ok(false);
        }
        segment.lost_index.cut(kept);
        segment.publish(Some(index), complete, open).map_err(failed)?;
        self.touch(&segment.index, handle)?;
        Ok(true)
    }

    /// Leaves a changed file to the next sync, open or not.
    fn touch(&mut self, path: &Path, handle: WriteHandle) -> Result<(), SegmentError> {
        self.touched.push((path.to_owned(), handle));
        self.write_mark = self.files.write_mark();
        match self.files.is_short_of_writers() {
            true => self.close_files(),
            false => Ok(()),
        }
    }

    pub(super) fn unlink(&self, segment: &Segment) -> Result<(), SegmentError> {
        let fs = &**self.files.fs();
        segment.forget(&self.files);
        remove_if_there(fs, &segment.log)?;
        self.forget_mark(segment)?;
        remove_if_there(fs, &segment.index)
    }
}
