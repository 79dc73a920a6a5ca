//! Throttles compaction I/O to the configured rate, and to a fraction of the time while producers
//! are active, because compaction reads delay their syncs.
//!
//! Architecture invariant: pure. The current time is an argument.

use std::time::Duration;

/// The maximum idle time that is credited, so that the cleaner cannot monopolize the disk after an
/// idle period.
const CREDIT_MAX: Duration = Duration::from_millis(100);

/// The shortest time over which the load is measured.
const LOAD_WINDOW: Duration = Duration::from_millis(250);
/// Producers count as active from this many batches a second on.
const BATCH_RATE_MIN: f64 = 200.0;
/// This many written bytes count as one more batch.
const BATCH_BYTES: u64 = 16 << 10;
/// While producers are active, the cleaner sleeps for this multiple of each step's duration.
/// Measured with 32 connections producing at full speed: unthrottled compaction doubled their p99
/// latency, and running a quarter of the time adds about half.
const SLEEP_FACTOR_MAX: u32 = 3;

/// The compaction backlog, in bytes, above which further growth makes the cleaner sleep less.
const BACKLOG_MAX: u64 = 1 << 30;

/// A rate limiter for the log cleaner's reads and writes.
#[derive(Debug)]
pub(crate) struct Throttle {
    bytes_per_second: f64,
    /// The time at which the work done so far would have finished at the allowed rate.
    paid_until: Duration,
    /// The start of the current measurement of the load, and the batches written until then.
    window: (Duration, u64),
    is_producing: bool,
    sleep_factor: u32,
    /// The dirty bytes that the last scan found due for compaction.
    backlog: u64,
}

impl Throttle {
    pub(crate) fn new(bytes_per_second: f64) -> Throttle {
        assert!(
            bytes_per_second > 0.0,
            "the log cleaner's I/O rate must be positive, but is {bytes_per_second}"
        );
        Throttle {
            bytes_per_second,
            paid_until: Duration::ZERO,
            window: (Duration::ZERO, 0),
            is_producing: false,
            sleep_factor: SLEEP_FACTOR_MAX,
            backlog: 0,
        }
    }

    /// Records the backlog that a scan found. A large and growing backlog means that producers are
    /// outpacing compaction and would eventually fill the disk, so the cleaner sleeps less after
    /// each scan until the growth stops.
    pub(crate) fn on_scan(&mut self, backlog: u64) {
        let is_outrun = self.backlog > 0 && backlog > self.backlog.max(BACKLOG_MAX);
        self.sleep_factor = match is_outrun {
            true => self.sleep_factor.saturating_sub(1),
            false => SLEEP_FACTOR_MAX.min(self.sleep_factor + 1),
        };
        self.backlog = backlog;
    }

    /// Records the totals of the batches and bytes that the WAL has written.
    pub(crate) fn observe_writes(&mut self, batches: u64, bytes: u64, now: Duration) {
        let ((since, before), batches) = (self.window, batches + bytes / BATCH_BYTES);
        if now >= since + LOAD_WINDOW {
            let rate = (batches - before) as f64 / (now - since).as_secs_f64();
            (self.window, self.is_producing) = ((now, batches), rate >= BATCH_RATE_MIN);
        }
    }

    /// Accounts for `bytes` of I/O that ended at `now` and lasted `took`. Times are relative to any
    /// fixed origin.
    pub(crate) fn spend(&mut self, bytes: u64, took: Duration, now: Duration) {
        let allowed = Duration::from_secs_f64((bytes as f64 / self.bytes_per_second).min(3600.0));
        let sleep_factor = if self.is_producing { self.sleep_factor } else { 0 };
        let from = self.paid_until.max(now.saturating_sub(took + CREDIT_MAX));
        self.paid_until = from + allowed.max(took * (1 + sleep_factor));
    }

    /// Returns whether the cleaner must sleep before its next step.
    pub(crate) fn is_throttled(&self, now: Duration) -> bool {
        self.paid_until > now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throughput_stays_within_the_configured_rate() {
        let mut throttle = Throttle::new(1000.0);
        let (mut spent, mut now) = (0, Duration::from_secs(50));
        let start = now;
        while now < start + Duration::from_secs(10) {
            if !throttle.is_throttled(now) {
                throttle.spend(50, Duration::ZERO, now);
                spent += 50;
            }
            now += Duration::from_millis(1);
        }
        assert!((10_000..=10_150).contains(&spent), "{spent}");
    }

    #[test]
    fn the_cleaner_runs_a_quarter_of_the_time_only_beside_a_real_load() {
        for step_ms in [1, 10, 250] {
            for (rate, batch_bytes, expected) in
                [(1000, 100, 2500..=2850), (20, 1 << 20, 2500..=2850), (20, 100, 10_000..=10_250)]
            {
                let mut throttle = Throttle::new(f64::MAX);
                let (mut worked_ms, mut now_ms, start) = (0, 0, Duration::from_secs(50));
                while now_ms < 10_000 {
                    let is_resting = throttle.is_throttled(start + Duration::from_millis(now_ms));
                    now_ms += if is_resting { 1 } else { step_ms };
                    let now = start + Duration::from_millis(now_ms);
                    let batches = rate * now.as_millis() as u64 / 1000;
                    throttle.observe_writes(batches, batches * batch_bytes, now);
                    if !is_resting {
                        throttle.spend(1, Duration::from_millis(step_ms), now);
                        worked_ms += step_ms;
                    }
                }
                assert!(expected.contains(&worked_ms), "{worked_ms} of 10,000 ms, {step_ms} each");
            }
        }
    }

    #[test]
    fn a_growing_backlog_makes_the_cleaner_sleep_less() {
        let gib = |count: u64| count << 30;
        let second = Duration::from_secs(1);
        let mut throttle = Throttle::new(f64::MAX);
        throttle.observe_writes(1 << 20, 0, 100 * second);
        let mut sleep_seconds = |backlog| {
            throttle.on_scan(backlog);
            throttle.paid_until = Duration::ZERO;
            throttle.spend(1, second, 100 * second);
            // Add back the idle credit, which is not part of the sleep.
            ((throttle.paid_until + CREDIT_MAX).as_secs() - 100).to_string()
        };
        // A backlog that is already large at the first scan is just a log that has become due, not
        // growth.
        let sleeps: String = [gib(9), gib(9), gib(10), gib(12), gib(13), gib(99), gib(98), 0, 0, 0]
            .map(&mut sleep_seconds)
            .concat();
        assert_eq!(sleeps, "3321001233");
        let small: String = [1, 2, 3, gib(1), gib(1) + 1].map(&mut sleep_seconds).concat();
        assert_eq!(small, "33332", "what is soon done is no danger");
    }

    #[test]
    fn without_a_rate_limit_the_cleaner_never_sleeps() {
        let mut throttle = Throttle::new(f64::MAX);
        throttle.spend(u64::MAX, Duration::ZERO, Duration::from_secs(1));
        assert!(!throttle.is_throttled(Duration::from_secs(1)));
    }
}
