//! Reads and verifies batches from a partition's segments. Corrupt bytes are never served.
//!
//! A batch is returned only if its offset follows the previous batch's, the headers in its index
//! interval match the index's checksum, and its own CRC matches.

use std::{
    collections::VecDeque,
    io,
    ops::Range,
    sync::{Arc, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard, atomic::Ordering},
};

use bytes::Bytes;
use tidelog_journal::error::{FsErrorClass, classify};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Entry, FileBytes, Offset, transaction_messages::EndTxnMarker,
};

use super::{
    batch_scan::{BatchSpan, batches_of},
    log_segment::Segment,
    read_region::FileRegion,
    unreadable_blocks::is_missing_or_unreadable,
};
use crate::{
    common::error::ReadError,
    files::file_cache::FileCache,
    formats::{batches::has_valid_crc, index::IndexInterval},
    sync::{AtomicI64, read_lock, write_lock},
};

/// The handle that all readers of a partition's segments share.
#[derive(Debug)]
pub struct SegmentReader {
    files: Arc<FileCache>,
    /// The segment list. Each read holds the read lock, so files are not truncated or deleted under
    /// it.
    view: RwLock<SegmentList>,
    end: AtomicI64,
}

/// A partition's segments, sorted by base offset.
#[derive(Debug)]
pub(crate) struct SegmentList {
    pub(crate) start: Offset,
    pub(crate) segments: Vec<Arc<Segment>>,
    /// No batch is appended to a segment that starts below this offset.
    pub(crate) sealed_below: Offset,
    pub(crate) is_removed: bool,
    /// The size of all segments but the last, until the list changes.
    pub(super) closed_bytes: OnceLock<u64>,
}

impl SegmentReader {
    pub(crate) fn new(files: Arc<FileCache>, start: Offset, end: Offset) -> SegmentReader {
        let view = SegmentList {
            start,
            segments: Vec::new(),
            sealed_below: Offset::ZERO,
            is_removed: false,
            closed_bytes: OnceLock::new(),
        };
        SegmentReader { files, view: RwLock::new(view), end: AtomicI64::new(end.0) }
    }

    /// Returns the first offset that the segments still hold.
    #[must_use]
    pub fn start_offset(&self) -> Offset {
        self.view().start
    }

