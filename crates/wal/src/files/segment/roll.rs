//! Decides when to roll a new segment, and splits batches among segments accordingly. Pure.

use std::path::Path;

use tidelog_types::{BatchHeader, Entry, Offset};

use super::SegmentsConfig;
use tidelog_journal::checksum::crc32c;

/// Consecutive batches that go into the same segment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SegmentRun<'a> {
    /// The base offset of the new segment to roll for these batches, or `None` to append to the
    /// active one.
    pub(crate) roll_at: Option<Offset>,
    /// The batches; never empty.
    pub(crate) entries: &'a [Entry],
}

/// The offsets, size and first timestamp of the active segment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ActiveSegment {
    pub(crate) base: Offset,
    pub(crate) end: Offset,
    pub(crate) bytes: u64,
    /// The max timestamp of the segment's first batch that has one, if it is known.
    pub(crate) first_timestamp_ms: Option<i64>,
}

/// Returns the largest timestamp that a batch's header shows, or `None` if its records have no
/// timestamps.
pub(crate) fn timestamp_of(batch: &BatchHeader) -> Option<i64> {
    Some(batch.latest_timestamp()).filter(|timestamp_ms| *timestamp_ms >= 0)
}

/// The limits at which a new segment is rolled.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SegmentLimits {
    pub(crate) segment_bytes: u64,
    pub(crate) segment_ms: i64,
    pub(crate) segment_jitter_ms: i64,
    /// The jitter seed. It differs for each partition, so that partitions do not all roll at once.
    pub(crate) seed: u64,
    /// The offset below which gaps are compaction holes. Any other gap is damage, and ends the
    /// segment before it.
    pub(crate) holes_below: Offset,
    /// The end of the last range known to be damaged.
    pub(crate) damaged_below: Offset,
}

impl SegmentLimits {
    /// The limits of the segments in `dir`.
    pub(crate) fn new(config: &SegmentsConfig, dir: &Path) -> SegmentLimits {
        SegmentLimits {
            segment_bytes: config.segment_bytes.min(i32::MAX as u64),
            segment_ms: config.segment_ms,
            segment_jitter_ms: config.segment_jitter_ms,
            seed: u64::from(crc32c(&[dir.as_os_str().as_encoded_bytes()])),
            holes_below: Offset::ZERO,
            damaged_below: Offset::ZERO,
        }
    }

    /// Returns the span of timestamps that the segment at `base` may cover: `segment.ms` minus
    /// jitter.
    fn span_ms(&self, base: Offset) -> i64 {
        let jitter_max = self.segment_jitter_ms.min(self.segment_ms);
        if jitter_max <= 0 {
            return self.segment_ms;
        }
        // SplitMix64 makes the jitter deterministic, so a segment gets the same limit on every
        // call.
        let mut mixed = self.seed ^ (base.0 as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let jitter = (mixed ^ (mixed >> 31)) % jitter_max as u64;
        self.segment_ms - jitter as i64
    }

    /// Returns the base offset that a new segment for `batch` would get, if the log ends at `end`.
    /// A compaction hole before the batch belongs to the new segment.
    fn base_for(&self, end: Offset, batch: &BatchHeader) -> Offset {
        let is_damage = end < self.damaged_below && self.damaged_below <= batch.base_offset;
        let is_hole =
            end < batch.base_offset && batch.base_offset <= self.holes_below && !is_damage;
        if is_hole { end } else { batch.base_offset }
    }

    /// Returns whether a batch can be appended to the active segment without a roll. As in Kafka,
    /// the time limit uses record timestamps.
    fn allows(&self, active: &ActiveSegment, batch: &BatchHeader) -> bool {
        let is_late = active.first_timestamp_ms.is_some_and(|first| {
            batch.latest_timestamp().saturating_sub(first) > self.span_ms(active.base)
        });
        self.base_for(active.end, batch) == active.end
            && active.bytes + batch.batch_bytes() as u64 <= self.segment_bytes
            && batch.last_offset().0 - active.base.0 <= i64::from(i32::MAX)
            && !is_late
    }
}

/// Tracks which segment each successive batch goes into, possibly before the batches are written.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RollTracker {
    /// The segment that holds the last batch, if there is one.
    active: Option<ActiveSegment>,
    /// The offset after the last batch.
    end: Offset,
    limits: SegmentLimits,
}

impl RollTracker {
    pub(crate) fn new(
        active: Option<ActiveSegment>,
        end: Offset,
        limits: SegmentLimits,
    ) -> RollTracker {
        RollTracker { active, end, limits }
    }

    /// Accounts for the next batch. Returns the new segment's base offset if the batch causes a
    /// roll.
    pub(crate) fn add(&mut self, batch: &BatchHeader) -> Option<Offset> {
        let continued = self.active.filter(|active| self.limits.allows(active, batch));
        let base = self.limits.base_for(self.end, batch);
        self.end = batch.next_offset();
        self.active = Some(ActiveSegment {
            base: continued.map_or(base, |it| it.base),
            end: self.end,
            bytes: continued.map_or(0, |it| it.bytes) + batch.batch_bytes() as u64,
            first_timestamp_ms: continued
                .and_then(|it| it.first_timestamp_ms)
                .or(timestamp_of(batch)),
        });
        continued.is_none().then_some(base)
    }

