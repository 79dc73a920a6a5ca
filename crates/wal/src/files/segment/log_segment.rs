//! One log segment: its `.log` file, its index, and the extent of valid data in both.

use std::{
    io::{self, IoSlice},
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, OnceLock, atomic::Ordering},
};

use tidelog_journal::env::{Caching, File, OpenMode, write_all_at};
use tidelog_types::{BATCH_HEADER_LEN, Offset};

use super::{
    FileRegion,
    batch_scan::{Holes, batches_of, have_valid_crcs, header_at},
    roll::timestamp_of,
    sendfile::VerifiedRanges,
    unreadable_blocks::{BLOCK_BYTES, UnreadableBlocks, is_missing_or_unreadable},
};
use crate::{
    files::{
        early_segments::EarlyFile,
        file_cache::{FileCache, FileId},
    },
    formats::index::{
        ENTRY_BYTES, IndexInterval, entries_in, entry_position, file_header, has_max_timestamps,
        is_unknown_format,
    },
    sync::{AtomicBool, AtomicU64, lock},
};

/// The extension of a segment's log file. It is Kafka's, so that Kafka's tools can read the file.
const LOG: &str = "log";
/// The extension of a segment's index. It differs from Kafka's, so that no tool mistakes the file
/// for a Kafka index.
const INDEX: &str = "seek";
/// The extension of a trim marker: an empty file which says that the segment's log file may have
/// stale bytes after its batches.
pub(super) const TRIM_MARKER: &str = "long";

/// The number of index entries read in one call.
pub(super) const ENTRIES_AT_ONCE: u64 = 256;
/// The number of index entries that a search reads in one call.
const SEARCH_ENTRIES: u64 = 64;

/// An ordinal in the index, and the interval there unless it is the end.
type FoundInterval = (u64, Option<IndexInterval>);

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
    /// The segment's extent. For a segment closed before this process started, it is loaded on
    /// first use.
    extent: Mutex<Option<SegmentExtent>>,
    /// The cached size of a closed segment whose extent has not been loaded.
    closed_bytes: OnceLock<u64>,
    /// The flag in the index's header, loaded on first use.
    has_max_timestamps: Mutex<Option<bool>>,
    /// The max timestamp of the segment's first batch, loaded on first use.
    first_timestamp_ms: OnceLock<Option<i64>>,
    /// The first timestamp that this process has appended. It stands in if that batch has none, as
    /// the empty batch with which a mirror's copy begins.
    pub(super) appended_timestamp_ms: OnceLock<i64>,
    /// The furthest position that a large read has reached.
    scanned_to: AtomicU64,
    verified: Mutex<VerifiedRanges>,
    is_reuse_forbidden: AtomicBool,
    /// The unreadable blocks of the log file.
    pub(super) unreadable: UnreadableBlocks,
    /// The unreadable blocks of the index file.
    pub(super) unreadable_index: UnreadableBlocks,
    /// The early file that the log file is a hard link to, if any.
    pub(super) early: OnceLock<Arc<EarlyFile>>,
    /// Whether a trim marker file exists, meaning that the log file may have stale bytes after its
    /// batches.
    pub(super) has_trim_marker: AtomicBool,
}

/// The end of a segment's valid data, in its index and its log file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentExtent {
    /// The number of index entries.
    pub(crate) entries: u64,
    /// The batches after the last index entry: less than a full interval, and possibly none.
    pub(crate) open: IndexInterval,
    /// The index's first entry, if it is known. A search then needs no index file if it ends there,
    /// or if the segment is so small that it has no other entry.
    pub(super) first_entry: Option<IndexInterval>,
}

impl SegmentExtent {
    /// Returns an extent whose entries must be read from the index.
    pub(super) fn new(entries: u64, open: IndexInterval) -> SegmentExtent {
        SegmentExtent { entries, open, first_entry: None }
    }

    /// Returns the extent of a segment that ends with `last`, the last of its index entries.
    pub(super) fn ending_with(entries: u64, last: IndexInterval) -> SegmentExtent {
        let first_entry = (entries == 1).then_some(last);
        SegmentExtent { entries, open: last.following(), first_entry }
    }