    /// Returns the offset after the last batch.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        Offset(self.end.load(Ordering::Acquire))
    }

    /// Reads whole batches, starting with the one that contains `from` and ending at or below
    /// `upper`. Returns at most `max_bytes`, except that `at_least_one` allows an oversized first
    /// batch. Each returned chunk holds one or more batches. The result is empty if `from` is the
    /// end offset or the first batch extends past `upper`.
    ///
    /// # Errors
    /// See [`ReadError`]. A read stops before a damaged batch, and fails only if that is the first
    /// one.
    pub fn read(
        &self,
        from: Offset,
        upper: Offset,
        max_bytes: usize,
        at_least_one: bool,
    ) -> Result<Vec<Bytes>, ReadError> {
        let request = ReadRequest { from, upper, max_bytes, at_least_one, allows_sendfile: false };
        self.read_stream(&request, None).map(|read| read.chunks)
    }

    /// Like [`SegmentReader::read`], but uses the read-ahead data in `ahead` if it still matches
    /// the index.
    pub(crate) fn read_stream(
        &self,
        request: &ReadRequest,
        ahead: Option<&FileRegion>,
    ) -> Result<SegmentRead, ReadError> {
        let view = self.open_view()?;
        let mut read = SegmentRead::empty(request.from);
        let Some((segment, end)) = self.locate(&view, request.from)? else { return Ok(read) };
        // Do not read batches that the writer is still publishing, or the reader would get past the
        // end offset.
        let request = &ReadRequest { upper: request.upper.min(end), ..*request };
        let intervals = self.intervals(segment, end, request.from, request.max_bytes as u64)?;
        if request.allows_sendfile
            && let Some(read) = self.read_to_send(segment, end, &intervals, request)?
        {
            return Ok(read);
        }
        let from_ahead =
            ahead.and_then(|ahead| self.pick_from_read_ahead(segment, &intervals, request, ahead));
        read.is_ahead = from_ahead.is_some();
        let (region, picked) = match from_ahead {
            Some(found) => found,
            None => {
                let region = self.region(segment, end, &intervals)?;
                let picked = self.pick(&region, &intervals, request)?;
                (region, picked)
            }
        };
        if !picked.range.is_empty() {
            if region.is_cached {
                segment.mark_verified(region.position_of(&picked.range));
            }
            // Copy a small slice, so that it does not keep a much larger buffer alive.
            let wanted = region.bytes.slice(picked.range);
            let is_small = wanted.len() < region.bytes.len() / 4;
            read.chunks.push(if is_small { Bytes::copy_from_slice(&wanted) } else { wanted });
            read.next = picked.next;
        }
        Ok(read)
    }

    /// Verifies about `bytes` of the first batches in a range, as the disk has them. Returns the
    /// offset after them and their size, which is 0 if the range has no whole batch.
    pub(crate) fn scrub(
        &self,
        offsets: Range<Offset>,
        bytes: u64,
    ) -> Result<(Offset, u64), ReadError> {
        let view = self.open_view()?;
        let from = offsets.start;
        let Some((segment, end)) = self.locate(&view, from)? else { return Ok((from, 0)) };
        let intervals = self.intervals(segment, end, from, bytes)?;
        let region = FileRegion::read_uncached(&self.files, segment, &intervals);
        let region = region.map_err(|error| io_error(segment, end, error))?;
        let upper = offsets.end.min(end);
        let max_bytes = usize::MAX;
        let request =
            ReadRequest { from, upper, max_bytes, at_least_one: true, allows_sendfile: false };
        let picked = self.pick(&region, &intervals, &request)?;
        Ok((picked.next, picked.range.len() as u64))
    }

    /// Returns whether the page cache has all that a read from `from` needs.
    pub(crate) fn is_cached(&self, from: Offset, max_bytes: u64) -> bool {
        let Ok(view) = self.open_view() else { return false };
        let Ok(Some((segment, _))) = self.locate(&view, from) else { return false };
        segment.if_cached(&self.files, from, max_bytes).is_some()
    }

    /// Reads ahead the bytes that a read from `from` would need, if they are large enough to be
    /// worth it. Errors are ignored, because the actual read reports them.
    pub(crate) fn read_ahead(&self, from: Offset, max_bytes: u64) -> Option<FileRegion> {
        let view = self.open_view().ok()?;
        let (segment, end) = self.locate(&view, from).ok()??;
        let intervals = self.intervals(segment, end, from, max_bytes).ok()?;
        let max_len = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        if !FileRegion::is_large(&intervals)
            || self.sendable(segment, &intervals, max_len, end).is_some()
        {
            return None;
        }
        FileRegion::read(&self.files, segment, &intervals).ok()
    }

    /// Returns the end offset of the last batch that ends at or below `offset`. Truncating there
    /// neither splits a batch nor leaves the log ending in a hole.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn batch_boundary(&self, offset: Offset) -> Result<Offset, ReadError> {
        let view = self.open_view()?;
        let Some((segment, end)) = self.locate(&view, offset)? else { return Ok(offset) };
        let intervals = self.intervals(segment, end, offset, 0)?;
        let region = self.region(segment, end, &intervals)?;
        let batches = self.verified_batches(&region.bytes, &intervals[0])?;
        let below =
            batches.iter().take_while(|(_, batch_header)| batch_header.next_offset() <= offset);
        Ok(below.last().map_or(intervals[0].base, |(_, batch_header)| batch_header.next_offset()))
    }

    /// Iterates over the headers of all batches from the one that contains `from`. A damaged range
    /// yields one error, and iteration continues after it. Blocks on the disk, so use it only at
    /// startup.
    #[must_use]
    pub fn headers_from(self: &Arc<Self>, from: Offset) -> Headers {
        Headers { reader: Arc::clone(self), next: from, ready: VecDeque::new(), is_done: false }
    }

    pub(crate) fn set_end(&self, end: Offset) {
        self.end.store(end.0, Ordering::Release);
    }

    pub(crate) fn view(&self) -> RwLockReadGuard<'_, SegmentList> {
        read_lock(&self.view)
    }

    /// Locks the segment list for writing, after waiting for the reads in progress.
    pub(crate) fn view_mut(&self) -> RwLockWriteGuard<'_, SegmentList> {
        let mut view = write_lock(&self.view);
        view.closed_bytes.take();
        view
    }

    pub(super) fn open_view(&self) -> Result<RwLockReadGuard<'_, SegmentList>, ReadError> {
        let view = self.view();
        if view.is_removed { Err(ReadError::Closed) } else { Ok(view) }
    }

    /// Returns the segment that contains `from` and its end offset, or `None` if `from` is the
    /// log's end offset.
    pub(super) fn locate<'a>(
        &self,
        view: &'a SegmentList,
        from: Offset,
    ) -> Result<Option<(&'a Segment, Offset)>, ReadError> {
        let end = self.end_offset();
        if from < view.start || from > end {
            let (log_start_offset, log_end_offset) = (view.start, end);
            return Err(ReadError::OffsetOutOfRange {
                offset: from,
                log_start_offset,
                log_end_offset,
            });
        }
        if from == end {
            return Ok(None);
        }
        let next = view.segments.partition_point(|segment| segment.base <= from);
        let next_base = view.segments.get(next).map_or(end, |segment| segment.base);
        match next.checked_sub(1) {
            Some(index) => Ok(Some((&view.segments[index], next_base))),
            None => Err(ReadError::Damaged { range: view.start..next_base }),
        }
    }

    /// Returns each segment that starts below `upper`, with its end offset.
    pub(super) fn segments_below<'a>(
        &self,
        view: &'a SegmentList,
        upper: Offset,
    ) -> impl Iterator<Item = (&'a Segment, Offset)> {
        let ends = view.segments.iter().skip(1).map(|segment| segment.base);
        let ends = ends.chain([self.end_offset()]);
        let segments = view.segments.iter().map(|segment| &**segment).zip(ends);
        segments.take_while(move |(segment, _)| segment.base < upper)
    }

    pub(super) fn intervals(
        &self,
        segment: &Segment,
        end: Offset,
        from: Offset,
        max_bytes: u64,
    ) -> Result<Vec<IndexInterval>, ReadError> {
        let found = segment.intervals(&self.files, end, from, max_bytes);
        let intervals = found.map_err(|error| io_error(segment, end, error))?;
        if intervals.is_empty() {
            let extent = segment.extent(&self.files, end).map_err(|e| io_error(segment, end, e))?;
            let start = if extent.end() <= from { extent.end() } else { from };
            return Err(ReadError::Damaged { range: start..end });
        }
        Ok(intervals)
    }

    pub(super) fn files(&self) -> &FileCache {
        &self.files
    }

    /// Reads the bytes of these index intervals from a segment that ends at offset `end`.
    pub(super) fn region(
        &self,
        segment: &Segment,
        end: Offset,
        intervals: &[IndexInterval],
    ) -> Result<FileRegion, ReadError> {
        FileRegion::read(&self.files, segment, intervals)
            .map_err(|error| io_error(segment, end, error))
    }

    /// Verifies an index interval's headers and returns its batches. `bytes` may extend past the
    /// interval.
    pub(super) fn verified_batches(
        &self,
        bytes: &[u8],
        interval: &IndexInterval,
    ) -> Result<Vec<BatchSpan>, ReadError> {
        let part = &bytes[..bytes.len().min(interval.bytes as usize)];
        let damaged = ReadError::Damaged { range: interval.base..interval.next };
        batches_of(part, interval).ok_or(damaged)
    }

    /// Selects the requested batches from read-ahead data, or returns `None` if it does not have
    /// them. A mismatch is not damage: the segment may have been truncated and rewritten since.
    fn pick_from_read_ahead(
        &self,
        segment: &Segment,
        intervals: &[IndexInterval],
        request: &ReadRequest,
        ahead: &FileRegion,
    ) -> Option<(FileRegion, PickedBatches)> {
        let covered = ahead.covered(segment, intervals);
        let picked = self.pick(ahead, covered, request).ok()?;
        (!covered.is_empty()).then(|| (ahead.clone(), picked))
    }

    /// Selects the requested batches as a byte range of `region`. Stops before a damaged batch, and
    /// fails only if that is the first one.
    pub(super) fn pick(
        &self,
        region: &FileRegion,
        intervals: &[IndexInterval],
        request: &ReadRequest,
    ) -> Result<PickedBatches, ReadError> {
        let mut picked = PickedBatches { range: 0..0, next: request.from };
        for interval in intervals {
            let (region_position, rest) = region.bytes_from(interval);
            match self.verified_batches(rest, interval) {
                Ok(batches) => match request.pick(rest, &batches, region_position, &mut picked) {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(range) if picked.range.is_empty() => {
                        // The read may start in a compaction hole before the damaged batch, so
                        // extend the range to include `from`.
                        let range = range.start.min(request.from)..range.end;
                        return Err(ReadError::Damaged { range });
                    }
                    Err(_) => break,
                },
                Err(damaged) if picked.range.is_empty() => return Err(damaged),
                Err(_) => break,
            }
        }
        Ok(picked)
    }
}

