//! The clock that a node runs by: the machine's, which test builds can set ahead.

use std::sync::Arc;

use tidelog_broker::SystemClock;
use tidelog_types::Clock;

/// The machine's clock.
#[cfg(not(feature = "held"))]
pub fn machine_clock() -> Arc<dyn Clock> {
    Arc::new(SystemClock::default())
}

/// The machine's clock, `TIDELOG_TEST_CLOCK_AHEAD_MS` ahead.
#[cfg(feature = "held")]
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
    let ahead_ms = ahead_ms.map_or(0, |text| text.parse().expect("a test sets milliseconds"));
    Arc::new(Ahead(SystemClock::default(), ahead_ms))
}
