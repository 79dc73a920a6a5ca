//! Decides which segments of a log are cleanable, when compaction is due, and which segments are
//! merged.
//!
//! Architecture invariant: pure. The segments' metadata and the current time are arguments.

use tidelog_types::Offset;

use crate::{common::compaction::CompactionConfig, files::segment::SegmentInfo};

/// The maximum offset span of a segment: its offsets are stored as 32-bit values relative to its
/// base offset.
const OFFSETS_MAX: i64 = i32::MAX as i64;
/// A pass for tombstones also takes a dirty range above `min.cleanable.dirty.ratio` divided by
/// this.
const EARLY_RATIO_DIVISOR: f64 = 5.0;

/// The offsets that bound the cleanable part of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CleanableBounds {
    pub(crate) log_start: Offset,
    /// The first dirty offset: everything below it has been compacted.
    pub(crate) clean_below: Offset,
    /// The offset above which nothing may be compacted: the high watermark or the last stable
    /// offset.
    pub(crate) stable: Offset,
}

/// The range of a log that is dirty and cleanable.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct DirtyRange {
    /// The first dirty offset.
    pub(crate) from: Offset,
    /// The end offset of the last cleanable segment.
    pub(crate) upper: Offset,
    /// The size of the dirty segments, in bytes.
    pub(crate) bytes: u64,
    /// The dirty bytes as a fraction of all bytes that a pass would read.
    pub(crate) ratio: f64,
    /// Whether a record has exceeded `max.compaction.lag.ms`, which forces compaction regardless of
    /// the ratio.
    pub(crate) is_overdue: bool,
}

/// The offset range of adjacent segments that compaction merges into one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentGroup {
    pub(crate) base: Offset,
    pub(crate) end: Offset,
}

impl DirtyRange {
    /// Returns whether the log is overdue or dirty enough to be compacted.
    pub(crate) fn is_due(&self, limits: &CompactionConfig) -> bool {
        self.is_overdue || self.ratio > limits.min_dirty_ratio
    }

    /// Returns whether a pass that is due only for its tombstones compacts this range too. The
    /// range's own tombstones then start another pass, so a small one would keep a log busy.
    pub(crate) fn joins_tombstone_pass(&self, limits: &CompactionConfig) -> bool {
        self.ratio > limits.min_dirty_ratio / EARLY_RATIO_DIVISOR
    }
}

/// Returns the dirty range of the log's cleanable segments, or `None` if there are none. The range
/// is empty if they are all compacted. `segments` includes the active segment.
pub(crate) fn cleanable_range(
    segments: &[SegmentInfo],
    bounds: &CleanableBounds,
    limits: &CompactionConfig,
    now_ms: i64,
) -> Option<DirtyRange> {
    let from = bounds.clean_below.max(bounds.log_start);
    let is_young = |segment: &SegmentInfo| {
        limits.min_lag_ms > 0
            && segment
                .newest_ms
                .is_none_or(|newest| newest > now_ms.saturating_sub(limits.min_lag_ms))
    };
    let is_cleanable = |segment: &&SegmentInfo| {
        !segment.is_active
            && segment.end <= bounds.stable
            && (segment.end <= from || !is_young(segment))
    };
    let cleanable: Vec<&SegmentInfo> = segments.iter().take_while(is_cleanable).collect();
    let upper = cleanable.last()?.end;
    let from = from.min(upper);
    let bytes = |is_dirty: bool| -> u64 {
        let of_kind = cleanable.iter().filter(|segment| (segment.end > from) == is_dirty);
        of_kind.map(|segment| segment.bytes).sum()
    };
    let (clean, dirty) = (bytes(false), bytes(true));
    let oldest_ms = cleanable.iter().find(|segment| segment.end > from).and_then(|p| p.first_ms);
    let is_overdue = oldest_ms.is_some_and(|oldest_ms| is_overdue(oldest_ms, limits, now_ms));
    let ratio = dirty as f64 / (clean + dirty).max(1) as f64;
    Some(DirtyRange { from, upper, bytes: dirty, ratio, is_overdue })
}

/// Returns whether a record of this time has exceeded `max.compaction.lag.ms`. So has one without a
/// date or with one as far ahead, because it would otherwise delay the records behind it.
pub(crate) fn is_overdue(record_ms: i64, limits: &CompactionConfig, now_ms: i64) -> bool {
    record_ms < 0 || now_ms.abs_diff(record_ms) > limits.max_lag_ms.unsigned_abs()
}

/// Returns the size of the segments that have records from `clean_below` on.
pub(crate) fn uncompacted_bytes(segments: &[SegmentInfo], clean_below: Offset) -> u64 {
    let uncompacted = segments.iter().filter(|segment| segment.end > clean_below);
    uncompacted.map(|segment| segment.bytes).sum()
}

