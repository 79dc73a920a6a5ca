//! A rate limiter for new connections that allows a burst of one second's quota.

use std::time::{Duration, Instant};

/// The maximum unused quota that accumulates while no connections arrive.
const BURST: Duration = Duration::from_secs(1);

/// A limit on new connections per second.
#[derive(Debug)]
pub(crate) struct CreationRate {
    /// The share of a second that each connection consumes.
    interval: Duration,
    /// The instant up to which the quota is consumed.
    consumed_until: Option<Instant>,
}

impl CreationRate {
    pub fn new(per_second: u32) -> CreationRate {
        assert!(per_second > 0, "a rate of none would let nobody in");
        CreationRate { interval: Duration::from_secs(1) / per_second, consumed_until: None }
    }

    /// Changes the rate limit.
    pub fn set(&mut self, per_second: u32) {
        self.interval = CreationRate::new(per_second).interval;
    }

    /// Returns the delay before the next connection may be accepted.
    pub fn delay(&self, now: Instant) -> Duration {
        self.consumed_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    /// Records a new connection.
    pub fn record(&mut self, now: Instant) {
        let unused = now.checked_sub(BURST);
        let until = self.consumed_until.max(unused).unwrap_or(now);
        self.consumed_until = Some(until + self.interval);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_one_second_burst_is_allowed_and_the_rest_is_throttled() {
        let start = Instant::now();
        let mut rate = CreationRate::new(10);
        let mut now = start;
        for _ in 0..40 {
            now += rate.delay(now);
            rate.record(now);
        }
        let took = now.duration_since(start).as_millis();
        assert!((2900..=3000).contains(&took), "{took} ms for 40 at 10 a second");
        now += Duration::from_secs(60);
        for _ in 0..10 {
            assert_eq!(rate.delay(now), Duration::ZERO);
            rate.record(now);
        }
        rate.record(now);
        assert_eq!(rate.delay(now), Duration::from_millis(100));
    }
}