/// The result of a read from a partition's segments.
#[derive(Debug)]
pub(crate) struct SegmentRead {
    /// The batches read into memory, in chunks of whole batches.
    pub(crate) chunks: Vec<Bytes>,
    /// The following batches, left in the file for `sendfile`.
    pub(crate) file: Option<FileBytes>,
    /// The offset after the last batch read.
    pub(crate) next: Offset,
    /// Whether the batches came from read-ahead data.
    pub(crate) is_ahead: bool,
}

impl SegmentRead {
    /// Returns the empty result of a read at `from`.
    pub(super) fn empty(from: Offset) -> SegmentRead {
        SegmentRead { chunks: Vec::new(), file: None, next: from, is_ahead: false }
    }

    /// Returns the base offset of the first batch read into memory.
    pub(crate) fn base(&self) -> Option<Offset> {
        let base = self.chunks.first()?.first_chunk()?;
        Some(Offset(i64::from_be_bytes(*base)))
    }

    /// Returns the total size of the batches, in memory and in the file.
    pub(crate) fn bytes(&self) -> usize {
        let in_memory: usize = self.chunks.iter().map(Bytes::len).sum();
        in_memory + self.file.as_ref().map_or(0, |file| file.len)
    }
}

/// The parameters of a read from a partition's segments.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadRequest {
    pub(crate) from: Offset,
    pub(crate) upper: Offset,
    pub(crate) max_bytes: usize,
    pub(crate) at_least_one: bool,
    /// Whether the result may be a file range for `sendfile`.
    pub(crate) allows_sendfile: bool,
}

