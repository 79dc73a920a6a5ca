//! Tracks a replica's late batches, so that retention by time deletes none soon after it arrived.
//!
//! A batch is late if it was already old when this replica appended it. The others need no grace,
//! so they expire by their timestamps alone.
//!
//! Architecture invariant: pure, and nothing is stored. After a restart all records count as late,
//! and the times of their files limit the grace.

use std::time::Duration;

use tidelog_replica::retention_hold::REPORT_LIFETIME;
use tidelog_types::{BatchHeader, Offset};
use tidelog_wal::LateRecords;

/// The longest time after its arrival for which an expired record stays.
const GRACE_MAX_MS: i64 = 86_400_000;
/// The age up to which a batch is current. It covers the way from the producer.
const CURRENT_AGE_MAX_MS: i64 = 1000;

/// What a replica knows of its late batches. Times are those of the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct LateArrivals {
    batches: Option<LateBatches>,
    /// The topic's `retention.ms`, once it is known.
    retention_ms: Option<i64>,
    /// The time until which another replica's disk counts as low.
    suspended_until: Duration,
}

#[derive(Debug, Clone, Copy)]
struct LateBatches {
    from: Offset,
    last_at: Duration,
}

/// Returns for how long after its arrival a record stays under this `retention.ms`.
pub(super) fn grace_ms(retention_ms: i64) -> i64 {
    retention_ms.clamp(0, GRACE_MAX_MS)
}

impl LateArrivals {
    /// Returns the state of a log that was found on the disk.
    pub fn recovered(now: Duration) -> LateArrivals {
        let batches = Some(LateBatches { from: Offset::ZERO, last_at: now });
        LateArrivals { batches, ..LateArrivals::default() }
    }

    /// Records an appended batch.
    pub fn on_append(&mut self, batch: &BatchHeader, wall_ms: i64, now: Duration) {
        let timestamp_ms = batch.latest_timestamp();
        // A batch without a timestamp expires by the time of its file.
        if timestamp_ms < 0 || wall_ms.saturating_sub(timestamp_ms) <= CURRENT_AGE_MAX_MS {
            return;
        }
        let from = self.batches.map_or(batch.base_offset, |late| late.from.min(batch.base_offset));
        self.batches = Some(LateBatches { from, last_at: now });
    }

    /// Records the topic's `retention.ms`. A lower one ends the grace of the records in the log.
    pub fn on_retention(&mut self, retention_ms: i64) {
        let length = |ms: i64| u64::try_from(ms).unwrap_or(u64::MAX);
        let before = self.retention_ms.replace(retention_ms);
        if before.is_some_and(|before_ms| length(retention_ms) < length(before_ms)) {
            self.batches = None;
        }
    }

    /// Records a report that a replica's disk is low. It suspends the grace while it is repeated.
    pub fn on_low_disk(&mut self, now: Duration) {
        self.suspended_until = now + REPORT_LIFETIME;
    }

    /// Returns the records that may be late, unless there are none or their grace is suspended.
    pub fn records(&self, now: Duration) -> Option<LateRecords> {
        let LateBatches { from, last_at } = self.batches.filter(|_| now >= self.suspended_until)?;
        let age_ms = i64::try_from(now.saturating_sub(last_at).as_millis()).unwrap_or(i64::MAX);
        Some(LateRecords { from, last_arrival_age_ms: age_ms })
    }

    /// Returns the first late offset, and for how much longer the last late batch stays.
    pub fn remaining_grace(&self, now: Duration) -> Option<(Offset, i64)> {
        let late = self.records(now)?;
        let remaining_ms = grace_ms(self.retention_ms?) - late.last_arrival_age_ms;
        (remaining_ms > 0).then_some((late.from, remaining_ms))
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::BATCH_HEADER_LEN;

    use super::*;

    const WALL_MS: i64 = 1000 * GRACE_MAX_MS;
    const WEEK_MS: i64 = 7 * GRACE_MAX_MS;

    fn append(arrivals: &mut LateArrivals, offset: i64, timestamp_ms: i64) {
        let batch = BatchHeader {
            base_offset: Offset(offset),
            base_timestamp: timestamp_ms,
            max_timestamp: timestamp_ms,
            ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
        };
        arrivals.on_append(&batch, WALL_MS, Duration::ZERO);
    }

    #[test]
    fn only_a_late_batch_stays_for_a_day_or_a_shorter_retention() {
        for (timestamp_ms, retention_ms, remaining_ms) in [
            (0, WEEK_MS, Some(GRACE_MAX_MS - 100)),
            (WALL_MS - 1001, 500, Some(400)),
            (WALL_MS - 1000, 500, None),
            (0, 100, None),
            (0, -1, None),
            (-1, WEEK_MS, None),
        ] {
            let mut arrivals = LateArrivals::default();
            arrivals.on_retention(retention_ms);
            append(&mut arrivals, 5, timestamp_ms);
            let grace = arrivals.remaining_grace(Duration::from_millis(100));
            assert_eq!(grace, remaining_ms.map(|ms| (Offset(5), ms)), "{timestamp_ms}");
        }
    }

    #[test]
    fn a_lower_retention_ends_the_grace_of_earlier_records_only() {
        for (before_ms, after_ms, from) in [(9, 8, 5), (-1, 9, 5), (9, 9, 0), (8, 9, 0), (9, -1, 0)]
        {
            let mut arrivals = LateArrivals::recovered(Duration::ZERO);
            arrivals.on_retention(before_ms);
            arrivals.on_retention(after_ms);
            append(&mut arrivals, 5, 0);
            let expected = LateRecords { from: Offset(from), last_arrival_age_ms: 0 };
            assert_eq!(arrivals.records(Duration::ZERO), Some(expected), "{before_ms} {after_ms}");
        }
    }
}