    /// Returns whether appending these batches would roll the active segment. Skips batches that
    /// are already in segments.
    pub(crate) fn would_roll(&mut self, batches: impl IntoIterator<Item = BatchHeader>) -> bool {
        let end = self.end;
        let mut new = batches.into_iter().filter(|batch| batch.base_offset >= end);
        new.any(|batch| {
            let is_first = self.active.is_none();
            self.add(&batch).is_some() && !is_first
        })
    }
}

/// Splits batches into one run per segment. A new segment starts at the size or time limit, at an
/// offset too far from the base offset for Kafka's tools, and after missing offsets.
pub(crate) fn runs<'a>(
    active: Option<ActiveSegment>,
    end: Offset,
    entries: &'a [Entry],
    limits: &SegmentLimits,
) -> Vec<SegmentRun<'a>> {
    let mut runs = Vec::new();
    let mut roll_tracker = RollTracker::new(active, end, *limits);
    let (mut start, mut roll_at) = (0, None);
    for (index, entry) in entries.iter().enumerate() {
        let batch_header = entry.batch_header();
        if let Some(base) = roll_tracker.add(&batch_header) {
            if index > start {
                runs.push(SegmentRun { roll_at, entries: &entries[start..index] });
            }
            (start, roll_at) = (index, Some(base));
        }
    }
    if start < entries.len() {
        runs.push(SegmentRun { roll_at, entries: &entries[start..] });
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::segment::tests::batch;

    const LIMITS: SegmentLimits = SegmentLimits {
        segment_bytes: 1 << 20,
        segment_ms: 100,
        segment_jitter_ms: 0,
        seed: 7,
        holes_below: Offset::ZERO,
        damaged_below: Offset::ZERO,
    };

    /// Returns the base offsets of the segments that batches with these timestamps roll.
    fn rolled_at(
        active: Option<ActiveSegment>,
        timestamps: &[i64],
        limits: &SegmentLimits,
    ) -> Vec<i64> {
        let at = |(base, timestamp): (i64, &i64)| batch(base, 1, 10, 0, *timestamp);
        let entries: Vec<Entry> = (50..).zip(timestamps).map(at).collect();
        runs(active, Offset(50), &entries, limits)
            .iter()
            .filter_map(|run| Some(run.roll_at?.0))
            .collect()
    }

    #[test]
    fn a_segment_rolls_when_its_records_span_more_than_segment_ms() {
        let active = |first_timestamp_ms| {
            Some(ActiveSegment { base: Offset(0), end: Offset(50), bytes: 10, first_timestamp_ms })
        };
        for (active, timestamps, expected) in [
            (None, &[1000, 1100, 1101, 1201, 1202][..], &[50, 52, 54][..]),
            (active(Some(900)), &[1000, 1001], &[51]),
            (active(Some(899)), &[1000, 1001], &[50]),
            (active(None), &[1000, 9999], &[51]), // first timestamp unknown
            (None, &[-1, 9999, 10_100], &[50, 52]), // first batch has no timestamp
            (None, &[1000, 10, 1100], &[50]),     // older timestamps never roll
            (None, &[i64::MIN, i64::MAX, 0], &[50]),
        ] {
            assert_eq!(
                rolled_at(active, timestamps, &LIMITS),
                expected,
                "{active:?} {timestamps:?}"
            );
        }
    }

    #[test]
    fn a_hole_belongs_to_the_next_segment_and_damage_to_none() {
        let active =
            ActiveSegment { base: Offset(0), end: Offset(50), bytes: 10, first_timestamp_ms: None };
        let entries = [batch(60, 1, 10, 0, 1000)];
        let begins = |holes_below, segment_bytes| {
            let limits =
                SegmentLimits { holes_below: Offset(holes_below), segment_bytes, ..LIMITS };
            runs(Some(active), active.end, &entries, &limits)[0].roll_at.map(|base| base.0)
        };
        assert_eq!(begins(60, 1 << 20), None);
        assert_eq!(begins(60, 20), Some(50), "no offset is left between two segments");
        assert_eq!(begins(59, 1 << 20), Some(60));
        let limits = SegmentLimits { holes_below: Offset(60), damaged_below: Offset(55), ..LIMITS };
        let behind_damage = runs(Some(active), active.end, &entries, &limits)[0].roll_at;
        assert_eq!(behind_damage, Some(Offset(60)));
    }

    #[test]
    fn jitter_rolls_each_segment_earlier_by_its_own_amount() {
        let limits = SegmentLimits { segment_ms: 1000, segment_jitter_ms: 400, ..LIMITS };
        let spans: std::collections::BTreeSet<i64> =
            (0..200).map(|base| limits.span_ms(Offset(base))).collect();
        assert!(spans.iter().all(|span| (601..=1000).contains(span)), "{spans:?}");
        assert!(spans.len() > 100, "{spans:?}");
        let huge = SegmentLimits { segment_ms: 10, segment_jitter_ms: i64::MAX, ..LIMITS };
        assert!((0..100).all(|base| (1..=10).contains(&huge.span_ms(Offset(base)))));
    }
}
