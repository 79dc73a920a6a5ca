//! Pauses that grow while something fails.

use std::time::{Duration, Instant};

/// The first pause.
const SHORTEST: Duration = Duration::from_millis(10);
/// The longest.
const LONGEST: Duration = Duration::from_secs(1);

/// When to try again.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pause {
    length: Duration,
    at: Instant,
}

impl Default for Pause {
    fn default() -> Pause {
        Pause { length: SHORTEST, at: Instant::now() }
    }
}

impl Pause {
    /// It failed again: when to try next.
    pub fn next(&mut self) -> Instant {
        self.at = Instant::now() + self.length;
        self.length = (self.length * 2).min(LONGEST);
        self.at
    }

    /// It worked.
    pub fn end(&mut self) {
        self.length = SHORTEST;
    }
}
