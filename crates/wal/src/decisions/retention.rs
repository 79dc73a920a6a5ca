//! Decides which of a log's oldest segments retention may delete.
//!
//! Architecture invariant: pure. It takes the segments' sizes, their ages and the current time, and
//! returns the new log start offset. Keeping data too long only costs space, but deleting it too
//! early loses it. So a segment of unknown age is kept, along with all later segments.

use tidelog_types::{
    Offset,
    retention_hold::{Hold, RetentionLimits},
};

use crate::{common::observer::LateRecords, files::segment::SegmentAge};

impl SegmentAge {
    /// Merges this segment with `more`, which follows it.
    pub(crate) fn merge(self, more: SegmentAge) -> SegmentAge {
        assert!(
            self.end < more.end,
            "retention found segments out of order: end offset {} follows {}",
            more.end,
            self.end
        );
        let newest_ms = self.newest_ms.zip(more.newest_ms).map(|(a, b)| a.max(b));
        let arrived_ms = self.arrived_ms.max(more.arrived_ms);
        SegmentAge { end: more.end, bytes: self.bytes + more.bytes, newest_ms, arrived_ms }
    }

    pub(crate) fn is_expired(self, limits: RetentionLimits, now_ms: i64) -> bool {
        limits.retention_ms >= 0
            && self.newest_ms.is_some_and(|newest_ms| {
                i128::from(now_ms) - i128::from(newest_ms) > i128::from(limits.retention_ms)
            })
    }

    /// Returns whether it may have a late record that arrived within the grace. Its file and the
    /// log's last late batch each give a time by which all of them had arrived.
    pub(crate) fn is_in_grace(self, Grace { late, grace_ms }: Grace, now_ms: i64) -> bool {
        self.end > late.from
            && late.last_arrival_age_ms < grace_ms
            && self.arrived_ms > Some(now_ms.saturating_sub(grace_ms))
    }

    /// Returns whether it is held, and has been here for less than the time of the cap.
    fn is_newly_held(self, Hold { from, cap }: Hold, now_ms: i64) -> bool {
        assert!(cap.extra_ms >= 0, "{cap:?} would end before a record arrives");
        self.end > from && self.arrived_ms > Some(now_ms.saturating_sub(cap.extra_ms))
    }
}

/// The records that retention by time keeps for a while after their arrival.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grace {
    pub(crate) late: LateRecords,
    pub(crate) grace_ms: i64,
}

/// A request to check the retention of logs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetentionCheck {
    pub(crate) now_ms: i64,
    /// Whether it covers only the logs whose retention waits for groups.
    pub(crate) is_for_holds: bool,
}

/// Returns the end offset of the last segment that may be deleted, or `None` if all must be kept.
///
/// As in Kafka, a segment is deleted if the log still has `retention.bytes` without it, or if its
/// newest record is older than `retention.ms`. A segment that extends above the high watermark is
/// never deleted. A segment with future timestamps does not expire until they have passed. One
/// with a record of the `hold` has the limits of its cap, whose time counts from the later of its
/// expiry and its arrival.
///
/// # Errors
/// The first error from `segments`, which is consumed lazily and only as far as needed.
pub(crate) fn removable_below<E>(
    segments: impl IntoIterator<Item = Result<SegmentAge, E>>,
    total_bytes: u64,
    high_watermark: Offset,
    limits: RetentionLimits,
    hold: Option<Hold>,
    now_ms: i64,
) -> Result<Option<Offset>, E> {
    let mut end = None;
    let mut left_bytes = i128::from(total_bytes);
    for segment in segments {
        let segment = segment?;
        let limits = limits.up_to(segment.end, hold);
        left_bytes -= i128::from(segment.bytes);
        let is_excess = (0..=left_bytes).contains(&limits.retention_bytes.into());
        let is_old = segment.is_expired(limits, now_ms)
            && !hold.is_some_and(|hold| segment.is_newly_held(hold, now_ms));
        if segment.end <= high_watermark && segment.bytes == 0 {
            continue; // missing or empty: deleted with the next one
        }
        if segment.end > high_watermark || !(is_excess || is_old) {
            break;
        }
        assert!(
            end.is_none_or(|end| end < segment.end),
            "retention found segments out of order: end offset {} follows {end:?}",
            segment.end
        );
        end = Some(segment.end);
    }
    Ok(end)
}

