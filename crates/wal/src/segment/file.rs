//! One segment: a `.log` file, its index, and how far both may be believed.

use std::{
    io::{self, IoSlice},
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use tidelog_journal::{
    env::{Caching, File, Open, write_all_at},
    lock,
};
use tidelog_types::{BATCH_HEADER_LEN, Offset};

use super::{
    Region,
    batches::{Holes, are_whole, batches_of, header_at},
    lost::{BLOCK_BYTES, LostBlocks, is_lost},
    plan::timestamp_of,
    sendable::Checked,
};
use crate::{
    early::EarlyFile,
    files::file_cache::{FileCache, FileId},
    index::{
        ENTRY_BYTES, Interval, entries_in, entry_position, file_header, is_foreign, tells_times,
    },
};

/// Kafka's extension: its tools read the file.
const LOG: &str = "log";
/// Ours alone, so that no tool takes the file for an index of Kafka's.
const INDEX: &str = "seek";
/// An empty file that says of the log beside it that it may be longer than its segment.
pub(super) const LONG: &str = "long";

/// Entries of an index read with one call.
pub(super) const ENTRIES_AT_ONCE: u64 = 256;

/// One segment. The writer and the readers share it.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) base: Offset,
    pub(crate) log: PathBuf,
    pub(crate) index: PathBuf,
    pub(crate) log_id: FileId,
    index_id: FileId,
    interval_bytes: u32,
    has_holes: AtomicBool,
    /// `None` until somebody asks, in a segment that was closed before this process started.
    extent: Mutex<Option<Extent>>,
    /// The file's length, where that is all that anybody asked.
    closed_bytes: OnceLock<u64>,
    /// The greatest timestamp of its first batch, once somebody asked.
    first_timestamp_ms: OnceLock<Option<i64>>,
    /// Where the furthest of the large reads ended.
    scanned_to: AtomicU64,
    checked: Mutex<Checked>,
    /// The kernel was given parts of it to send.
    was_sent: AtomicBool,
    /// What the disk cannot read of the log.
    pub(super) lost: LostBlocks,
    /// The same of the index.
    pub(super) lost_index: LostBlocks,
    /// The early file that its log is.
    pub(super) early: OnceLock<Arc<EarlyFile>>,
    /// A file says that its log may go on behind its batches.
    pub(super) is_marked: AtomicBool,
}

/// How far a segment goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    /// Entries of the index.
    pub(crate) entries: u64,
    /// What is behind the last entry: fewer bytes than an entry covers, or none.
    pub(crate) open: Interval,
}

impl Extent {
    /// Nothing in it.
    pub(crate) fn empty(base: Offset) -> Extent {
        Extent { entries: 0, open: Interval::first(base) }
    }

    /// Bytes of all batches.
    pub(crate) fn bytes(&self) -> u64 {
        self.open.end_position()
    }

    /// The offset behind the last batch.
    pub(crate) fn end(&self) -> Offset {
        self.open.next
    }
}

/// The offset that a segment file's name says; `None` for a name that is no segment's.
pub(crate) fn base_of(path: &Path) -> Option<Offset> {
    if path.extension()? != LOG {
        return None;
    }
    stem_offset(path)
}

/// The same for an index file.
pub(crate) fn index_base_of(path: &Path) -> Option<Offset> {
    if path.extension()? != INDEX {
        return None;
    }
    stem_offset(path)
}

/// The same for a file that marks a segment's log.
pub(crate) fn long_base_of(path: &Path) -> Option<Offset> {
    if path.extension()? != LONG {
        return None;
    }
    stem_offset(path)
}

/// Where the log and the index of a segment lie.
pub(crate) fn paths_of(dir: &Path, base: Offset) -> [PathBuf; 2] {
    [LOG, INDEX].map(|extension| dir.join(format!("{base:020}.{extension}")))
}

fn stem_offset(path: &Path) -> Option<Offset> {
    let stem = path.file_stem()?.to_str()?;
    let digits = stem.len() == 20 && stem.bytes().all(|byte| byte.is_ascii_digit());
    if digits { stem.parse().ok().map(Offset) } else { None }
}

impl Segment {
    pub(crate) fn new(
        files: &FileCache,
        dir: &Path,
        base: Offset,
        interval_bytes: u32,
        holes: Holes,
        extent: Option<Extent>,
    ) -> Segment {
        let [log, index] = paths_of(dir, base);
        Segment::at(files, base, [log, index], interval_bytes, holes, extent)
    }

