//! Triggers log retention periodically.
//!
//! The WAL decides what to delete and deletes it. This module only supplies the time.

use std::{io, sync::Arc, time::Duration};

use tidelog_types::Clock;
use tidelog_wal::Wal;

use crate::common::timer_thread::TimerThread;

/// The maximum delay from startup to the first retention check, as in Kafka.
const INITIAL_DELAY: Duration = Duration::from_secs(30);

/// The inputs of a retention check.
pub(crate) struct Retention {
    pub wal: Wal,
    pub clock: Arc<dyn Clock>,
}

impl Retention {
    /// Starts a thread that checks retention every `interval_ms`. `log.retention.check.interval.ms`
    ///
    /// # Errors
    /// Fails if the thread can't be spawned.
    pub fn start(self, interval_ms: i64) -> io::Result<TimerThread> {
        let interval = Duration::from_millis(u64::try_from(interval_ms).unwrap_or(1));
        TimerThread::start("retention", interval.min(INITIAL_DELAY), move || {
            self.check();
            interval
        })
    }

    /// Runs one retention check.
    pub fn check(&self) {
        self.wal.run_retention(self.clock.expiry_ms());
        self.wal.expire_truncated(self.clock.expiry_ms());
    }
}