/// The consecutive batches selected for a read.
pub(super) struct PickedBatches {
    /// The batches' byte range within the region.
    pub(super) range: Range<usize>,
    /// The offset after the last selected batch.
    pub(super) next: Offset,
}

impl ReadRequest {
    /// Adds the requested batches to `picked`. `bytes` starts at `region_position` in the region.
    /// Returns whether more batches may be added, or the offsets of a damaged batch as the error.
    fn pick(
        &self,
        bytes: &[u8],
        batches: &[BatchSpan],
        region_position: usize,
        picked: &mut PickedBatches,
    ) -> Result<bool, Range<Offset>> {
        for (range, batch_header) in batches {
            if batch_header.next_offset() <= self.from {
                continue;
            }
            let is_first = picked.range.end == 0;
            let fits = picked.range.len() + range.len() <= self.max_bytes;
            if batch_header.next_offset() > self.upper || !(fits || is_first && self.at_least_one) {
                return Ok(false);
            }
            if !has_valid_crc(&bytes[range.clone()], batch_header) {
                return Err(batch_header.base_offset..batch_header.next_offset());
            }
            let start = if is_first { region_position + range.start } else { picked.range.start };
            *picked = PickedBatches {
                range: start..region_position + range.end,
                next: batch_header.next_offset(),
            };
        }
        Ok(true)
    }
}

