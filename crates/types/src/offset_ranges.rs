//! Arithmetic on sets of offsets, which are lists of ranges.

use std::ops::Range;

use crate::Offset;

/// Sorts ranges, drops the empty ones, and joins those that overlap or touch.
#[must_use]
pub fn unite(mut ranges: Vec<Range<Offset>>) -> Vec<Range<Offset>> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, kept| {
        let touches = next.start <= kept.end;
        if touches {
            kept.end = kept.end.max(next.end);
        }
        touches
    });
    ranges
}

/// Returns the offsets of `ranges` that are not in `removed`.
#[must_use]
pub fn subtract(ranges: Vec<Range<Offset>>, removed: &[Range<Offset>]) -> Vec<Range<Offset>> {
    removed.iter().fold(unite(ranges), |rest, &Range { start, end }| {
        let around = |it: Range<Offset>| [it.start..it.end.min(start), it.start.max(end)..it.end];
        unite(rest.into_iter().flat_map(around).collect())
    })
}

/// Returns the number of offsets in ranges that don't overlap.
#[must_use]
pub fn offset_count(ranges: &[Range<Offset>]) -> u64 {
    ranges.iter().map(|it| it.end.0.abs_diff(it.start.0)).fold(0, u64::saturating_add)
}
