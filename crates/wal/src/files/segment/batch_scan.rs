//! Parses and validates the batches in bytes read from a segment file, treating those bytes as
//! untrusted.

use std::{io, ops::Range};

use tidelog_journal::env::File;
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, LeaderEpoch, Offset, batch_header::BATCH_OVERHEAD_LEN,
};

use super::unreadable_blocks::UnreadableBlocks;
use crate::formats::{
    batches::has_valid_crc,
    index::{IndexInterval, chain_checksum},
};

/// The number of bytes read at a time during a scan.
const WINDOW_BYTES: u64 = 256 << 10;
const MAGIC: i8 = 2;

/// Whether a segment may have offset gaps between its batches, as compaction leaves them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holes {
    /// Each batch starts exactly where the previous one ended.
    None,
    /// A batch may start at or after the end of the previous one.
    Allowed,
}

/// Parses the batch header at the start of `bytes`. Returns `None` if it is malformed or does not
/// start at `expected` (or later, if holes are allowed).
pub(crate) fn header_at(
    bytes: &[u8],
    expected: Offset,
    holes: Holes,
) -> Option<(&[u8; BATCH_HEADER_LEN], BatchHeader)> {
    let header = bytes.first_chunk::<BATCH_HEADER_LEN>()?;
    let batch_header = BatchHeader::decode(header);
    let follows = match holes {
        Holes::None => batch_header.base_offset == expected,
        Holes::Allowed => batch_header.base_offset >= expected,
    };
    let is_valid = batch_header.magic == MAGIC
        && follows
        && batch_header.last_offset_delta >= 0
        && batch_header.length >= (BATCH_HEADER_LEN - BATCH_OVERHEAD_LEN) as i32;
    is_valid.then_some((header, batch_header))
}

/// Returns whether any of these batches has a record. Compaction can leave empty batches.
pub(crate) fn contains_records(mut batches: &[u8]) -> bool {
    while let Some(header) = batches.first_chunk::<BATCH_HEADER_LEN>() {
        let batch_header = BatchHeader::decode(header);
        if batch_header.records_count > 0 {
            return true;
        }
        batches = &batches[batches.len().min(batch_header.batch_bytes() as usize)..];
    }
    false
}

/// A batch's byte range within a buffer, and its header.
pub(crate) type BatchSpan = (Range<usize>, BatchHeader);

/// Splits an index interval's bytes into batches. Returns `None` if the headers do not match the
/// interval's checksum, or the last batch is incomplete. That checksum also validates any offset
/// gaps.
pub(crate) fn batches_of(bytes: &[u8], interval: &IndexInterval) -> Option<Vec<BatchSpan>> {
    let mut batches = Vec::new();
    let (mut position, mut expected, mut checksum) = (0, interval.base, 0);
    while position < bytes.len() {
        let (header, batch_header) = header_at(&bytes[position..], expected, Holes::Allowed)?;
        let end = position + batch_header.batch_bytes() as usize;
        if end > bytes.len() {
            return None;
        }
        batches.push((position..end, batch_header));
        checksum = chain_checksum(checksum, header);
        expected = batch_header.next_offset();
        position = end;
    }
    let same = position as u64 == interval.bytes
        && expected == interval.next
        && checksum == interval.headers_checksum;
    same.then_some(batches)
}

/// Returns whether `bytes` consists of complete batches that all match their CRCs.
pub(crate) fn have_valid_crcs(mut bytes: &[u8]) -> bool {
    while !bytes.is_empty() {
        let found = header_at(bytes, Offset::ZERO, Holes::Allowed);
        let Some((_, batch_header)) =
            found.filter(|(_, f)| f.batch_bytes() as usize <= bytes.len())
        else {
            return false;
        };
        let (batch, rest) = bytes.split_at(batch_header.batch_bytes() as usize);
        if !has_valid_crc(batch, &batch_header) {
            return false;
        }
        bytes = rest;
    }
    true
}

/// The reason why a scan of a segment file ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanEnd {
    /// The scan reached its target offset.
    ReachedTarget,
    /// The scan stopped early: at the end of the file, at invalid bytes, or at a batch that extends
    /// past the target offset. The target is always a batch boundary, so such a header must be
    /// corrupt.
    Short,
}