/// An iterator over a partition's batch headers in offset order, each with its batch's marker.
#[derive(Debug)]
pub struct Headers {
    reader: Arc<SegmentReader>,
    next: Offset,
    ready: VecDeque<(BatchHeader, Option<EndTxnMarker>)>,
    is_done: bool,
}

impl Iterator for Headers {
    type Item = Result<(BatchHeader, Option<EndTxnMarker>), ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(header) = self.ready.pop_front() {
            return Some(Ok(header));
        }
        if self.is_done {
            return None;
        }
        match self.fill() {
            Ok(()) => self.ready.pop_front().map(Ok),
            Err(ReadError::Damaged { range }) => {
                self.next = range.end;
                Some(Err(ReadError::Damaged { range }))
            }
            Err(error) => {
                self.is_done = true;
                Some(Err(error))
            }
        }
    }
}

/// The number of bytes that [`Headers`] reads at a time.
const HEADERS_BYTES: usize = 1 << 20;

impl Headers {
    fn fill(&mut self) -> Result<(), ReadError> {
        let upper = self.reader.end_offset();
        for run in self.reader.read(self.next, upper, HEADERS_BYTES, true)? {
            let mut rest = &run[..];
            while let Some(header) = rest.first_chunk::<BATCH_HEADER_LEN>() {
                let batch_header = BatchHeader::decode(header);
                let (batch, following) = rest.split_at(batch_header.batch_bytes() as usize);
                let control_record = batch_header.is_control().then(|| &batch[BATCH_HEADER_LEN..]);
                self.ready.push_back((batch_header, control_record.and_then(EndTxnMarker::parse)));
                self.next = batch_header.next_offset();
                rest = following;
            }
        }
        Ok(())
    }
}

/// Verifies a batch that is a part of `region`, and returns it.
pub(super) fn entry_of(
    region: &FileRegion,
    batch: &[u8],
    batch_header: &BatchHeader,
) -> Result<Entry, ReadError> {
    match batch.first_chunk::<BATCH_HEADER_LEN>() {
        Some(header) if has_valid_crc(batch, batch_header) => {
            // A small batch must not keep a large region in memory: callers count only the batch.
            let records = match 2 * batch.len() >= region.bytes.len() {
                true => region.bytes.slice_ref(&batch[BATCH_HEADER_LEN..]),
                false => Bytes::copy_from_slice(&batch[BATCH_HEADER_LEN..]),
            };
            Ok(Entry { header: *header, records })
        }
        _ => {
            Err(ReadError::Damaged { range: batch_header.base_offset..batch_header.next_offset() })
        }
    }
}

/// Converts an I/O error on a segment's file into a read error. A missing or unreadable file marks
/// the whole segment, up to `end`, as damaged.
pub(super) fn io_error(segment: &Segment, end: Offset, source: io::Error) -> ReadError {
    match classify(&source) {
        FsErrorClass::TooManyOpenFiles => ReadError::TooManyOpenFiles,
        FsErrorClass::Other if is_missing_or_unreadable(&source) => {
            ReadError::Damaged { range: segment.base..end }
        }
        FsErrorClass::DiskFull | FsErrorClass::Other => {
            ReadError::Io { path: segment.log.clone(), source }
        }
    }
}
