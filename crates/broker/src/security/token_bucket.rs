//! A token bucket that can go into debt, because a request's cost is known only afterwards.

use std::time::Duration;

/// The limits of a [`TokenBucket`]. They are passed to each call, so they can change.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct BucketLimits {
    /// The tokens added per second. It is positive.
    pub rate: f64,
    /// The time for which tokens can be saved up.
    pub burst: Duration,
    /// The longest time that repaying a debt may take. A larger debt is forgiven.
    pub debt_max: Duration,
}

/// What a client has used of its quota. The default is a full bucket.
#[derive(Debug, Default)]
pub(super) struct TokenBucket {
    /// The tokens that were missing from a full bucket at `updated`.
    used: f64,
    updated: Duration,
    /// The time from which the bucket is full, at the last rate.
    full_at: Duration,
}

impl TokenBucket {
    /// Takes `tokens`, even if the bucket doesn't have them.
    pub fn take(&mut self, tokens: f64, limits: BucketLimits, now: Duration) {
        let used_max = limits.rate * (limits.burst + limits.debt_max).as_secs_f64();
        self.used = (self.used_at(limits, now) + tokens).min(used_max);
        self.updated = self.updated.max(now);
        self.full_at = self.updated.saturating_add(refill_time(self.used, limits));
    }

    /// Returns the time until the debt is repaid, which is zero if there is none.
    pub fn delay(&self, limits: BucketLimits, now: Duration) -> Duration {
        let refill = refill_time(self.used_at(limits, now), limits);
        refill.saturating_sub(limits.burst).min(limits.debt_max)
    }

    /// Returns whether a new bucket could replace this one.
    pub fn is_full(&self, now: Duration) -> bool {
        self.full_at <= now
    }

    fn used_at(&self, limits: BucketLimits, now: Duration) -> f64 {
        (self.used - limits.rate * now.saturating_sub(self.updated).as_secs_f64()).max(0.0)
    }
}

fn refill_time(tokens: f64, limits: BucketLimits) -> Duration {
    Duration::try_from_secs_f64(tokens / limits.rate).unwrap_or(Duration::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const LIMITS: BucketLimits = BucketLimits {
        rate: 100.0,
        burst: Duration::from_secs(3),
        debt_max: Duration::from_secs(60),
    };

    #[test]
    fn a_debt_is_repaid_at_the_rate_and_an_idle_client_saves_up_only_the_burst() {
        let mut bucket = TokenBucket::default();
        for (second, tokens, delay) in
            [(0, 300, 0), (0, 200, 2), (1, 0, 1), (99, 400, 1), (99, 1_000_000, 60)]
        {
            bucket.take(tokens.into(), LIMITS, second * SECOND);
            assert_eq!(
                bucket.delay(LIMITS, second * SECOND),
                delay * SECOND,
                "{tokens} at {second}"
            );
        }
        assert_eq!([161, 162].map(|second| bucket.is_full(second * SECOND)), [false, true]);
    }

    #[test]
    fn a_higher_rate_shortens_the_delay_at_once() {
        let mut bucket = TokenBucket::default();
        bucket.take(1000.0, LIMITS, SECOND);
        let delays =
            [100.0, 200.0].map(|rate| bucket.delay(BucketLimits { rate, ..LIMITS }, SECOND));
        assert_eq!(delays, [7 * SECOND, 2 * SECOND]);
    }

    proptest! {
        #[test]
        fn a_greedy_client_gets_its_rate_and_the_burst(
            sizes in prop::collection::vec(1.0..200.0, 1..20),
        ) {
            let (mut bucket, mut now, mut taken) = (TokenBucket::default(), Duration::ZERO, 0.0);
            for size in sizes.into_iter().cycle() {
                bucket.take(size, LIMITS, now);
                taken += size;
                now += bucket.delay(LIMITS, now);
                if now >= 60 * SECOND {
                    break;
                }
            }
            prop_assert!((6299.0..=6501.0).contains(&taken), "{taken}");
        }
    }
}
