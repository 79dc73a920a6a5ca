//! How long Raft's ticks should be: ten times as long as messages take, so that no leader is taken
//! for dead because the network is slow.

use std::time::Duration;

/// Time between two looks at the round trips.
const INTERVAL: Duration = Duration::from_secs(30);
/// An election begins after so many ticks without a leader.
pub(super) const ELECTION_TICKS: u32 = 15;
/// So many round trips fit into that time.
const ROUND_TRIPS: u32 = 10;
/// The longest tick: a leader's death should be noticed.
const TICK_MAX: Duration = Duration::from_secs(1);

/// Decides about the length of ticks. Pure: time is an argument.
#[derive(Debug, Clone)]
pub(crate) struct ElectionPace {
    tick_min: Duration,
    looked_at: Duration,
}

impl ElectionPace {
    pub fn new(tick_min: Duration) -> ElectionPace {
        ElectionPace { tick_min, looked_at: Duration::ZERO }
    }

    /// The shortest tick.
    pub fn tick_min(&self) -> Duration {
        self.tick_min
    }

    /// Whether it is time to look at the round trips.
    pub fn is_due(&mut self, now: Duration) -> bool {
        let is_due = now.saturating_sub(self.looked_at) >= INTERVAL;
        if is_due {
            self.looked_at = now;
        }
        is_due
    }

    /// The tick that the slowest peer needs, or `None` where the present one does. It grows at once
    /// and shrinks only where half of it would do, so that it does not change all the time.
    pub fn better_tick(&self, present: Duration, slowest: Duration) -> Option<u32> {
        let needed = (slowest * ROUND_TRIPS / ELECTION_TICKS).clamp(self.tick_min, TICK_MAX);
        let needed = Duration::from_millis(needed.as_micros().div_ceil(1000) as u64);
        let is_better = needed > present || needed * 2 <= present;
        is_better.then_some(needed.as_millis() as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_follow_the_slowest_peer_without_swinging() {
        let ms = Duration::from_millis;
        let pace = ElectionPace::new(ms(10));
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
    fn round_trips_are_looked_at_every_half_minute() {
        let mut pace = ElectionPace::new(Duration::from_millis(10));
        let due = [1, 29, 30, 31, 59, 60].map(|s| pace.is_due(Duration::from_secs(s)));
        assert_eq!(due, [false, false, true, false, false, true]);
    }
}