/// Groups adjacent segments that start below `end`, so that each group fits in one segment.
pub(crate) fn groups(
    segments: &[SegmentInfo],
    end: Offset,
    segment_bytes: u64,
) -> Vec<SegmentGroup> {
    let mut groups: Vec<(SegmentGroup, u64)> = Vec::new();
    for segment in segments.iter().filter(|segment| segment.base < end) {
        let fits = |(group, bytes): &&mut (SegmentGroup, u64)| {
            assert!(
                group.end == segment.base,
                "a segment starts at offset {}, but the previous one ends at {}",
                segment.base,
                group.end
            );
            *bytes + segment.bytes <= segment_bytes && segment.end.0 - group.base.0 <= OFFSETS_MAX
        };
        match groups.last_mut().filter(fits) {
            Some((group, bytes)) => {
                group.end = segment.end;
                *bytes += segment.bytes;
            }
            None => {
                groups.push((SegmentGroup { base: segment.base, end: segment.end }, segment.bytes))
            }
        }
    }
    groups.into_iter().map(|(group, _)| group).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_000_000;

    fn dirty_range(
        segments: &[SegmentInfo],
        bounds: &CleanableBounds,
        limits: &CompactionConfig,
        now_ms: i64,
    ) -> Option<DirtyRange> {
        cleanable_range(segments, bounds, limits, now_ms).filter(|range| range.from < range.upper)
    }

    const LIMITS: CompactionConfig = CompactionConfig {
        min_dirty_ratio: 0.5,
        min_lag_ms: 0,
        max_lag_ms: i64::MAX,
        delete_retention_ms: 0,
    };

    /// Builds segments of ten offsets each, with the given sizes and ages.
    fn segments(of: &[(u64, i64)]) -> Vec<SegmentInfo> {
        let segment = |(n, (bytes, age_ms)): (i64, &(u64, i64))| SegmentInfo {
            base: Offset(10 * n),
            end: Offset(10 * n + 10),
            bytes: *bytes,
            first_ms: Some(NOW_MS - age_ms - 5),
            newest_ms: Some(NOW_MS - age_ms),
            is_active: usize::try_from(n + 1) == Ok(of.len()),
        };
        (0..).zip(of).map(segment).collect()
    }

    fn bounds(log_start: i64, clean_below: i64, stable: i64) -> CleanableBounds {
        let [log_start, clean_below, stable] = [log_start, clean_below, stable].map(Offset);
        CleanableBounds { log_start, clean_below, stable }
    }

    #[test]
    fn neither_the_active_segment_nor_unstable_offsets_are_compacted() {
        for (count, bounds, expected) in [
            (4, bounds(0, 0, 40), Some((0, 30))),
            (4, bounds(0, 0, 30), Some((0, 30))),
            (4, bounds(0, 0, 29), Some((0, 20))),
            (4, bounds(0, 0, 9), None),
            (4, bounds(0, 20, 40), Some((20, 30))),
            (4, bounds(0, 25, 40), Some((25, 30))), // a pass ended inside a segment
            (4, bounds(0, 30, 40), None),
            (4, bounds(12, 0, 40), Some((12, 30))), // log start above the first dirty offset
            (1, bounds(0, 0, 40), None),
            (0, bounds(0, 0, 0), None),
        ] {
            let found = dirty_range(&segments(&[(100, 0); 4][..count]), &bounds, &LIMITS, NOW_MS);
            assert_eq!(found.map(|d| (d.from.0, d.upper.0)), expected, "{count} {bounds:?}");
        }
    }

    #[test]
    fn a_log_is_due_when_enough_of_it_is_dirty() {
        let segments = segments(&[(100, 0), (200, 0), (100, 0), (1000, 0)]);
        for (clean_below, min_dirty_ratio, is_due) in [
            (0, 0.99, true),
            (10, 0.75, false), // 300 of 400
            (10, 0.74, true),
            (20, 0.25, false),
            (20, 0.24, true),
            (20, 0.0, true),
            (0, 1.0, false),
        ] {
            let limits = CompactionConfig { min_dirty_ratio, ..LIMITS };
            let found =
                dirty_range(&segments, &bounds(0, clean_below, 40), &limits, NOW_MS).unwrap();
            assert_eq!(found.is_due(&limits), is_due, "{clean_below} {min_dirty_ratio}");
        }
    }

    #[test]
    fn min_and_max_compaction_lag_are_respected() {
        let segments = segments(&[(100, 50), (100, 20), (100, 90), (1000, 0)]);
        let upper = |min_lag_ms, clean_below| {
            let limits = CompactionConfig { min_lag_ms, ..LIMITS };
            dirty_range(&segments, &bounds(0, clean_below, 40), &limits, NOW_MS)
                .map(|dirty| dirty.upper.0)
        };
        assert_eq!(upper(0, 0), Some(30));
        assert_eq!(upper(20, 0), Some(30)); // exactly the minimum lag
        assert_eq!(upper(21, 0), Some(10)); // a young segment blocks later ones
        assert_eq!(upper(51, 0), None);
        assert_eq!(upper(21, 20), Some(30)); // a young but clean segment does not
        let is_overdue = |max_lag_ms, clean_below| {
            let limits = CompactionConfig { min_dirty_ratio: 1.0, max_lag_ms, ..LIMITS };
            let found = dirty_range(&segments, &bounds(0, clean_below, 40), &limits, NOW_MS);
            found.unwrap().is_due(&limits)
        };
        assert!(is_overdue(54, 0) && !is_overdue(55, 0));
        assert!(is_overdue(24, 10) && !is_overdue(25, 10)); // uses the first dirty record
    }

    #[test]
    fn adjacent_segments_are_grouped_while_they_fit_in_one() {
        let mut segments = segments(&[(60, 0), (40, 0), (1, 0), (99, 0), (500, 0), (0, 0), (0, 0)]);
        let found = |segments: &[SegmentInfo], end| -> Vec<(i64, i64)> {
            let groups = groups(segments, Offset(end), 100);
            groups.iter().map(|group| (group.base.0, group.end.0)).collect()
        };
        assert_eq!(found(&segments, 70), [(0, 20), (20, 40), (40, 50), (50, 70)]);
        assert_eq!(found(&segments, 40), [(0, 20), (20, 40)]);
        // includes the segment containing `end`
        assert_eq!(found(&segments, 31), [(0, 20), (20, 40)]);
        segments[6].end = Offset(50 + OFFSETS_MAX + 1);
        assert_eq!(found(&segments, 70)[3..], [(50, 60), (60, 50 + OFFSETS_MAX + 1)]);
    }
}
