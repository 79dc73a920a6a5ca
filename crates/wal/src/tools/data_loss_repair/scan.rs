//! Scans a partition's segments from start to end, and reports the intact batches and the lost
//! offsets.

use std::{collections::BTreeSet, ops::Range, path::PathBuf};

use tidelog_journal::error::DiskError;
use tidelog_types::{BatchHeader, Entry, LeaderEpoch, Offset};

use super::{
    salvage::{NeighbourEpochs, salvage},
    undecided_batches::UndecidedBatches,
};
use crate::{
    common::error::ReadError,
    decisions::log_state::clear_damage,
    files::segment::{SegmentReader, Segments},
    formats::{batches::batches_in, checkpoint::PartitionEntry},
};

/// The number of bytes read at a time.
const READ_BYTES: usize = 1 << 20;

/// An item of a segment scan: an intact batch, a salvaged batch, or a range of lost offsets.
#[derive(Debug)]
pub(super) enum ScanItem {
    Intact(Entry),
    /// An intact batch that normal reads reject, because a header in its index interval is damaged.
    Salvaged(Entry),
    Lost(Range<Offset>),
}

impl ScanItem {
    /// Returns the item's first offset.
    pub(super) fn start(&self) -> Offset {
        match self {
            ScanItem::Intact(batch) | ScanItem::Salvaged(batch) => batch.batch_header().base_offset,
            ScanItem::Lost(offsets) => offsets.start,
        }
    }
}

/// The result of scanning a partition's segments for lost records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LossScan {
    /// The lost offset ranges, in order.
    pub(super) lost: Vec<Range<Offset>>,
    /// The unreadable ranges that the checkpoint doesn't list as damaged.
    pub(super) unnoticed: Vec<Range<Offset>>,
    /// Whether the checkpoint lists damaged ranges, even if they are readable again by now.
    pub(super) has_recorded_damage: bool,
    /// The existing segments that must be rewritten.
    pub(super) segments: Vec<DamagedSegment>,
    pub(super) first_epoch: LeaderEpoch,
    pub(super) last_epoch: LeaderEpoch,
}

impl LossScan {
    /// Returns whether the partition has lost nothing and needs no repair.
    pub(super) fn is_clean(&self) -> bool {
        self.lost.is_empty() && self.segments.is_empty() && !self.has_recorded_damage
    }
}

/// A segment with missing offsets, damaged batch headers or undecided batches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DamagedSegment {
    pub(super) range: Range<Offset>,
    /// The leader epoch of the batch before the segment, or of the log's first batch if there is
    /// none.
    pub(super) leader_epoch: LeaderEpoch,
    /// The base offsets of its [`UndecidedBatches`].
    pub(super) undecided: BTreeSet<Offset>,
}

/// Scans all of a partition's segments for lost records.
pub(super) fn scan_partition(
    segments: &Segments,
    entry: &PartitionEntry,
) -> Result<LossScan, DiskError> {
    let reader = segments.reader();
    let (start, end) = (reader.start_offset(), reader.end_offset());
    let (mut lost, mut scanned) = (Vec::new(), Vec::new());
    let mut undecided = UndecidedBatches::default();
    let (mut first_epoch, mut last_epoch) = (None, None);
    let ranges = ranges(&reader);
    let first = ranges.first().map_or(end, |range| range.start);
    if start < first {
        lost.push(start..first);
    }
    let known = entry.damaged.iter().filter(|range| range.end > start).cloned();
    let mut known: Vec<Range<Offset>> = known.collect();
    let has_recorded_damage = !known.is_empty();
    for range in ranges {
        let (leader_epoch, mut is_damaged) = (last_epoch, false);
        let offsets = range.start.max(start)..range.end;
        walk(&reader, offsets, &entry.damaged, leader_epoch, |part| {
            is_damaged |= !matches!(part, ScanItem::Intact(_));
            match part {
                ScanItem::Intact(batch) | ScanItem::Salvaged(batch) => {
                    undecided.on_batch(&batch);
                    let batch_header = batch.batch_header();
                    last_epoch = Some(batch_header.leader_epoch);
                    first_epoch = first_epoch.or(last_epoch);
                    if !known.is_empty() && batch_header.records_count > 0 {
                        clear_damage(
                            &mut known,
                            &(batch_header.base_offset..batch_header.next_offset()),
                        );
                    }
                }
                ScanItem::Lost(offsets) => {
                    if !offsets.is_empty() {
                        undecided.on_loss();
                    }
                    lost.push(offsets);
                }
            }
            Ok(())
        })?;
        scanned.push((range, leader_epoch, is_damaged));
    }
    if entry.is_suspect {
        undecided.on_loss();
    }
    let mut unnoticed = merge_ranges(lost.clone());
    unnoticed.retain(|range| !range.is_empty());
    for recorded in &entry.damaged {
        clear_damage(&mut unnoticed, recorded);
    }
    let undecided = undecided.finish();
    let bases: BTreeSet<Offset> = undecided.iter().map(|offsets| offsets.start).collect();
    lost.extend(undecided);
    // Ranges that the checkpoint lists as damaged stay lost, even if an interrupted repair has
    // filled them with empty batches.
    lost.extend(known);
    let first_epoch = first_epoch.unwrap_or(LeaderEpoch(0));
    let damaged = scanned.into_iter().filter_map(|(range, leader_epoch, is_damaged)| {
        let leader_epoch = leader_epoch.unwrap_or(first_epoch);
        let undecided: BTreeSet<Offset> = bases.range(range.clone()).copied().collect();
        let needs_rewrite = is_damaged || !undecided.is_empty();
        needs_rewrite.then_some(DamagedSegment { range, leader_epoch, undecided })
    });
    Ok(LossScan {
        lost: merge_ranges(lost),
        unnoticed,
        has_recorded_damage,
        segments: damaged.collect(),
        first_epoch,
        last_epoch: last_epoch.unwrap_or(first_epoch),
    })
}

