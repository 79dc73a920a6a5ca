//! Decides whether retention is about to delete records that a group has not read.
//!
//! Architecture invariant: pure.

use std::{ops::Range, time::Duration};

use tidelog_types::Offset;

/// The used share of a limit from which a group's progress is watched.
const WATCHED_SHARE: f64 = 0.5;
/// The used share of a limit from which a group gets a warning.
const WARNED_SHARE: f64 = 0.75;
/// The time over which progress is measured, unless the retention is short.
const WINDOW_SECONDS_MAX: f64 = 60.0;

/// A group's unread records in one partition at one time.
#[derive(Debug, Clone)]
pub(super) struct Backlog {
    pub time: Duration,
    pub offsets: Range<Offset>,
    /// Infinite without a limit.
    pub retention_seconds: f64,
    /// The share of the retention time that the oldest record has used.
    pub time_share: f64,
    /// The share of `retention.bytes` that the records take.
    pub size_share: f64,
}

/// The earlier backlogs by which a group's progress is measured.
pub(super) struct Trend {
    baseline: Backlog,
    next_baseline: Backlog,
}

impl Backlog {
    pub fn is_watched(&self) -> bool {
        self.used_share() >= WATCHED_SHARE
    }

    pub fn is_near_size_limit(&self) -> bool {
        self.size_share >= WARNED_SHARE
    }

    fn used_share(&self) -> f64 {
        self.time_share.max(self.size_share)
    }

    fn records(&self) -> f64 {
        (self.offsets.end.0 - self.offsets.start.0) as f64
    }

    fn seconds_since(&self, earlier: &Backlog) -> f64 {
        self.time.saturating_sub(earlier.time).as_secs_f64()
    }
}

impl Trend {
    pub fn new(backlog: &Backlog) -> Trend {
        Trend { baseline: backlog.clone(), next_baseline: backlog.clone() }
    }

    /// Returns the seconds that are left, if the group needs a warning. They are infinite if only
    /// further writes would delete its records.
    pub fn observe(&mut self, now: &Backlog, is_stopped: bool) -> Option<f64> {
        let window = WINDOW_SECONDS_MAX.min(now.retention_seconds / 8.0).max(1.0);
        if now.seconds_since(&self.next_baseline) >= window {
            self.baseline = std::mem::replace(&mut self.next_baseline, now.clone());
        }
        let left = self.seconds_left(now);
        let is_measured = now.seconds_since(&self.baseline) >= window;
        // A consumer that assigns partitions itself makes progress without being a member.
        let is_stopped = is_stopped && now.offsets.start <= self.baseline.offsets.start;
        let is_too_slow = is_stopped || (is_measured && !self.catches_up(now, left));
        (now.used_share() >= WARNED_SHARE && is_too_slow).then_some(left)
    }

    fn seconds_left(&self, now: &Backlog) -> f64 {
        let growth = now.size_share - self.baseline.size_share;
        let by_size = match 1.0 - now.size_share {
            ..=0.0 => 0.0,
            room if growth > 0.0 => room / growth * now.seconds_since(&self.baseline),
            _ => f64::INFINITY,
        };
        by_size.min((1.0 - now.time_share) * now.retention_seconds).max(0.0)
    }

    fn catches_up(&self, now: &Backlog, seconds_left: f64) -> bool {
        let before = &self.baseline;
        // Records may be old when they are written.
        let keeps_up = now.offsets.start >= before.offsets.end;
        let gains_on_retention = now.offsets.start > before.offsets.start
            && now.used_share() < before.used_share().min(1.0);
        let rate = (before.records() - now.records()) / now.seconds_since(before);
        keeps_up || gains_on_retention || (rate > 0.0 && now.records() / rate < seconds_left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_group_that_will_not_catch_up_in_time_gets_a_warning() {
        let backlog = |seconds, offsets: Range<i64>, (time_share, size_share)| Backlog {
            time: Duration::from_secs(seconds),
            offsets: Offset(offsets.start)..Offset(offsets.end),
            retention_seconds: 1000.0,
            time_share,
            size_share,
        };
        // The group had the offsets from 0 to 100 left.
        for (shares_before, now, is_stopped, expected) in [
            ((0.7, 0.0), backlog(5, 0..100, (0.7, 0.0)), true, None),
            ((0.8, 0.0), backlog(5, 0..100, (0.8, 0.0)), true, Some(200.0)),
            ((0.8, 0.0), backlog(5, 0..100, (0.8, 0.0)), false, None),
            ((0.8, 0.0), backlog(100, 10..100, (0.9, 0.0)), false, Some(100.0)),
            ((0.8, 0.0), backlog(100, 60..100, (0.9, 0.0)), false, None),
            ((0.9, 0.0), backlog(100, 10..200, (0.8, 0.0)), false, None),
            ((5.0, 0.0), backlog(100, 100..200, (5.0, 0.0)), false, None),
            ((5.0, 0.0), backlog(100, 10..100, (4.0, 0.0)), false, Some(0.0)),
            ((0.0, 0.6), backlog(100, 0..133, (0.1, 0.8)), false, Some(100.0)),
        ] {
            let left = Trend::new(&backlog(0, 0..100, shares_before)).observe(&now, is_stopped);
            assert_eq!(left.map(f64::round), expected, "{now:?}");
        }
    }
}
