//! Puts batches into segments that damaged ranges may lie between.

use std::{ops::Range, sync::Arc};

use tidelog_types::{Entry, Offset};

use crate::{
    read::cache::TailEntry,
    segment::{Adopted, SegmentError, Segments},
};

/// Makes batches a part of the segments: copies them, or lets them lie where they are.
pub(super) fn add_batches(
    segments: &mut Segments,
    batches: &[TailEntry],
    damaged: &[Range<Offset>],
) -> Result<Adopted, SegmentError> {
    let entries = |batches: &[TailEntry]| -> Vec<Entry> {
        batches.iter().map(|batch| batch.entry.clone()).collect()
    };
    if !damaged.is_empty() {
        return append_around(segments, &entries(batches), damaged).map(|()| Adopted::Yes);
    }
    for run in batches.chunk_by(goes_on) {
        let Some(place) = &run[0].early else {
            segments.append(&entries(run))?;
            continue;
        };
        if segments.adopt(place, &entries(run))? == Adopted::NoSecondName {
            return segments.append(&entries(batches)).map(|()| Adopted::NoSecondName);
        }
    }
    Ok(Adopted::Yes)
}

/// Whether a batch lies behind another, or both are to be copied.
fn goes_on(batch: &TailEntry, next: &TailEntry) -> bool {
    match (&batch.early, &next.early) {
        (Some(place), Some(next)) => {
            Arc::ptr_eq(&place.file, &next.file)
                && place.position + batch.entry.len() as u64 == next.position
        }
        (None, None) => true,
        _ => false,
    }
}

/// Appends batches that damaged ranges may lie between.
fn append_around(
    segments: &mut Segments,
    entries: &[Entry],
    damaged: &[Range<Offset>],
) -> Result<(), SegmentError> {
    let (mut rest, mut damaged_below) = (entries, Offset::ZERO);
    for range in damaged {
        let before = rest.partition_point(|entry| entry.facts().base_offset < range.end);
        let (before, behind) = rest.split_at(before);
        segments.append_after_damage(before, damaged_below)?;
        (rest, damaged_below) = (behind, range.end);
    }
    segments.append_after_damage(rest, damaged_below)
}
