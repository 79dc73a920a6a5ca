//! Reconnect backoff with jitter, so that nodes do not retry in lockstep.

use std::time::Duration;

/// The first delay between two attempts.
pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(20);

/// Shortens a delay at random, by up to a half.
pub(crate) fn jittered(delay: Duration) -> Duration {
    rand::random_range(delay / 2..=delay)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_shortens_a_delay_by_at_most_a_half() {
        for longest in [20, 40, 80, 100].map(Duration::from_millis) {
            let delay = jittered(longest);
            assert!((longest / 2..=longest).contains(&delay), "{delay:?} of {longest:?}");
        }
    }
}