/// The index intervals that a scan of a segment file produced.
#[derive(Debug)]
pub(crate) struct BatchScan {
    /// The intervals that reached the full index interval size.
    pub(crate) complete: Vec<IndexInterval>,
    /// The partial interval after the complete ones.
    pub(crate) open: IndexInterval,
    pub(crate) stop: ScanEnd,
    /// The first and the last batch with records. Empty ones may have a guessed leader epoch.
    first: Option<BatchHeader>,
    last: Option<BatchHeader>,
}

impl BatchScan {
    /// Compares the leader epochs at both ends with those of the neighbouring batches.
    pub(crate) fn check_ends(&mut self, before: Option<LeaderEpoch>, after: Option<LeaderEpoch>) {
        let floor = before.unwrap_or(LeaderEpoch::NONE);
        let too_low = self.first.filter(|first| first.leader_epoch < floor);
        let too_high = self.last.filter(|last| after.is_some_and(|it| it < last.leader_epoch));
        too_low.iter().chain(&too_high).for_each(|batch| self.reject(batch));
    }

    /// Completes the last interval, however small it is.
    pub(crate) fn close(&mut self) {
        if self.open.bytes > 0 {
            self.complete.push(self.open);
            self.open = self.open.following();
        }
    }

    /// Adds the next batch. Its CRC doesn't cover its leader epoch, but a log's epochs never
    /// decrease. If they do, either batch may be the damaged one.
    fn add(&mut self, header: &[u8; BATCH_HEADER_LEN], batch: BatchHeader) {
        self.open.add(header, &batch);
        if batch.records_count == 0 {
            return;
        }
        self.first.get_or_insert(batch);
        if let Some(previous) = self.last.replace(batch)
            && previous.leader_epoch > batch.leader_epoch
        {
            self.reject(&previous);
            self.reject(&batch);
        }
    }

    /// Makes every read of a scanned batch's interval fail.
    fn reject(&mut self, batch: &BatchHeader) {
        let offset = batch.base_offset;
        let ordinal = self.complete.partition_point(|interval| interval.next <= offset);
        let interval = self.complete.get_mut(ordinal).unwrap_or(&mut self.open);
        assert!((interval.base..interval.next).contains(&offset), "{offset} was not scanned");
        interval.headers_checksum = interval.headers_checksum.wrapping_add(1);
    }
}

/// A segment's log file, together with its known unreadable blocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogFile<'a> {
    pub(crate) file: &'a dyn File,
    pub(crate) unreadable: &'a UnreadableBlocks,
}

/// Scans batch headers from the end of `start`, which may already hold batches, up to offset
/// `upper`. Reads no bytes at or beyond position `limit`.
pub(crate) fn scan_batches(
    log: LogFile<'_>,
    start: IndexInterval,
    upper: Offset,
    limit: u64,
    interval_bytes: u32,
    holes: Holes,
) -> io::Result<BatchScan> {
    let mut scan = BatchScan {
        complete: Vec::new(),
        open: start,
        stop: ScanEnd::ReachedTarget,
        first: None,
        last: None,
    };
    let mut window = ReadWindow { log, limit, start: 0, bytes: Vec::new() };
    while scan.open.next < upper {
        let position = scan.open.end_position();
        let fits = |(_, batch_header): &(_, BatchHeader)| {
            position + batch_header.batch_bytes() as u64 <= limit
                && batch_header.next_offset() <= upper
        };
        let next = header_at(window.header(position)?, scan.open.next, holes);
        let Some((header, batch_header)) = next.filter(fits) else {
            scan.stop = ScanEnd::Short;
            break;
        };
        scan.add(header, batch_header);
        if scan.open.bytes >= u64::from(interval_bytes) {
            scan.complete.push(scan.open);
            scan.open = scan.open.following();
        }
    }
    Ok(scan)
}

/// A read buffer over part of a segment file.
struct ReadWindow<'a> {
    log: LogFile<'a>,
    limit: u64,
    start: u64,
    bytes: Vec<u8>,
}

impl ReadWindow<'_> {
    /// Returns the buffered bytes from `position` on: at least a full batch header, unless the
    /// limit is reached.
    fn header(&mut self, position: u64) -> io::Result<&[u8]> {
        let wanted = (position + BATCH_HEADER_LEN as u64).min(self.limit);
        if position < self.start || wanted > self.start + self.bytes.len() as u64 {
            let len = self.limit.saturating_sub(position).min(WINDOW_BYTES);
            self.bytes.resize(len as usize, 0);
            self.start = position;
            self.log.unreadable.read_exact(self.log.file, &mut self.bytes, position)?;
        }
        Ok(&self.bytes[(position - self.start) as usize..])
    }
}