    /// A segment whose log and index lie at these paths.
    pub(crate) fn at(
        files: &FileCache,
        base: Offset,
        [log, index]: [PathBuf; 2],
        interval_bytes: u32,
        holes: Holes,
        extent: Option<Extent>,
    ) -> Segment {
        assert!(base >= Offset::ZERO, "a segment is named by an offset");
        Segment {
            base,
            log,
            index,
            log_id: files.new_id(),
            index_id: files.new_id(),
            interval_bytes,
            has_holes: AtomicBool::new(holes == Holes::Allowed),
            extent: Mutex::new(extent),
            closed_bytes: OnceLock::new(),
            first_timestamp_ms: OnceLock::new(),
            scanned_to: AtomicU64::new(0),
            checked: Mutex::default(),
            was_sent: AtomicBool::new(false),
            lost: LostBlocks::default(),
            lost_index: LostBlocks::default(),
            early: OnceLock::new(),
            is_marked: AtomicBool::new(false),
        }
    }

    /// How far it goes. `end` is where the next segment's name begins, or the log's end.
    pub(crate) fn extent(&self, files: &FileCache, end: Offset) -> io::Result<Extent> {
        let mut extent = self.lock();
        if let Some(extent) = *extent {
            return Ok(extent);
        }
        let entries = self.entries_on_disk(files)?;
        let last = match entries.checked_sub(1) {
            Some(last) => self.entry(files, last)?,
            None => None,
        };
        let found = match last {
            // What lies behind the last entry of a long file is no part of the log.
            Some(last) if last.next == end || (self.is_marked() && last.next < end) => {
                Extent { entries, open: last.following() }
            }
            // The next segment is missing, which the read that meets the gap reports.
            Some(last) if last.next < end && self.ends_with(files, &last)? => {
                Extent { entries, open: last.following() }
            }
            _ => self.rebuild(files, end, None)?,
        };
        *extent = Some(found);
        Ok(found)
    }

    /// Whether no batch follows this entry, so that the index isn't to blame for missing offsets.
    pub(super) fn ends_with(&self, files: &FileCache, last: &Interval) -> io::Result<bool> {
        Ok(files.read(self.log_id, &self.log)?.len()? == last.end_position())
    }

    /// Bytes of its batches, none where the file is gone. Looks at no more than its length and the
    /// last entry of the index.
    pub(crate) fn bytes(&self, files: &FileCache) -> io::Result<u64> {
        if let Some(extent) = *self.lock() {
            return Ok(extent.bytes());
        }
        if let Some(bytes) = self.closed_bytes.get() {
            return Ok(*bytes);
        }
        let opened = files.fs().open(&self.log, Open::Read, Caching::Buffered);
        let bytes = match opened.and_then(|log| log.len()) {
            Err(error) if is_lost(&error) => return Ok(0),
            bytes => bytes?,
        };
        // The file may be longer: of one that was used before, a crash may have kept the end.
        let last = match self.entries_on_disk(files)?.checked_sub(1) {
            Some(last) => self.entry(files, last)?,
            None => None,
        };
        let bytes = last.map_or(bytes, |last| bytes.min(last.end_position()));
        Ok(*self.closed_bytes.get_or_init(|| bytes))
    }

