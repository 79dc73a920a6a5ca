//! The node's clock: the system clock, which test builds can set ahead.

use std::sync::Arc;

use tidelog_broker::SystemClock;
use tidelog_types::Clock;

/// Returns the system clock.
#[cfg(not(feature = "power-loss"))]
pub fn machine_clock() -> Arc<dyn Clock> {
    Arc::new(SystemClock::default())
}

/// Returns the system clock, set ahead by `TIDELOG_TEST_CLOCK_AHEAD_MS`.
#[cfg(feature = "power-loss")]
pub fn machine_clock() -> Arc<dyn Clock> {
    struct Ahead(SystemClock, i64);

    impl Clock for Ahead {
        fn wall_ms(&self) -> i64 {
            self.0.wall_ms() + self.1
        }

        fn elapsed(&self) -> std::time::Duration {
            self.0.elapsed()
        }
    }

    let ahead_ms = std::env::var("TIDELOG_TEST_CLOCK_AHEAD_MS");
    let ahead_ms = ahead_ms
        .map_or(0, |text| text.parse().expect("TIDELOG_TEST_CLOCK_AHEAD_MS must be a number"));
    Arc::new(Ahead(SystemClock::default(), ahead_ms))
}
