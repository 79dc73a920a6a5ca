//! Tracks how long a peer takes to acknowledge a message.

use std::{collections::VecDeque, time::Duration};

/// The number of recent samples that the percentiles cover.
const WINDOW: usize = 100;

/// A sliding window of round-trip times to one peer.
#[derive(Debug, Default)]
pub(crate) struct RoundTrips {
    last: VecDeque<Duration>,
}

impl RoundTrips {
    pub(crate) fn add(&mut self, round_trip: Duration) {
        if self.last.len() == WINDOW {
            self.last.pop_front();
        }
        self.last.push_back(round_trip);
    }

    /// Returns the 99th percentile of the round-trip times.
    pub(crate) fn p99(&self) -> Option<Duration> {
        self.percentile(99)
    }

    /// Returns the median round-trip time, which reflects the network distance and ignores a pause
    /// of either process.
    pub(crate) fn median(&self) -> Option<Duration> {
        self.percentile(50)
    }

    /// Returns the shortest round-trip time, which a busy processor doesn't lengthen.
    pub(crate) fn shortest(&self) -> Option<Duration> {
        self.last.iter().copied().min()
    }

    fn percentile(&self, percent: usize) -> Option<Duration> {
        let mut sorted: Vec<Duration> = self.last.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get((sorted.len() * percent).div_ceil(100).checked_sub(1)?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_one_second_pause_does_not_change_the_median() {
        let mut round_trips = RoundTrips::default();
        // Heartbeats leave every 50 ms, and all are acknowledged when the pause ends.
        let delayed = (1..=20).map(|heartbeat| heartbeat * 50);
        for milliseconds in [2; WINDOW].into_iter().chain(delayed) {
            round_trips.add(Duration::from_millis(milliseconds));
        }
        assert_eq!(round_trips.median(), Some(Duration::from_millis(2)));
        assert_eq!(round_trips.p99(), Some(Duration::from_millis(950)));
    }

    #[test]
    fn one_slow_round_trip_in_a_hundred_does_not_count() {
        let mut round_trips = RoundTrips::default();
        assert_eq!(round_trips.p99(), None);
        for milliseconds in [9, 5] {
            round_trips.add(Duration::from_millis(milliseconds));
        }
        assert_eq!(round_trips.p99(), Some(Duration::from_millis(9)));
        assert_eq!(round_trips.shortest(), Some(Duration::from_millis(5)));
        for milliseconds in [1000].into_iter().chain(1..=99) {
            round_trips.add(Duration::from_millis(milliseconds));
        }
        assert_eq!(round_trips.p99(), Some(Duration::from_millis(99)));
    }
}
