//! Triggers log retention and erasure periodically.
//!
//! The WAL decides what to delete and deletes it. This module only supplies the time.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_protocol::extensions::disk_users::FREE_PERCENT_MIN;
use tidelog_types::Clock;
use tidelog_wal::Wal;

use crate::{common::timer_thread::TimerThread, config::BrokerSettings};

/// The maximum delay from startup to the first retention check, as in Kafka.
const INITIAL_DELAY: Duration = Duration::from_secs(30);
/// The maximum time between two checks of an almost full disk, so that a lower limit frees it soon.
const FULL_DISK_INTERVAL: Duration = Duration::from_secs(5);

/// The inputs of a retention check.
pub(crate) struct Retention {
    pub wal: Wal,
    pub clock: Arc<dyn Clock>,
}

impl Retention {
    /// Starts the thread that triggers both.
    ///
    /// # Errors
    /// Fails if the thread can't be spawned.
    pub fn start(self, settings: &BrokerSettings) -> io::Result<TimerThread> {
        let milliseconds = |ms: i64| Duration::from_millis(ms.unsigned_abs());
        let check_interval = milliseconds(settings.log_retention_check_interval_ms);
        let erasure_interval = milliseconds(settings.log_erasure_interval_ms);
        let started = Instant::now();
        let mut check_at = check_interval.min(INITIAL_DELAY);
        let mut erase_at = erasure_interval;
        TimerThread::start("retention", Duration::ZERO, move || {
            let now = started.elapsed();
            self.wal.measure_room_for_grace();
            if now >= check_at || self.wal.has_less_free_than(FREE_PERCENT_MIN) {
                self.check();
                check_at = now.saturating_add(check_interval);
            }
            if now >= erase_at {
                self.wal.run_erasure();
                erase_at = now.saturating_add(erasure_interval);
            }
            (check_at.min(erase_at) - now).min(FULL_DISK_INTERVAL)
        })
    }

    /// Runs one retention check.
    pub fn check(&self) {
        self.wal.run_retention(self.clock.expiry_ms());
        self.wal.expire_truncated(self.clock.expiry_ms());
    }
}