/// Returns the offset range of each segment.
pub(super) fn ranges(reader: &SegmentReader) -> Vec<Range<Offset>> {
    let bases: Vec<Offset> = reader.view().segments.iter().map(|segment| segment.base).collect();
    let ends = bases.iter().copied().skip(1).chain([reader.end_offset()]);
    bases.iter().copied().zip(ends).map(|(base, end)| base..end).collect()
}

/// Passes each batch and lost range within `offsets` of one segment to `visit`. `known` lists
/// ranges known to be lost, which the segment may not reveal. `before` is the leader epoch of the
/// preceding batch.
pub(super) fn walk(
    reader: &SegmentReader,
    offsets: Range<Offset>,
    known: &[Range<Offset>],
    mut before: Option<LeaderEpoch>,
    mut visit: impl FnMut(ScanItem) -> Result<(), DiskError>,
) -> Result<(), DiskError> {
    let mut next = offsets.start;
    while next < offsets.end {
        let chunks = match reader.read(next, offsets.end, READ_BYTES, true) {
            Err(ReadError::Damaged { range }) if range.end > next => {
                let end = range.end.min(offsets.end);
                for part in salvage_range(reader, next..end, before)? {
                    if let ScanItem::Salvaged(batch) = &part {
                        before = Some(batch.batch_header().leader_epoch);
                    }
                    visit(part)?;
                }
                next = end;
                continue;
            }
            read => read.map_err(|error| disk_error(error, reader))?,
        };
        for batch in chunks.iter().flat_map(batches_in) {
            let (base, end) =
                (batch.batch_header().base_offset, batch.batch_header().next_offset());
            let is_lost = |lost: &Range<Offset>| lost.start < base && next < lost.end;
            if known.iter().any(is_lost) {
                visit(ScanItem::Lost(next..base))?;
            }
            before = Some(batch.batch_header().leader_epoch);
            visit(ScanItem::Intact(batch))?;
            next = end;
        }
        if chunks.is_empty() {
            visit(ScanItem::Lost(next..offsets.end))?;
            return Ok(());
        }
    }
    Ok(())
}

/// Salvages what it can from offsets that normal reads reject. Batches can be salvaged only if
/// headers are damaged, because one damaged header makes its whole index interval unreadable.
fn salvage_range(
    reader: &SegmentReader,
    offsets: Range<Offset>,
    before: Option<LeaderEpoch>,
) -> Result<Vec<ScanItem>, DiskError> {
    let damaged = match reader.damaged_interval(offsets.start) {
        Err(ReadError::Damaged { .. }) => None,
        found => found.map_err(|error| disk_error(error, reader))?,
    };
    let Some(damaged) = damaged.filter(|damaged| damaged.interval.next >= offsets.end) else {
        return Ok(vec![ScanItem::Lost(offsets)]);
    };
    let neighbours = NeighbourEpochs { before, after: epoch_at(reader, offsets.end) };
    let parts = salvage(&damaged, offsets.end, neighbours).into_iter();
    // The log start offset may fall inside the interval.
    let clamp_to_start = |part: ScanItem| match part {
        ScanItem::Lost(lost) => {
            let lost = lost.start.max(offsets.start)..lost.end;
            (lost.start < lost.end).then_some(ScanItem::Lost(lost))
        }
        ScanItem::Intact(batch) | ScanItem::Salvaged(batch) => (batch.batch_header().next_offset()
            > offsets.start)
            .then_some(ScanItem::Salvaged(batch)),
    };
    Ok(parts.filter_map(clamp_to_start).collect())
}

/// Returns the leader epoch of the batch that contains `offset`, if it is readable.
fn epoch_at(reader: &SegmentReader, offset: Offset) -> Option<LeaderEpoch> {
    let read = reader.read(offset, reader.end_offset(), 1, true).ok()?;
    Some(BatchHeader::decode(read.first()?.first_chunk()?).leader_epoch)
}

/// Sorts the ranges and merges those that touch or overlap.
pub(super) fn merge_ranges(mut lost: Vec<Range<Offset>>) -> Vec<Range<Offset>> {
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
        | ReadError::Closed => DiskError::Corrupt {
            path,
            what: "this segment and later ones have offsets out of order",
        },
    }
}
