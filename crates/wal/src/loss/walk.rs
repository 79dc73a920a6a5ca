//! Reads a partition's segments from front to back, and tells what they hold and what they lack.

use std::{ops::Range, path::PathBuf};

use tidelog_journal::error::DiskError;
use tidelog_types::{BatchHeader, Entry, LeaderEpoch, Offset};

use super::salvage::{Neighbours, salvage};
use crate::{
    checkpoint::PartitionEntry,
    compaction::batches_in,
    error::ReadError,
    found_damage::forget,
    segment::{SegmentReader, Segments},
};

/// Bytes that are read at once.
const READ_BYTES: usize = 1 << 20;

/// A part of a segment.
#[derive(Debug)]
pub(super) enum Part {
    Whole(Entry),
    /// Whole itself, though no read hands it out.
    Salvaged(Entry),
    Lost(Range<Offset>),
}

impl Part {
    /// Its first offset.
    pub(super) fn start(&self) -> Offset {
        match self {
            Part::Whole(batch) | Part::Salvaged(batch) => batch.facts().base_offset,
            Part::Lost(offsets) => offsets.start,
        }
    }
}

/// What was found in a partition's segments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Found {
    /// All offsets that are lost, in order.
    pub(super) lost: Vec<Range<Offset>>,
    /// The checkpoint calls some offsets damaged, though they may read by now.
    pub(super) is_known: bool,
    /// The segments that no read gives all of, but for those that are gone.
    pub(super) segments: Vec<DamagedSegment>,
    pub(super) first_epoch: LeaderEpoch,
    pub(super) last_epoch: LeaderEpoch,
}

impl Found {
    /// Whether there is nothing to give up nor to mend.
    pub(super) fn is_nothing(&self) -> bool {
        self.lost.is_empty() && self.segments.is_empty() && !self.is_known
    }
}

/// A segment that lacks something, or has damaged headers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DamagedSegment {
    pub(super) range: Range<Offset>,
    /// That of the batch in front of it; of the log's first one where there is none.
    pub(super) leader_epoch: LeaderEpoch,
}

/// Reads all of a partition's segments.
pub(super) fn find(segments: &Segments, entry: &PartitionEntry) -> Result<Found, DiskError> {
    let reader = segments.reader();
    let (start, end) = (reader.start_offset(), reader.end_offset());
    let (mut lost, mut damaged) = (Vec::new(), Vec::new());
    let (mut first_epoch, mut last_epoch) = (None, None);
    let ranges = ranges(&reader);
    let first = ranges.first().map_or(end, |range| range.start);
    if start < first {
        lost.push(start..first);
    }
    let known = entry.damaged.iter().filter(|range| range.end > start).cloned();
    let mut known: Vec<Range<Offset>> = known.collect();
    let is_known = !known.is_empty();
    for range in ranges {
        let (leader_epoch, mut is_damaged) = (last_epoch, false);
        let offsets = range.start.max(start)..range.end;
        walk(&reader, offsets, &entry.damaged, leader_epoch, |part| {
            is_damaged |= !matches!(part, Part::Whole(_));
            match part {
                Part::Whole(batch) | Part::Salvaged(batch) => {
                    let facts = batch.facts();
                    last_epoch = Some(facts.leader_epoch);
                    first_epoch = first_epoch.or(last_epoch);
                    if !known.is_empty() && facts.records_count > 0 {
                        forget(&mut known, &(facts.base_offset..facts.next_offset()));
                    }
                }
                Part::Lost(offsets) => lost.push(offsets),
            }
            Ok(())
        })?;
        if is_damaged {
            damaged.push((range, leader_epoch));
        }
    }
    // Known to be lost, though a batch without records may have taken its place.
    lost.extend(known);
    let first_epoch = first_epoch.unwrap_or(LeaderEpoch(0));
    let damaged = damaged.into_iter().map(|(range, leader_epoch)| {
        let leader_epoch = leader_epoch.unwrap_or(first_epoch);
        DamagedSegment { range, leader_epoch }
    });
    Ok(Found {
        lost: joined(lost),
        is_known,
        segments: damaged.collect(),
        first_epoch,
        last_epoch: last_epoch.unwrap_or(first_epoch),
    })
}

/// Where the segments begin and end.
pub(super) fn ranges(reader: &SegmentReader) -> Vec<Range<Offset>> {
    let bases: Vec<Offset> = reader.view().segments.iter().map(|segment| segment.base).collect();
    let ends = bases.iter().copied().skip(1).chain([reader.end_offset()]);
    bases.iter().copied().zip(ends).map(|(base, end)| base..end).collect()
}

