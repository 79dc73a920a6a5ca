//! Chooses the heartbeat interval for the members of consumer groups and share groups.
//!
//! A member learns of a new assignment only from a heartbeat, so short intervals make rebalances
//! fast. There are only two, because the Java client logs every change.

use std::time::Duration;

/// The interval of a member that expects partitions, and that of all others.
const WAITING_INTERVAL: Duration = Duration::from_millis(50);
const STABLE_INTERVAL: Duration = Duration::from_millis(500);
/// The heartbeats a second above which both intervals double.
const RATE_MAX: f64 = 2_000.0;
/// The rate below which they halve again. Twice this stays clear of [`RATE_MAX`].
const RATE_MIN: f64 = 800.0;
const DOUBLINGS_MAX: u32 = 7;

/// Counts a broker's heartbeats, and lengthens the intervals while there are too many.
#[derive(Debug, Default)]
pub(crate) struct HeartbeatPacer {
    window_start: Duration,
    heartbeats: u32,
    doublings: u32,
}

impl HeartbeatPacer {
    /// Counts a heartbeat, and returns the time until the member's next one.
    pub fn next_interval(&mut self, now: Duration, is_waiting: bool) -> Duration {
        self.heartbeats = self.heartbeats.saturating_add(1);
        let window = now.saturating_sub(self.window_start);
        // A window spans two intervals, so that it sees the effect of the last change.
        if window >= STABLE_INTERVAL * (2 << self.doublings) {
            let doublings = match f64::from(self.heartbeats) / window.as_secs_f64() {
                rate if rate > RATE_MAX => DOUBLINGS_MAX.min(self.doublings + 1),
                rate if rate < RATE_MIN => self.doublings.saturating_sub(1),
                _ => self.doublings,
            };
            *self = HeartbeatPacer { window_start: now, heartbeats: 0, doublings };
        }
        let interval = if is_waiting { WAITING_INTERVAL } else { STABLE_INTERVAL };
        interval * (1 << self.doublings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_follows_the_number_of_members() {
        let (mut pacer, mut now) = (HeartbeatPacer::default(), Duration::ZERO);
        for (members, expected_ms) in [(900, 500), (3_000, 2_000), (10, 500)] {
            let end = now + Duration::from_secs(30);
            while now < end {
                now += pacer.next_interval(now, false) / members;
            }
            assert_eq!(pacer.next_interval(now, false).as_millis(), expected_ms, "{members}");
            assert_eq!(pacer.next_interval(now, true).as_millis(), expected_ms / 10, "{members}");
        }
    }
}