/// Returns the size of the oldest segments that a `retention.bytes` of `limit` deletes.
pub(crate) fn excess_bytes(
    segment_sizes: impl IntoIterator<Item = u64>,
    total_bytes: u64,
    limit: u64,
) -> u64 {
    let excess_max = total_bytes.saturating_sub(limit);
    let mut deleted = 0;
    for bytes in segment_sizes {
        if deleted + bytes > excess_max {
            break;
        }
        deleted += bytes;
    }
    deleted
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use tidelog_types::retention_hold::HoldCap;

    use super::*;

    const NOW_MS: i64 = 1_000_000;

    /// Builds segments of ten offsets and 100 bytes each, with the given newest timestamps.
    fn segments(newest: &[Option<i64>]) -> Vec<SegmentAge> {
        let segment = |(n, newest_ms): (i64, &Option<i64>)| SegmentAge {
            end: Offset(10 * n),
            bytes: 100,
            newest_ms: *newest_ms,
            arrived_ms: None,
        };
        (1..).zip(newest).map(segment).collect()
    }

    fn removable(newest: &[Option<i64>], high_watermark: i64, limits: (i64, i64)) -> Option<i64> {
        let segments = segments(newest);
        let total = segments.iter().map(|segment| segment.bytes).sum();
        let limits = RetentionLimits { retention_ms: limits.0, retention_bytes: limits.1 };
        let segments = segments.into_iter().map(Ok::<_, Infallible>);
        let Ok(end) =
            removable_below(segments, total, Offset(high_watermark), limits, None, NOW_MS);
        end.map(|end| end.0)
    }

    #[test]
    fn segments_are_deleted_once_their_newest_record_exceeds_retention_ms() {
        let old = Some(NOW_MS - 101);
        let young = Some(NOW_MS - 100);
        for (newest, expected) in [
            (&[old, old, young][..], Some(20)),
            (&[old, old, old], Some(30)), // the last one too
            (&[young, old], None),        // never out of order
            (&[old, None, old], Some(10)),
            (&[Some(NOW_MS + 5), old], None), // a future timestamp
            (&[Some(i64::MIN)], Some(10)),
            (&[], None),
        ] {
            assert_eq!(removable(newest, 1000, (100, -1)), expected, "{newest:?}");
            assert_eq!(removable(newest, 1000, (-1, -1)), None, "{newest:?}");
        }
        assert_eq!(removable(&[Some(NOW_MS - 1)], 1000, (0, -1)), Some(10));
        assert_eq!(removable(&[Some(NOW_MS)], 1000, (0, -1)), None);
    }

    #[test]
    fn segments_are_deleted_while_the_rest_has_retention_bytes() {
        let newest = [None; 4];
        let kept = [
            (-1, None),
            (400, None),
            (399, None),
            (301, None),
            (300, Some(10)),
            (299, Some(10)),
            (101, Some(20)),
            (100, Some(30)),
            (1, Some(30)),
            (0, Some(40)),
        ];
        for (retention_bytes, expected) in kept {
            assert_eq!(removable(&newest, 1000, (-1, retention_bytes)), expected);
            let limit = u64::try_from(retention_bytes).unwrap_or(u64::MAX);
            assert_eq!(excess_bytes([100; 4], 400, limit), 10 * expected.unwrap_or(0) as u64);
        }
    }

    #[test]
    fn segments_deleted_by_age_count_towards_the_size_limit() {
        let newest = [Some(0), Some(NOW_MS), Some(NOW_MS)];
        assert_eq!(removable(&newest, 1000, (100, 200)), Some(10));
        assert_eq!(removable(&newest, 1000, (100, 199)), Some(10));
        assert_eq!(removable(&newest, 1000, (100, 100)), Some(20));
    }

    #[test]
    fn a_segment_with_a_missing_file_does_not_block_later_deletions() {
        for (indexes, expected) in
            [(&[0][..], Some(30)), (&[0, 1], Some(30)), (&[2], Some(20)), (&[0, 1, 2], None)]
        {
            let mut segments = segments(&[Some(0); 3]);
            for index in indexes {
                (segments[*index].bytes, segments[*index].newest_ms) = (0, None);
            }
            let segments = segments.into_iter().map(Ok::<_, Infallible>);
            let limits = RetentionLimits { retention_ms: 100, retention_bytes: -1 };
            let Ok(end) = removable_below(segments, 300, Offset(30), limits, None, NOW_MS);
            assert_eq!(end, expected.map(Offset), "{indexes:?}");
        }
    }

    #[test]
    fn a_held_segment_stays_until_the_cap() {
        let newest = [400, 300, 200, 100].map(|age_ms| Some(NOW_MS - age_ms));
        for (from, retention_ms, retention_bytes, expected) in [
            (0, 150, -1, None),
            (19, 150, -1, Some(10)),
            (20, 150, -1, Some(20)),
            (40, 150, -1, Some(30)),
            (0, 149, -1, Some(10)),
            (0, -1, 101, None),
            (0, -1, 100, Some(10)),
            (20, -1, 100, Some(20)),
        ] {
            let cap = HoldCap { extra_ms: 250, bytes_factor: 3 };
            let hold = Some(Hold { from: Offset(from), cap });
            let limits = RetentionLimits { retention_ms, retention_bytes };
            let segments = segments(&newest).into_iter().map(Ok::<_, Infallible>);
            let Ok(end) = removable_below(segments, 400, Offset(40), limits, hold, NOW_MS);
            assert_eq!(end, expected.map(Offset), "{from} {limits:?}");
        }
    }

    #[test]
    fn the_grace_counts_from_the_earlier_of_the_file_and_the_last_late_batch() {
        for (from, last_arrival_age_ms, arrived_ms, expected) in [
            (9, 99, Some(NOW_MS - 99), true),
            (9, 99, Some(i64::MAX), true), // only in the WAL
            (9, 100, Some(i64::MAX), false),
            (9, 0, Some(NOW_MS - 100), false),
            (9, 0, None, false),
            (10, 0, Some(NOW_MS), false),
        ] {
            let segment = SegmentAge { arrived_ms, ..segments(&[Some(0)])[0] };
            let late = LateRecords { from: Offset(from), last_arrival_age_ms };
            let grace = Grace { late, grace_ms: 100 };
            assert_eq!(segment.is_in_grace(grace, NOW_MS), expected, "{late:?} {arrived_ms:?}");
        }
    }

    #[test]
    fn nothing_above_the_high_watermark_is_deleted() {
        let old = [Some(0); 3];
        for (high_watermark, expected) in
            [(30, Some(30)), (29, Some(20)), (10, Some(10)), (9, None)]
        {
            assert_eq!(removable(&old, high_watermark, (100, 0)), expected);
        }
    }

    #[test]
    fn segments_are_inspected_only_as_far_as_needed() {
        let mut inspected = 0;
        let segments = segments(&[Some(NOW_MS); 9]).into_iter().map(|segment| {
            inspected += 1;
            Ok::<_, Infallible>(segment)
        });
        let limits = RetentionLimits { retention_ms: 100, retention_bytes: -1 };
        let Ok(end) = removable_below(segments, 900, Offset(90), limits, None, NOW_MS);
        assert_eq!((end, inspected), (None, 1));
    }
}
