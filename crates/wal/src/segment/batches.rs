//! Walks batches that a disk gave back, believing nothing.

use std::{io, ops::Range};

use tidelog_journal::{checksum::crc32c, env::File};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Offset,
    batch_header::{BATCH_CRC_START, BATCH_OVERHEAD_LEN},
};

use super::lost::LostBlocks;
use crate::index::{Interval, chain};

/// Bytes read at once while walking.
const WINDOW_BYTES: u64 = 256 << 10;
const MAGIC: i8 = 2;

/// Whether offsets may be missing between a segment's batches: they are where it was compacted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holes {
    /// Each batch begins where the one before ended.
    None,
    /// It begins there or later.
    Allowed,
}

/// The header of the batch that starts at `bytes` and must begin at `expected`, or later where
/// holes are allowed; `None` if it is no such batch.
pub(crate) fn header_at(
    bytes: &[u8],
    expected: Offset,
    holes: Holes,
) -> Option<(&[u8; BATCH_HEADER_LEN], BatchHeader)> {
    let header = bytes.first_chunk::<BATCH_HEADER_LEN>()?;
    let facts = BatchHeader::decode(header);
    let follows = match holes {
        Holes::None => facts.base_offset == expected,
        Holes::Allowed => facts.base_offset >= expected,
    };
    let lawful = facts.magic == MAGIC
        && follows
        && facts.last_offset_delta >= 0
        && facts.length >= (BATCH_HEADER_LEN - BATCH_OVERHEAD_LEN) as i32;
    lawful.then_some((header, facts))
}

/// Whether any of these whole batches holds a record: compaction leaves some without.
pub(crate) fn hold_records(mut batches: &[u8]) -> bool {
    while let Some(header) = batches.first_chunk::<BATCH_HEADER_LEN>() {
        let facts = BatchHeader::decode(header);
        if facts.records_count > 0 {
            return true;
        }
        batches = &batches[batches.len().min(facts.batch_bytes() as usize)..];
    }
    false
}

/// Whether a batch's bytes are the ones its own checksum was made of.
pub(crate) fn is_whole(batch: &[u8], facts: &BatchHeader) -> bool {
    crc32c(&[&batch[BATCH_CRC_START..]]) == facts.crc
}

/// Where a batch lies in some bytes, and its facts.
pub(crate) type Placed = (Range<usize>, BatchHeader);

/// The batches of an interval; `None` if the headers are not the ones it was made of, or the file
/// ended before the last batch did. Which offsets may be missing, the headers' checksum says.
pub(crate) fn batches_of(bytes: &[u8], interval: &Interval) -> Option<Vec<Placed>> {
    let mut batches = Vec::new();
    let (mut at, mut expected, mut checksum) = (0, interval.base, 0);
    while at < bytes.len() {
        let (header, facts) = header_at(&bytes[at..], expected, Holes::Allowed)?;
        let end = at + facts.batch_bytes() as usize;
        if end > bytes.len() {
            return None;
        }
        batches.push((at..end, facts));
        checksum = chain(checksum, header);
        expected = facts.next_offset();
        at = end;
    }
    let same = at as u64 == interval.bytes
        && expected == interval.next
        && checksum == interval.headers_checksum;
    same.then_some(batches)
}

/// Whether each of these batches is the one that its own checksum was made of.
pub(crate) fn are_whole(mut bytes: &[u8]) -> bool {
    while !bytes.is_empty() {
        let found = header_at(bytes, Offset::ZERO, Holes::Allowed);
        let Some((_, facts)) = found.filter(|(_, f)| f.batch_bytes() as usize <= bytes.len())
        else {
            return false;
        };
        let (batch, rest) = bytes.split_at(facts.batch_bytes() as usize);
        if !is_whole(batch, &facts) {
            return false;
        }
        bytes = rest;
    }
    true
}

/// Why a walk ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    /// At the offset where it was to end.
    Upper,
    /// Earlier: at the end of the file, or in front of bytes that are no batch or one that reaches
    /// past that offset. Walks go to where a batch ended, so such a header is not to be believed.
    Short,
}

/// What a walk found.
#[derive(Debug)]
pub(crate) struct Walk {
    /// Intervals of full size.
    pub(crate) complete: Vec<Interval>,
    /// The one behind them.
    pub(crate) open: Interval,
    pub(crate) stop: Stop,
}

impl Walk {
    /// Makes an interval of what is left, however small.
    pub(crate) fn close(&mut self) {
        if self.open.bytes > 0 {
            self.complete.push(self.open);
            self.open = self.open.following();
        }
    }
}

/// A segment's file, and what the disk lost of it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogFile<'a> {
    pub(crate) file: &'a dyn File,
    pub(crate) lost: &'a LostBlocks,
}

/// Walks batches from `start` (which may hold batches already) to the offset `upper`, looking at
/// no byte from `limit` on.
pub(crate) fn walk(
    log: LogFile<'_>,
    start: Interval,
    upper: Offset,
    limit: u64,
    interval_bytes: u32,
    holes: Holes,
) -> io::Result<Walk> {
    let mut found = Walk { complete: Vec::new(), open: start, stop: Stop::Upper };
    let mut window = Window { log, limit, start: 0, bytes: Vec::new() };
    while found.open.next < upper {
        let at = found.open.end_position();
        let fits = |(_, facts): &(_, BatchHeader)| {
            at + facts.batch_bytes() as u64 <= limit && facts.next_offset() <= upper
        };
        let next = header_at(window.header(at)?, found.open.next, holes);
        let Some((header, facts)) = next.filter(fits) else {
            found.stop = Stop::Short;
            break;
        };
        found.open.add(header, &facts);
        if found.open.bytes >= u64::from(interval_bytes) {
            found.complete.push(found.open);
            found.open = found.open.following();
        }
    }
    Ok(found)
}

/// Part of a file, read ahead.
struct Window<'a> {
    log: LogFile<'a>,
    limit: u64,
    start: u64,
    bytes: Vec<u8>,
}

impl Window<'_> {
    /// The bytes from `position`: a whole header, or less at the limit.
    fn header(&mut self, position: u64) -> io::Result<&[u8]> {
        let wanted = (position + BATCH_HEADER_LEN as u64).min(self.limit);
        if position < self.start || wanted > self.start + self.bytes.len() as u64 {
            let len = self.limit.saturating_sub(position).min(WINDOW_BYTES);
            self.bytes.resize(len as usize, 0);
            self.start = position;
            self.log.lost.read_exact(self.log.file, &mut self.bytes, position)?;
        }
        Ok(&self.bytes[(position - self.start) as usize..])
    }
}
