//! How long another node takes to acknowledge a message.

use std::{collections::VecDeque, time::Duration};

/// How many of the last ones count.
const WINDOW: usize = 100;

/// The last round trips to one node.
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

    /// Their 99th percentile.
    pub(crate) fn slow(&self) -> Option<Duration> {
        self.percentile(99)
    }

    /// Their median: it follows the distance to the node, and ignores a pause of either process.
    pub(crate) fn typical(&self) -> Option<Duration> {
        self.percentile(50)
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
    fn a_pause_of_a_second_does_not_change_the_typical_round_trip() {
        let mut round_trips = RoundTrips::default();
        // Heartbeats leave every 50 ms, and all are acknowledged when the pause ends.
        let delayed = (1..=20).map(|heartbeat| heartbeat * 50);
        for milliseconds in [2; WINDOW].into_iter().chain(delayed) {
            round_trips.add(Duration::from_millis(milliseconds));
        }
        assert_eq!(round_trips.typical(), Some(Duration::from_millis(2)));
        assert_eq!(round_trips.slow(), Some(Duration::from_millis(950)));
    }

    #[test]
    fn one_slow_round_trip_in_a_hundred_does_not_count() {
        let mut round_trips = RoundTrips::default();
        assert_eq!(round_trips.slow(), None);
        for milliseconds in [9, 5] {
            round_trips.add(Duration::from_millis(milliseconds));
        }
        assert_eq!(round_trips.slow(), Some(Duration::from_millis(9)));
        for milliseconds in [1000].into_iter().chain(1..=99) {
            round_trips.add(Duration::from_millis(milliseconds));
        }
        assert_eq!(round_trips.slow(), Some(Duration::from_millis(99)));
    }
}