    /// The greatest timestamp of its batches; where they have none, when the file was last written
    /// to; `None` if the file system does not say, or has lost the file.
    pub(crate) fn newest_ms(&self, files: &FileCache, end: Offset) -> io::Result<Option<i64>> {
        match self.extent(files, end).map(|extent| extent.open.max_timestamp) {
            Err(error) if is_lost(&error) => {}
            Ok(unknown) if unknown < 0 => {}
            newest_ms => return newest_ms.map(Some),
        }
        match files.fs().modified_ms(&self.log) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported || is_lost(&error) => Ok(None),
            modified => modified.map(Some),
        }
    }

    /// The greatest timestamp of its first batch. One whose first batch is not whole any more has
    /// no time: it ends by its bytes.
    pub(crate) fn first_timestamp_ms(&self, files: &FileCache) -> io::Result<Option<i64>> {
        if let Some(known) = self.first_timestamp_ms.get() {
            return Ok(*known);
        }
        let mut header = [0; BATCH_HEADER_LEN];
        let log = files.read(self.log_id, &self.log);
        match log.and_then(|log| self.lost.read_exact(&*log, &mut header, 0)) {
            Err(error) if is_lost(&error) => {}
            read => read?,
        }
        let facts = header_at(&header, self.base, self.holes()).map(|(_, facts)| facts);
        let timestamp_ms = facts.and_then(|facts| timestamp_of(&facts));
        Ok(*self.first_timestamp_ms.get_or_init(|| timestamp_ms))
    }

    /// Notes the greatest timestamp of the batch that it was begun for.
    pub(crate) fn set_first_timestamp_ms(&self, timestamp_ms: Option<i64>) {
        self.first_timestamp_ms.get_or_init(|| timestamp_ms);
    }

    /// Bytes of batches between two entries of its index.
    pub(crate) fn interval_bytes(&self) -> u32 {
        self.interval_bytes
    }

    /// How far it goes, if anybody has asked or written.
    pub(super) fn extent_if_known(&self) -> Option<Extent> {
        *self.lock()
    }

    /// What the writer knows it to be; only for the segment that is written to.
    pub(crate) fn known_extent(&self) -> Extent {
        self.lock().expect("the writer's segment was opened with its extent")
    }

    /// Intervals in order from the one that holds `from`, with `max_bytes` behind that one or up to
    /// the end; none if nothing holds it.
    pub(crate) fn intervals(
        &self,
        files: &FileCache,
        end: Offset,
        from: Offset,
        max_bytes: u64,
    ) -> io::Result<Vec<Interval>> {
        let extent = self.extent(files, end)?;
        if let Some(intervals) = self.try_intervals(files, extent, from, max_bytes)? {
            return Ok(intervals);
        }
        let extent = self.repair(files, end)?;
        Ok(self.try_intervals(files, extent, from, max_bytes)?.unwrap_or_default())
    }

    /// The first interval of which `reaches` holds; it holds of all behind that one.
    pub(crate) fn first_interval(
        &self,
        files: &FileCache,
        end: Offset,
        reaches: impl Fn(&Interval) -> bool,
    ) -> io::Result<Option<Interval>> {
        let extent = self.extent(files, end)?;
        if let Some((_, found)) = self.search(files, extent, &reaches)? {
            return Ok(found);
        }
        let extent = self.repair(files, end)?;
        Ok(self.search(files, extent, &reaches)?.and_then(|(_, found)| found))
    }

    /// Whether the headers of all its batches are known to tell how late their records are.
    pub(crate) fn tells_times(&self, files: &FileCache) -> io::Result<bool> {
        let mut header = [0; ENTRY_BYTES];
        Ok(self.read_index(files, &mut header, 0)? && tells_times(&header))
    }

    /// Notes a large read; whether it is the first of most of these bytes.
    pub(crate) fn note_scan(&self, start: u64, end: u64) -> bool {
        let before = self.scanned_to.fetch_max(end, Ordering::Relaxed);
        before <= start + (end - start) / 2
    }

    /// Writes entries behind the last one and publishes how far the segment goes now.
    pub(crate) fn publish(
        &self,
        index: Option<&dyn File>,
        complete: &[Interval],
        open: Interval,
    ) -> io::Result<()> {
        let mut extent = self.lock();
        let entries = extent.map_or(0, |extent| extent.entries);
        if let Some(index) = index
            && let Err(error) = self.write_entries(index, entries, complete)
        {
            // Entries of batches that are not here must not be found after a restart.
            index.set_len(if entries == 0 { 0 } else { entry_position(entries) })?;
            return Err(error);
        }
        assert!(index.is_some() || complete.is_empty(), "index entries without a file");
        *extent = Some(Extent { entries: entries + complete.len() as u64, open });
        Ok(())
    }

    /// Forgets what lies behind this extent.
    pub(crate) fn set_extent(&self, extent: Extent) {
        lock(&self.checked).cut(extent.bytes());
        self.lost.cut(extent.bytes());
        *self.lock() = Some(extent);
    }

    /// Notes that the batches of a part were found whole in the page cache.
    pub(crate) fn note_checked(&self, part: Range<u64>) {
        lock(&self.checked).add(part);
    }

    /// Whether offsets may be missing between its batches.
    pub(crate) fn holes(&self) -> Holes {
        if self.has_holes.load(Ordering::Relaxed) { Holes::Allowed } else { Holes::None }
    }

    /// From now on they may.
    pub(crate) fn allow_holes(&self) {
        self.has_holes.store(true, Ordering::Relaxed);
    }

    /// Notes that the kernel sends parts of it.
    pub(crate) fn note_sent(&self) {
        self.was_sent.store(true, Ordering::Relaxed);
    }

    /// Whether its file may be written again once it is gone. What the kernel sends by itself may
    /// be on its way for as long as a client likes.
    pub(crate) fn is_reusable(&self) -> bool {
        !self.was_sent.load(Ordering::Relaxed) && !self.lost.are_any()
    }

    /// Whether they were.
    pub(crate) fn is_checked(&self, part: &Range<u64>) -> bool {
        lock(&self.checked).covers(part)
    }

    /// Closes the files that readers hold open.
    pub(crate) fn forget(&self, files: &FileCache) {
        files.forget(self.log_id);
        files.forget(self.index_id);
    }

    fn try_intervals(
        &self,
        files: &FileCache,
        extent: Extent,
        from: Offset,
        max_bytes: u64,
    ) -> io::Result<Option<Vec<Interval>>> {
        let Some((ordinal, first)) = self.search(files, extent, &|i| i.next > from)? else {
            return Ok(None);
        };
        let Some(first) = first else { return Ok(Some(Vec::new())) };
        let mut intervals = vec![first];
        let mut enough = max_bytes;
        let mut ordinal = ordinal + 1;
        while enough > 0 && ordinal <= extent.entries {
            // No more entries than it takes if each is as small as they are.
            let wanted = enough.div_ceil(u64::from(self.interval_bytes.max(1)));
            let Some(some) = self.entries(files, extent, ordinal, wanted)? else { return Ok(None) };
            ordinal += some.len() as u64;
            for next in some.into_iter().filter(|next| next.bytes > 0) {
                let last = intervals[intervals.len() - 1];
                if next.base != last.next || next.position != last.end_position() {
                    return Ok(None);
                }
                enough = enough.saturating_sub(next.bytes);
                intervals.push(next);
                if enough == 0 {
                    break;
                }
            }
        }
        Ok((first.base <= from).then_some(intervals))
    }

    /// The first interval of which `reaches` holds, with its ordinal; the outer `None` for a
    /// damaged index.
    #[allow(clippy::type_complexity, reason = "a name would say less")]
    fn search(
        &self,
        files: &FileCache,
        extent: Extent,
        reaches: &dyn Fn(&Interval) -> bool,
    ) -> io::Result<Option<(u64, Option<Interval>)>> {
        let (mut low, mut high) = (0, extent.entries);
        let mut found = (extent.open.bytes > 0 && reaches(&extent.open)).then_some(extent.open);
        while low < high {
            let middle = low + (high - low) / 2;
            let Some(entry) = self.entry(files, middle)? else { return Ok(None) };
            if reaches(&entry) {
                high = middle;
                found = Some(entry);
            } else {
                low = middle + 1;
            }
        }
        Ok(Some((high, found)))
    }

    /// At least one and at most `wanted` entries, what is behind the last one included; `None` if
    /// one of them is damaged.
    fn entries(
        &self,
        files: &FileCache,
        extent: Extent,
        ordinal: u64,
        wanted: u64,
    ) -> io::Result<Option<Vec<Interval>>> {
        let count = wanted.min(ENTRIES_AT_ONCE).min(extent.entries - ordinal);
        if count == 0 {
            return Ok(Some(vec![extent.open]));
        }
        Ok(self.read_entries(files, ordinal..ordinal + count)?.into_iter().collect())
    }

    /// All of these entries, `None` for each that is damaged.
    pub(super) fn read_entries(
        &self,
        files: &FileCache,
        ordinals: Range<u64>,
    ) -> io::Result<Vec<Option<Interval>>> {
        let count = (ordinals.end - ordinals.start) as usize;
        let mut bytes = vec![0; count * ENTRY_BYTES];
        if !self.read_index(files, &mut bytes, entry_position(ordinals.start))? {
            return Ok(vec![None; count]);
        }
        let (entries, _) = bytes.as_chunks();
        let decoded = ordinals.zip(entries);
        Ok(decoded.map(|(ordinal, entry)| Interval::decode(entry, self.base, ordinal)).collect())
    }

    /// One entry; `None` for a damaged one.
    pub(super) fn entry(&self, files: &FileCache, ordinal: u64) -> io::Result<Option<Interval>> {
        let mut bytes = [0; ENTRY_BYTES];
        let is_there = self.read_index(files, &mut bytes, entry_position(ordinal))?;
        Ok(if is_there { Interval::decode(&bytes, self.base, ordinal) } else { None })
    }

    /// Reads a part of the index; false where there is none.
    fn read_index(&self, files: &FileCache, bytes: &mut [u8], position: u64) -> io::Result<bool> {
        let index = files.read(self.index_id, &self.index);
        match index.and_then(|index| self.lost_index.read_exact(&*index, bytes, position)) {
            Err(error) if is_lost(&error) => Ok(false),
            read => read.map(|()| true),
        }
    }

    pub(super) fn entries_on_disk(&self, files: &FileCache) -> io::Result<u64> {
        let index = files.read(self.index_id, &self.index);
        let entries = match index.and_then(|index| index.len()) {
            Err(error) if is_lost(&error) => return Ok(0),
            bytes => entries_in(bytes?),
        };
        let mut header = [0; ENTRY_BYTES];
        let is_foreign =
            entries > 0 && self.read_index(files, &mut header, 0)? && is_foreign(&header);
        Ok(if is_foreign { 0 } else { entries })
    }

    fn repair(&self, files: &FileCache, end: Offset) -> io::Result<Extent> {
        let mut extent = self.lock();
        let end = extent.map_or(end, |extent| extent.open.base);
        let limit = extent.map(|extent| extent.open.position);
        let rebuilt = self.rebuild(files, end, limit)?;
        let open = extent.map_or(rebuilt.open, |extent| extent.open);
        *extent = Some(Extent { entries: rebuilt.entries, open });
        Ok(Extent { entries: rebuilt.entries, open })
    }

    pub(super) fn write_entries(
        &self,
        index: &dyn File,
        ordinal: u64,
        entries: &[Interval],
    ) -> io::Result<()> {
        let mut bytes = Vec::with_capacity((entries.len() + 1) * ENTRY_BYTES);
        let tells_times = entries.iter().all(|entry| entry.tells_times);
        if ordinal == 0 {
            bytes.extend(file_header(self.base, tells_times));
        } else if !tells_times {
            write_all_at(index, &mut [IoSlice::new(&file_header(self.base, false))], 0)?;
        }
        for (entry, ordinal) in entries.iter().zip(ordinal..) {
            bytes.extend(entry.encode(self.base, ordinal));
        }
        let position = if ordinal == 0 { 0 } else { entry_position(ordinal) };
        write_all_at(index, &mut [IoSlice::new(&bytes)], position)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Extent>> {
        self.extent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last entry that ends at or below `upper` and `limit`, with how many there are up to it.
    pub(super) fn last_entry_below(
        &self,
        files: &FileCache,
        upper: Offset,
        limit: u64,
    ) -> io::Result<(u64, Interval)> {
        let is_below = |entry: &Interval| entry.next <= upper && entry.end_position() <= limit;
        let mut end = self.entries_on_disk(files)?;
        while end > 0 {
            let start = end.saturating_sub(ENTRIES_AT_ONCE);
            let entries = self.read_entries(files, start..end)?;
            let found =
                (start + 1..).zip(entries).filter_map(|(count, entry)| Some((count, entry?)));
            if let Some(last) = found.filter(|(_, entry)| is_below(entry)).last() {
                return Ok(last);
            }
            end = start;
        }
        Ok((0, Interval::first(self.base)))
    }

    /// Whether a header is damaged among the batches from `start` to `kept`: those that a cut
    /// through entry number `ordinal` keeps. A crash may have torn the others, which is no damage.
    pub(super) fn has_damaged_header(
        &self,
        files: &FileCache,
        ordinal: u64,
        [start, kept]: [&Interval; 2],
        limit: u64,
    ) -> io::Result<bool> {
        let is_there = ordinal < self.entries_on_disk(files)?;
        let entry = if is_there { self.entry(files, ordinal)? } else { None };
        let is_next = |entry: &Interval| {
            (entry.base, entry.position) == (start.next, start.end_position())
                && entry.end_position() <= limit
        };
        let Some(entry) = entry.filter(is_next) else { return Ok(false) };
        let bytes = Region::read(files, self, &[entry])?.bytes;
        let stays = bytes.get(..(kept.end_position() - entry.position) as usize);
        // If all are whole, one has another offset or epoch, which its own checksum does not cover.
        let is_in_kept = || are_whole(&bytes) || !stays.is_some_and(are_whole);
        Ok(batches_of(&bytes, &entry).is_none() && is_in_kept())
    }

    /// The offsets whose batches reach into the last block.
    pub(super) fn last_block(&self, files: &FileCache) -> Range<Offset> {
        let extent = self.known_extent();
        let block = extent.bytes().saturating_sub(1) / BLOCK_BYTES * BLOCK_BYTES;
        let first = self.first_interval(files, extent.end(), |found| found.end_position() > block);
        first.ok().flatten().map_or(self.base, |found| found.base)..extent.end()
    }
}
