//! Adapts the Raft tick length so that the election timeout spans ten round trips. A slow network
//! then causes no spurious elections.

use std::time::Duration;

/// Interval between checks of the round-trip times.
const INTERVAL: Duration = Duration::from_secs(30);
/// The election timeout, in ticks.
pub(super) const ELECTION_TICKS: u32 = 15;
/// The number of round trips that must fit into the election timeout.
const ROUND_TRIPS: u32 = 10;
/// The maximum tick length, so that a dead leader is still detected.
const TICK_MAX: Duration = Duration::from_secs(1);

/// Chooses the Raft tick length. Pure: time is an argument.
#[derive(Debug, Clone)]
pub(crate) struct TickTuner {
    tick_min: Duration,
    checked_at: Duration,
}

impl TickTuner {
    pub fn new(tick_min: Duration) -> TickTuner {
        TickTuner { tick_min, checked_at: Duration::ZERO }
    }

    /// Returns the minimum tick length.
    pub fn tick_min(&self) -> Duration {
        self.tick_min
    }

    /// Returns whether the round-trip times are due for a check, and if so restarts the interval.
    pub fn is_due(&mut self, now: Duration) -> bool {
        let is_due = now.saturating_sub(self.checked_at) >= INTERVAL;
        if is_due {
            self.checked_at = now;
        }
        is_due
    }

    /// Returns the tick length that the slowest peer needs, or `None` to keep the current one. To
    /// avoid flapping, it grows immediately but shrinks only if half would suffice.
    pub fn better_tick(&self, current: Duration, slowest: Duration) -> Option<u32> {
        let needed = (slowest * ROUND_TRIPS / ELECTION_TICKS).clamp(self.tick_min, TICK_MAX);
        let needed = Duration::from_millis(needed.as_micros().div_ceil(1000) as u64);
        let is_better = needed > current || needed * 2 <= current;
        is_better.then_some(needed.as_millis() as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_follow_the_slowest_peer_without_flapping() {
        let ms = Duration::from_millis;
        let pace = TickTuner::new(ms(10));
        for (present, slowest, expected) in [
            (10, 1, None),
            (10, 15, None),
            (10, 16, Some(11)),
            (10, 60, Some(40)),
            (40, 45, None),
            (40, 30, Some(20)),
            (40, 1, Some(10)),
            (10, 100_000, Some(1000)),
            (1000, 100_000, None),
        ] {
            assert_eq!(pace.better_tick(ms(present), ms(slowest)), expected, "{slowest} ms");
        }
    }

    #[test]
    fn round_trips_are_checked_every_half_minute() {
        let mut pace = TickTuner::new(Duration::from_millis(10));
        let due = [1, 29, 30, 31, 59, 60].map(|s| pace.is_due(Duration::from_secs(s)));
        assert_eq!(due, [false, false, true, false, false, true]);
    }
}