    /// Returns the extent of an empty segment.
    pub(crate) fn empty(base: Offset) -> SegmentExtent {
        SegmentExtent::new(0, IndexInterval::first(base))
    }

    /// Returns the total size of the segment's batches.
    pub(crate) fn bytes(&self) -> u64 {
        self.open.end_position()
    }

    /// Returns the offset after the segment's last batch.
    pub(crate) fn end(&self) -> Offset {
        self.open.next
    }
}

/// Parses the base offset from a segment's log file name. Returns `None` for any other name.
pub(crate) fn base_of(path: &Path) -> Option<Offset> {
    if path.extension()? != LOG {
        return None;
    }
    stem_offset(path)
}

/// Parses the base offset from an index file name. Returns `None` for any other name.
pub(crate) fn index_base_of(path: &Path) -> Option<Offset> {
    if path.extension()? != INDEX {
        return None;
    }
    stem_offset(path)
}

/// Parses the base offset from a trim marker's file name. Returns `None` for any other name.
pub(crate) fn marker_base_of(path: &Path) -> Option<Offset> {
    if path.extension()? != TRIM_MARKER {
        return None;
    }
    stem_offset(path)
}

/// Returns the paths of a segment's log file and index file.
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
        extent: Option<SegmentExtent>,
    ) -> Segment {
        let [log, index] = paths_of(dir, base);
        Segment::with_paths(files, base, [log, index], interval_bytes, holes, extent)
    }

    /// Creates a segment whose log and index are at the given paths.
    pub(crate) fn with_paths(
        files: &FileCache,
        base: Offset,
        [log, index]: [PathBuf; 2],
        interval_bytes: u32,
        holes: Holes,
        extent: Option<SegmentExtent>,
    ) -> Segment {
        assert!(base >= Offset::ZERO, "a segment has the negative base offset {base}");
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
            has_max_timestamps: Mutex::default(),
            first_timestamp_ms: OnceLock::new(),
            appended_timestamp_ms: OnceLock::new(),
            scanned_to: AtomicU64::new(0),
            verified: Mutex::default(),
            is_reuse_forbidden: AtomicBool::new(false),
            unreadable: UnreadableBlocks::default(),
            unreadable_index: UnreadableBlocks::default(),
            early: OnceLock::new(),
            has_trim_marker: AtomicBool::new(false),
        }
    }

    /// Returns the segment's extent, loading it from the index on first use. `end` is the next
    /// segment's base offset, or the log's end offset.
    pub(crate) fn extent(&self, files: &FileCache, end: Offset) -> io::Result<SegmentExtent> {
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
            // With a trim marker, the bytes after the last index entry are stale and not part of
            // the log.
            Some(last)
                if last.next == end || (last.next < end && self.ends_with_index(files)?) =>
            {
                SegmentExtent::ending_with(entries, last)
            }
            // The index is complete, so the next segment must be missing. The read that hits the
            // gap reports it.
            Some(last) if last.next < end && self.ends_with(files, &last)? => {
                SegmentExtent::ending_with(entries, last)
            }
            _ => self.rebuild(files, end, None)?,
        };
        *extent = Some(found);
        Ok(found)
    }

    /// Returns whether the bytes after the last index entry are stale, because the segment has a
    /// trim marker. A part of a further entry shows that they are not.
    pub(super) fn ends_with_index(&self, files: &FileCache) -> io::Result<bool> {
        let is_whole = |bytes: u64| bytes.is_multiple_of(ENTRY_BYTES as u64);
        Ok(self.has_trim_marker() && is_whole(files.read(self.index_id, &self.index)?.len()?))
    }

    /// Returns the offset from which recovery takes the file's bytes as stale, if there is one.
    pub(crate) fn stale_from(&self, files: &FileCache) -> io::Result<Option<Offset>> {
        match self.entries_on_disk(files)?.checked_sub(1) {
            Some(last) if self.ends_with_index(files)? => {
                Ok(self.entry(files, last)?.map(|last| last.next))
            }
            _ => Ok(None),
        }
    }

    /// Returns whether the log file ends exactly at this index entry, so that any missing offsets
    /// are not the index's fault.
    pub(super) fn ends_with(&self, files: &FileCache, last: &IndexInterval) -> io::Result<bool> {
        Ok(files.read(self.log_id, &self.log)?.len()? == last.end_position())
    }

    /// Returns the size of the segment's batches, or 0 if its file is missing. Reads at most the
    /// file's length and the last index entry.
    pub(crate) fn bytes(&self, files: &FileCache) -> io::Result<u64> {
        if let Some(extent) = *self.lock() {
            return Ok(extent.bytes());
        }
        if let Some(bytes) = self.closed_bytes.get() {
            return Ok(*bytes);
        }
        let opened = files.fs().open(&self.log, OpenMode::Read, Caching::Buffered);
        let bytes = match opened.and_then(|log| log.len()) {
            Err(error) if is_missing_or_unreadable(&error) => return Ok(0),
            bytes => bytes?,
        };
        // A recycled file may still be longer than its batches after a crash, so limit the size by
        // the index.
        let last = match self.entries_on_disk(files)?.checked_sub(1) {
            Some(last) => self.entry(files, last)?,
            None => None,
        };
        let bytes = last.map_or(bytes, |last| bytes.min(last.end_position()));
        Ok(*self.closed_bytes.get_or_init(|| bytes))
    }

    /// Loads what retention and lookups by time need. It leaves damage to the first read.
    pub(super) fn load_summary(&self, files: &FileCache, end: Offset) -> io::Result<()> {
        if self.extent_if_known().is_some() {
            return Ok(());
        }
        let (bytes, entries) = (self.bytes(files)?, self.entries_on_disk(files)?);
        if let Some(last) = entries.checked_sub(1)
            && let Some(last) = self.entry(files, last)?
            && (last.next, last.end_position()) == (end, bytes)
        {
            self.has_max_timestamps(files)?;
            self.lock().get_or_insert(SegmentExtent::ending_with(entries, last));
        }
        files.evict(self.index_id);
        Ok(())
    }

    /// Returns the segment's largest timestamp, or the file's modification time if its batches have
    /// none. Returns `None` if that is unavailable or the file is missing.
    pub(crate) fn newest_ms(&self, files: &FileCache, end: Offset) -> io::Result<Option<i64>> {
        match self.extent(files, end).map(|extent| extent.open.max_timestamp) {
            Err(error) if is_missing_or_unreadable(&error) => {}
            Ok(unknown) if unknown < 0 => {}
            newest_ms => return newest_ms.map(Some),
        }
        self.modified_ms(files)
    }

    /// Returns the file's modification time, or `None` if that is unavailable.
    pub(crate) fn modified_ms(&self, files: &FileCache) -> io::Result<Option<i64>> {
        match files.fs().modified_ms(&self.log) {
            Err(error)
                if error.kind() == io::ErrorKind::Unsupported
                    || is_missing_or_unreadable(&error) =>
            {
                Ok(None)
            }
            modified => modified.map(Some),
        }
    }

    /// Returns the max timestamp of the segment's first batch, unless it has none or is damaged.
    pub(crate) fn first_timestamp_ms(&self, files: &FileCache) -> io::Result<Option<i64>> {
        if let Some(known) = self.first_timestamp_ms.get() {
            return Ok(*known);
        }
        let mut header = [0; BATCH_HEADER_LEN];
        let log = files.read(self.log_id, &self.log);
        match log.and_then(|log| self.unreadable.read_exact(&*log, &mut header, 0)) {
            Err(error) if is_missing_or_unreadable(&error) => {}
            read => read?,
        }
        let batch_header =
            header_at(&header, self.base, self.holes()).map(|(_, batch_header)| batch_header);
        let timestamp_ms = batch_header.and_then(|batch_header| timestamp_of(&batch_header));
        Ok(*self.first_timestamp_ms.get_or_init(|| timestamp_ms))
    }

    /// Caches the max timestamp of a new segment's first batch.
    pub(crate) fn set_first_timestamp_ms(&self, timestamp_ms: Option<i64>) {
        self.first_timestamp_ms.get_or_init(|| timestamp_ms);
    }

    /// Returns the number of batch bytes between two index entries.
    pub(crate) fn interval_bytes(&self) -> u32 {
        self.interval_bytes
    }

    /// Returns the segment's extent if it is already loaded or was written by this process.
    pub(super) fn extent_if_known(&self) -> Option<SegmentExtent> {
        *self.lock()
    }

    /// Returns the extent of a segment that this process writes to. Panics if it is not loaded.
    pub(crate) fn known_extent(&self) -> SegmentExtent {
        self.lock().expect("the size and end offset of the active segment must be known")
    }

    /// Returns the index intervals from the one that contains `from`, through `max_bytes` after it
    /// or the segment's end. Empty if no interval contains `from`.
    pub(crate) fn intervals(
        &self,
        files: &FileCache,
        end: Offset,
        from: Offset,
        max_bytes: u64,
    ) -> io::Result<Vec<IndexInterval>> {
        let extent = self.extent(files, end)?;
        if let Some(intervals) = self.try_intervals(files, extent, from, max_bytes)? {
            return Ok(intervals);
        }
        let extent = self.repair(files, end)?;
        Ok(self.try_intervals(files, extent, from, max_bytes)?.unwrap_or_default())
    }

    /// Returns `Some` if the page cache has the index, and `max_bytes` of batches from `from` on.
    pub(super) fn if_cached(&self, files: &FileCache, from: Offset, max_bytes: u64) -> Option<()> {
        let if_cached = |id, path: &Path, part: Range<u64>| {
            let len = part.end.saturating_sub(part.start) as usize;
            files.read(id, path).ok()?.if_cached(part.start, len).map(drop)
        };
        let extent = self.extent_if_known()?;
        if extent.entries > u64::from(extent.first_entry.is_some()) {
            if_cached(self.index_id, &self.index, 0..entry_position(extent.entries))?;
        }
        let first = self.search_offset(files, extent, from).ok()??.1?;
        let end = first.end_position().saturating_add(max_bytes).min(extent.bytes());
        if_cached(self.log_id, &self.log, first.position..end)
    }

    /// Returns the first index interval for which `reaches` is true. `reaches` must also be true
    /// for all later intervals.
    pub(crate) fn first_interval(
        &self,
        files: &FileCache,
        end: Offset,
        reaches: impl Fn(&IndexInterval) -> bool,
    ) -> io::Result<Option<IndexInterval>> {
        let extent = self.extent(files, end)?;
        if let Some((_, found)) = self.search(files, extent, None, &reaches)? {
            return Ok(found);
        }
        let extent = self.repair(files, end)?;
        Ok(self.search(files, extent, None, &reaches)?.and_then(|(_, found)| found))
    }

    /// Returns whether all the segment's batch headers are known to have a reliable max timestamp.
    pub(crate) fn has_max_timestamps(&self, files: &FileCache) -> io::Result<bool> {
        let (mut known, mut header) = (lock(&self.has_max_timestamps), [0; ENTRY_BYTES]);
        if known.is_none() && self.read_index(files, &mut header, 0)? {
            *known = Some(has_max_timestamps(&header));
        }
        Ok(*known == Some(true))
    }

    /// Records a large read, and returns whether most of its bytes are being read for the first
    /// time.
    pub(crate) fn record_scan(&self, start: u64, end: u64) -> bool {
        let before = self.scanned_to.fetch_max(end, Ordering::Relaxed);
        before <= start + (end - start) / 2
    }

    /// Appends index entries and publishes the segment's new extent to readers.
    pub(crate) fn publish(
        &self,
        index: Option<&dyn File>,
        complete: &[IndexInterval],
        open: IndexInterval,
    ) -> io::Result<()> {
        let mut extent = self.lock();
        let entries = extent.map_or(0, |extent| extent.entries);
        if let Some(index) = index
            && let Err(error) = self.write_entries(index, entries, complete)
        {
            // Remove partly written entries, so that a restart finds none for unpublished batches.
            index.set_len(if entries == 0 { 0 } else { entry_position(entries) })?;
            return Err(error);
        }
        assert!(
            index.is_some() || complete.is_empty(),
            "a segment has index entries to write, but no index file"
        );
        let first_entry = match entries {
            0 => complete.first().copied(),
            _ => extent.and_then(|extent| extent.first_entry),
        };
        let entries = entries + complete.len() as u64;
        *extent = Some(SegmentExtent { entries, open, first_entry });
        Ok(())
    }

    /// Sets the segment's extent, and drops the cached state for bytes beyond it.
    pub(crate) fn set_extent(&self, extent: SegmentExtent) {
        lock(&self.verified).truncate(extent.bytes());
        self.unreadable.truncate(extent.bytes());
        *self.lock() = Some(extent);
    }

    /// Records that the batches in a byte range were verified while in the page cache.
    pub(crate) fn mark_verified(&self, part: Range<u64>) {
        lock(&self.verified).add(part);
    }

    /// Returns whether the segment may have offset gaps between its batches.
    pub(crate) fn holes(&self) -> Holes {
        if self.has_holes.load(Ordering::Relaxed) { Holes::Allowed } else { Holes::None }
    }

    /// Allows offset gaps between the segment's batches from now on.
    pub(crate) fn allow_holes(&self) {
        self.has_holes.store(true, Ordering::Relaxed);
    }

    /// Rules out the file's reuse: `sendfile` has had a part of it, or its stale bytes must go.
    pub(crate) fn forbid_reuse(&self) {
        self.is_reuse_forbidden.store(true, Ordering::Relaxed);
    }

    /// Returns whether the segment's file may be recycled after deletion. A file handed to
    /// `sendfile` may not, because its pages stay in flight for as long as a client delays reading.
    pub(crate) fn is_reusable(&self) -> bool {
        !self.is_reuse_forbidden.load(Ordering::Relaxed) && !self.unreadable.has_any()
    }

    /// Returns whether the batches in a byte range were verified while in the page cache.
    pub(crate) fn is_verified(&self, part: &Range<u64>) -> bool {
        lock(&self.verified).covers(part)
    }

    /// Closes the segment's cached read descriptors.
    pub(crate) fn close_descriptors(&self, files: &FileCache) {
        files.evict(self.log_id);
        files.evict(self.index_id);
    }

    fn try_intervals(
        &self,
        files: &FileCache,
        extent: SegmentExtent,
        from: Offset,
        max_bytes: u64,
    ) -> io::Result<Option<Vec<IndexInterval>>> {
        let Some((ordinal, first)) = self.search_offset(files, extent, from)? else {
            return Ok(None);
        };
        let Some(first) = first else { return Ok(Some(Vec::new())) };
        let mut intervals = vec![first];
        // It is unknown how much of the first interval follows an offset inside it.
        let first_bytes = if first.base == from { first.bytes } else { 0 };
        let mut remaining_bytes = max_bytes.saturating_sub(first_bytes);
        let mut ordinal = ordinal + 1;
        while remaining_bytes > 0 && ordinal <= extent.entries {
            // Read only as many entries as are needed if each has the minimum interval size.
            let wanted = remaining_bytes.div_ceil(u64::from(self.interval_bytes.max(1)));
            let Some(chunk) = self.entries(files, extent, ordinal, wanted)? else {
                return Ok(None);
            };
            ordinal += chunk.len() as u64;
            for next in chunk.into_iter().filter(|next| next.bytes > 0) {
                let last = intervals[intervals.len() - 1];
                if next.base != last.next || next.position != last.end_position() {
                    return Ok(None);
                }
                remaining_bytes = remaining_bytes.saturating_sub(next.bytes);
                intervals.push(next);
                if remaining_bytes == 0 {
                    break;
                }
            }
        }
        Ok((first.base <= from).then_some(intervals))
    }

    /// Like [`Segment::search`], for the interval that contains `offset`. One read suffices if the
    /// segment's records have similar sizes.
    fn search_offset(
        &self,
        files: &FileCache,
        extent: SegmentExtent,
        offset: Offset,
    ) -> io::Result<Option<FoundInterval>> {
        let share = (offset.0 - self.base.0) as f64 / (extent.end().0 - self.base.0).max(1) as f64;
        let guess = ((share * extent.entries as f64) as u64).saturating_sub(SEARCH_ENTRIES / 2);
        self.search(files, extent, Some(guess), &|interval| interval.next > offset)
    }

    /// Binary-searches for the first interval for which `reaches` is true, and returns it with its
    /// ordinal. It first reads the entries from `guess` on. `None` means that the index is damaged.
    fn search(
        &self,
        files: &FileCache,
        extent: SegmentExtent,
        mut guess: Option<u64>,
        reaches: &dyn Fn(&IndexInterval) -> bool,
    ) -> io::Result<Option<FoundInterval>> {
        let (mut low, mut high) = (0, extent.entries);
        let mut found = (extent.open.bytes > 0 && reaches(&extent.open)).then_some(extent.open);
        match extent.first_entry {
            Some(first) if reaches(&first) => return Ok(Some((0, Some(first)))),
            Some(_) => low = 1,
            None => {}
        }
        let mut block = [[0; ENTRY_BYTES]; SEARCH_ENTRIES as usize];
        while low < high {
            let count = (high - low).min(SEARCH_ENTRIES);
            let start = guess.take().unwrap_or(low.midpoint(high - count)).min(high - count);
            let bytes = block[..count as usize].as_flattened_mut();
            if !self.read_index(files, bytes, entry_position(start))? {
                return Ok(None);
            }
            while low.max(start) < high.min(start + count) {
                let middle = low.max(start).midpoint(high.min(start + count));
                let entry = &block[(middle - start) as usize];
                let Some(entry) = IndexInterval::decode(entry, self.base, middle) else {
                    return Ok(None);
                };
                if reaches(&entry) {
                    (high, found) = (middle, Some(entry));
                } else {
                    low = middle + 1;
                }
            }
        }
        Ok(Some((high, found)))
    }

    /// Reads between one and `wanted` intervals from `ordinal` on, including the open interval
    /// after the last entry. Returns `None` if an entry is damaged.
    fn entries(
        &self,
        files: &FileCache,
        extent: SegmentExtent,
        ordinal: u64,
        wanted: u64,
    ) -> io::Result<Option<Vec<IndexInterval>>> {
        let count = wanted.min(ENTRIES_AT_ONCE).min(extent.entries - ordinal);
        if count == 0 {
            return Ok(Some(vec![extent.open]));
        }
        Ok(self.read_entries(files, ordinal..ordinal + count)?.into_iter().collect())
    }

    /// Reads a range of index entries, with `None` for each damaged one.
    pub(super) fn read_entries(
        &self,
        files: &FileCache,
        ordinals: Range<u64>,
    ) -> io::Result<Vec<Option<IndexInterval>>> {
        let count = (ordinals.end - ordinals.start) as usize;
        let mut bytes = vec![0; count * ENTRY_BYTES];
        if !self.read_index(files, &mut bytes, entry_position(ordinals.start))? {
            return Ok(vec![None; count]);
        }
        let (entries, _) = bytes.as_chunks();
        let decoded = ordinals.zip(entries);
        Ok(decoded
            .map(|(ordinal, entry)| IndexInterval::decode(entry, self.base, ordinal))
            .collect())
    }

    /// Reads one index entry, or returns `None` if it is damaged.
    pub(super) fn entry(
        &self,
        files: &FileCache,
        ordinal: u64,
    ) -> io::Result<Option<IndexInterval>> {
        let mut bytes = [0; ENTRY_BYTES];
        let is_there = self.read_index(files, &mut bytes, entry_position(ordinal))?;
        Ok(if is_there { IndexInterval::decode(&bytes, self.base, ordinal) } else { None })
    }

    /// Reads bytes of the index file. Returns false if the file or that range is missing.
    fn read_index(&self, files: &FileCache, bytes: &mut [u8], position: u64) -> io::Result<bool> {
        let index = files.read(self.index_id, &self.index);
        match index.and_then(|index| self.unreadable_index.read_exact(&*index, bytes, position)) {
            Err(error) if is_missing_or_unreadable(&error) => Ok(false),
            read => read.map(|()| true),
        }
    }

    pub(super) fn entries_on_disk(&self, files: &FileCache) -> io::Result<u64> {
        let index = files.read(self.index_id, &self.index);
        let entries = match index.and_then(|index| index.len()) {
            Err(error) if is_missing_or_unreadable(&error) => return Ok(0),
            bytes => entries_in(bytes?),
        };
        let mut header = [0; ENTRY_BYTES];
        let is_foreign =
            entries > 0 && self.read_index(files, &mut header, 0)? && is_unknown_format(&header);
        Ok(if is_foreign { 0 } else { entries })
    }

    fn repair(&self, files: &FileCache, end: Offset) -> io::Result<SegmentExtent> {
        let mut extent = self.lock();
        let end = extent.map_or(end, |extent| extent.open.base);
        let limit = extent.map(|extent| extent.open.position);
        let rebuilt = self.rebuild(files, end, limit)?;
        let open = extent.map_or(rebuilt.open, |extent| extent.open);
        *extent = Some(SegmentExtent::new(rebuilt.entries, open));
        Ok(SegmentExtent::new(rebuilt.entries, open))
    }

    pub(super) fn write_entries(
        &self,
        index: &dyn File,
        ordinal: u64,
        entries: &[IndexInterval],
    ) -> io::Result<()> {
        let mut bytes = Vec::with_capacity((entries.len() + 1) * ENTRY_BYTES);
        let has_max_timestamps = entries.iter().all(|entry| entry.has_max_timestamps);
        if ordinal == 0 || !has_max_timestamps {
            *lock(&self.has_max_timestamps) = Some(has_max_timestamps);
        }
        if ordinal == 0 {
            bytes.extend(file_header(self.base, has_max_timestamps));
        } else if !has_max_timestamps {
            write_all_at(index, &mut [IoSlice::new(&file_header(self.base, false))], 0)?;
        }
        for (entry, ordinal) in entries.iter().zip(ordinal..) {
            bytes.extend(entry.encode(self.base, ordinal));
        }
        let position = if ordinal == 0 { 0 } else { entry_position(ordinal) };
        write_all_at(index, &mut [IoSlice::new(&bytes)], position)
    }

    fn lock(&self) -> MutexGuard<'_, Option<SegmentExtent>> {
        lock(&self.extent)
    }

    /// Returns the last index entry that ends at or below offset `upper` and position `limit`, and
    /// the number of entries up to and including it.
    pub(super) fn last_entry_below(
        &self,
        files: &FileCache,
        upper: Offset,
        limit: u64,
    ) -> io::Result<(u64, IndexInterval)> {
        let is_below = |entry: &IndexInterval| entry.next <= upper && entry.end_position() <= limit;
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
        Ok((0, IndexInterval::first(self.base)))
    }

    /// Returns whether a header is damaged among the batches from `start` to `kept`, which a
    /// truncation inside index entry `ordinal` keeps. A crash may have torn the batches after them,
    /// which is not damage.
    pub(super) fn has_damaged_header(
        &self,
        files: &FileCache,
        ordinal: u64,
        [start, kept]: [&IndexInterval; 2],
        limit: u64,
    ) -> io::Result<bool> {
        let is_there = ordinal < self.entries_on_disk(files)?;
        let entry = if is_there { self.entry(files, ordinal)? } else { None };
        let is_next = |entry: &IndexInterval| {
            (entry.base, entry.position) == (start.next, start.end_position())
                && entry.end_position() <= limit
        };
        let Some(entry) = entry.filter(is_next) else { return Ok(false) };
        let bytes = FileRegion::read(files, self, &[entry])?.bytes;
        let kept_bytes = bytes.get(..(kept.end_position() - entry.position) as usize);
        // If all CRCs match, a batch has a corrupt offset or leader epoch, which its CRC does not
        // cover.
        let is_in_kept = || have_valid_crcs(&bytes) || !kept_bytes.is_some_and(have_valid_crcs);
        Ok(batches_of(&bytes, &entry).is_none() && is_in_kept())
    }

    /// Returns the offsets of the batches that extend into the file's last block.
    pub(super) fn last_block(&self, files: &FileCache) -> Range<Offset> {
        let extent = self.known_extent();
        let block = extent.bytes().saturating_sub(1) / BLOCK_BYTES * BLOCK_BYTES;
        let first = self.first_interval(files, extent.end(), |found| found.end_position() > block);
        first.ok().flatten().map_or(self.base, |found| found.base)..extent.end()
    }
}
