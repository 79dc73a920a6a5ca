//! Exponential backoff for retries.

use std::time::{Duration, Instant};

/// The initial backoff.
const SHORTEST: Duration = Duration::from_millis(10);
/// The maximum backoff.
const LONGEST: Duration = Duration::from_secs(1);

/// An exponential backoff.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Backoff {
    length: Duration,
    at: Instant,
}

impl Default for Backoff {
    fn default() -> Backoff {
        Backoff { length: SHORTEST, at: Instant::now() }
    }
}

impl Backoff {
    /// Records a failure, and returns the time of the next attempt.
    pub fn next(&mut self) -> Instant {
        self.at = Instant::now() + self.length;
        self.length = (self.length * 2).min(LONGEST);
        self.at
    }

    /// Resets the backoff after a success.
    pub fn reset(&mut self) {
        self.length = SHORTEST;
    }
}