/// Hands out what these offsets of one segment hold. `known` are offsets that are lost, although
/// nothing in the segment may say so; `before` is the leader epoch in front of all.
pub(super) fn walk(
    reader: &SegmentReader,
    offsets: Range<Offset>,
    known: &[Range<Offset>],
    mut before: Option<LeaderEpoch>,
    mut take: impl FnMut(Part) -> Result<(), DiskError>,
) -> Result<(), DiskError> {
    let mut next = offsets.start;
    while next < offsets.end {
        let pieces = match reader.read(next, offsets.end, READ_BYTES, true) {
            Err(ReadError::Damaged { range }) if range.end > next => {
                let end = range.end.min(offsets.end);
                for part in parts_of(reader, next..end, before)? {
                    if let Part::Salvaged(batch) = &part {
                        before = Some(batch.facts().leader_epoch);
                    }
                    take(part)?;
                }
                next = end;
                continue;
            }
            read => read.map_err(|error| disk_error(error, reader))?,
        };
        for batch in pieces.iter().flat_map(batches_in) {
            let (base, end) = (batch.facts().base_offset, batch.facts().next_offset());
            let is_lost = |lost: &Range<Offset>| lost.start < base && next < lost.end;
            if known.iter().any(is_lost) {
                take(Part::Lost(next..base))?;
            }
            before = Some(batch.facts().leader_epoch);
            take(Part::Whole(batch))?;
            next = end;
        }
        if pieces.is_empty() {
            take(Part::Lost(next..offsets.end))?;
            return Ok(());
        }
    }
    Ok(())
}

/// What there is of offsets that no read gives. Only where headers are damaged is that anything:
/// one damaged header takes its neighbours along.
fn parts_of(
    reader: &SegmentReader,
    offsets: Range<Offset>,
    before: Option<LeaderEpoch>,
) -> Result<Vec<Part>, DiskError> {
    let damaged = match reader.damaged_interval(offsets.start) {
        Err(ReadError::Damaged { .. }) => None,
        found => found.map_err(|error| disk_error(error, reader))?,
    };
    let Some(damaged) = damaged.filter(|damaged| damaged.interval.next >= offsets.end) else {
        return Ok(vec![Part::Lost(offsets)]);
    };
    let neighbours = Neighbours { before, after: epoch_at(reader, offsets.end) };
    let parts = salvage(&damaged, offsets.end, neighbours).into_iter();
    // The log may start within.
    let is_there = |part: Part| match part {
        Part::Lost(lost) => {
            let lost = lost.start.max(offsets.start)..lost.end;
            (lost.start < lost.end).then_some(Part::Lost(lost))
        }
        Part::Whole(batch) | Part::Salvaged(batch) => {
            (batch.facts().next_offset() > offsets.start).then_some(Part::Salvaged(batch))
        }
    };
    Ok(parts.filter_map(is_there).collect())
}

/// The leader epoch of the batch that holds an offset, if that can be read.
fn epoch_at(reader: &SegmentReader, offset: Offset) -> Option<LeaderEpoch> {
    let read = reader.read(offset, reader.end_offset(), 1, true).ok()?;
    Some(BatchHeader::decode(read.first()?.first_chunk()?).leader_epoch)
}

/// The same offsets in order, without neighbours that touch.
fn joined(mut lost: Vec<Range<Offset>>) -> Vec<Range<Offset>> {
    lost.sort_by_key(|range| range.start);
    lost.dedup_by(|next, before| {
        let touches = next.start <= before.end;
        if touches {
            before.end = before.end.max(next.end);
        }
        touches
    });
    lost
}

fn disk_error(error: ReadError, reader: &SegmentReader) -> DiskError {
    let path = reader.view().segments.first().map_or_else(PathBuf::new, |first| first.log.clone());
    match error {
        ReadError::Io { path, source } => DiskError::of("cannot read", &path, source),
        ReadError::TooManyOpenFiles | ReadError::Busy => DiskError::TooManyOpenFiles { path },
        ReadError::Damaged { .. }
        | ReadError::OffsetOutOfRange { .. }
        | ReadError::Suspect
        | ReadError::Closed => {
            DiskError::Corrupt { path, what: "the segments from here on do not read in order" }
        }
    }
}
