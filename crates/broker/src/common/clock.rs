//! The system clock behind `Clock`, and a cluster clock that checks it against the voters' clocks.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use prometheus::IntGauge;
use tidelog_base::lock;
use tidelog_types::{Clock, ClockReading};
use tracing::{info, warn};

use crate::common::safe_deletion_time::{ClusterTime, SKEW_MAX_MS, TimeSource, VoterClock};

/// Longest time for which [`ClusterClock`] uses one reading of the machine's clock as a limit.
const UPDATE_INTERVAL_MS: i64 = 1000;
/// An offset that puts any time before 1970. Stands for "no offset is known".
const NO_OFFSET: i64 = i64::MIN;

/// The machine's wall clock and monotonic clock.
#[derive(Debug)]
pub struct SystemClock {
    started: Instant,
}

impl Default for SystemClock {
    fn default() -> Self {
        SystemClock { started: Instant::now() }
    }
}

impl Clock for SystemClock {
    fn wall_ms(&self) -> i64 {
        // A clock set before 1970 reads as 0, which is obviously wrong to an operator.
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
    }

    fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }
}

/// The machine's clock, checked against the voters' clocks. All parts of a broker share it.
///
/// Timestamps use the later of the machine's time and the majority's time. Expiry uses the earlier.
/// So one wrong clock can only make data live longer.
pub(crate) struct ClusterClock {
    machine: Arc<dyn Clock>,
    time: Mutex<ClusterTime>,
    /// Added to the monotonic clock: the earliest time that a timestamp may have.
    timestamp_offset_ms: AtomicI64,
    /// Added to the monotonic clock: the earliest time of [`Clock::latest_wall_ms`].
    latest_offset_ms: AtomicI64,
    /// Added to the monotonic clock: the latest time by which data may expire.
    expiry_offset_ms: AtomicI64,
    /// The monotonic time at which these offsets are recomputed.
    next_update_ms: AtomicI64,
    is_skewed: AtomicBool,
    has_logged_downtime: AtomicBool,
    skew_seconds: IntGauge,
}

impl ClusterClock {
    pub fn new(
        machine: Arc<dyn Clock>,
        is_standalone: bool,
        skew_seconds: IntGauge,
    ) -> ClusterClock {
        let elapsed = machine.elapsed();
        let time = ClusterTime::new(is_standalone, offset_ms(machine.wall_ms(), elapsed));
        ClusterClock {
            machine,
            time: Mutex::new(time),
            timestamp_offset_ms: AtomicI64::new(NO_OFFSET),
            latest_offset_ms: AtomicI64::new(NO_OFFSET),
            expiry_offset_ms: AtomicI64::new(NO_OFFSET),
            next_update_ms: AtomicI64::new(0),
            is_skewed: AtomicBool::new(false),
            has_logged_downtime: AtomicBool::new(false),
            skew_seconds,
        }
    }

    /// Makes the clock distrust a time that is far ahead of the node's previous run.
    pub fn after_run_at(self, last_run_ms: Option<i64>) -> ClusterClock {
        if let Some(last_run_ms) = last_run_ms {
            let elapsed = self.machine.elapsed();
            lock(&self.time).on_last_run(offset_ms(last_run_ms, elapsed), elapsed);
        }
        self
    }

    /// Returns a clock for tests that don't depend on the time of day.
    #[cfg(test)]
    pub fn for_test() -> Arc<ClusterClock> {
        let skew_seconds = IntGauge::new("skew", "unused").expect("the metric name must be valid");
        Arc::new(ClusterClock::new(Arc::new(SystemClock::default()), true, skew_seconds))
    }

    /// The machine's own time, which this node reports to the others.
    pub fn machine_wall_ms(&self) -> i64 {
        self.machine.wall_ms()
    }

    /// Returns whether a trusted time for expiring data is known.
    pub fn is_known(&self) -> bool {
        self.expiry_offset_ms.load(Ordering::Relaxed) != NO_OFFSET
    }

    /// Sets the voters by Raft id.
    pub fn set_voters(&self, me: u64, voters: &[u64]) {
        lock(&self.time).set_voters(me, voters);
        self.update();
    }

    /// Records the time that a voter has just reported.
    pub fn on_voter_time(&self, voter: u64, wall_ms: i64) {
        let reading = VoterClock::Offset(offset_ms(wall_ms, self.machine.elapsed()));
        lock(&self.time).on_response(voter, reading);
        self.update();
    }

    fn update(&self) {
        let mut time = lock(&self.time);
        // In this order, a pause between the two readings can't make the trusted time lag.
        let elapsed = self.machine.elapsed();
        let own = offset_ms(self.machine.wall_ms(), elapsed);
        let source = time.update(own, elapsed);
        let (timestamp, expiry) = match source {
            TimeSource::Unknown => (NO_OFFSET, None),
            TimeSource::Majority(majority) => (majority, Some(majority)),
            TimeSource::OwnClock(trusted) | TimeSource::LastRun(trusted) => {
                (NO_OFFSET, Some(trusted))
            }
        };
        let latest = time.latest_offset_ms(own).filter(|latest| *latest > own);
        self.timestamp_offset_ms.store(timestamp, Ordering::Relaxed);
        self.latest_offset_ms.store(latest.unwrap_or(NO_OFFSET), Ordering::Relaxed);
        self.expiry_offset_ms.store(expiry.unwrap_or(NO_OFFSET), Ordering::Relaxed);
        self.next_update_ms.store(milliseconds(elapsed) + UPDATE_INTERVAL_MS, Ordering::Release);
        let skew_ms = expiry.map_or(0, |expiry| own.saturating_sub(expiry));
        match source {
            TimeSource::LastRun(_) => self.report_downtime(skew_ms),
            _ => self.report_skew(source, skew_ms),
        }
    }

    /// Logs once, and reports no skew: a node that was really stopped for so long has no fault.
    fn report_downtime(&self, downtime_ms: i64) {
        if !self.has_logged_downtime.swap(true, Ordering::Relaxed) {
            info!(
                hours = downtime_ms / 3_600_000,
                "by its clock, this node last wrote more than a day ago: retention and expiry \
                 ignore that time for an hour. If the clock is wrong, correct it before then, and \
                 before any restart"
            );
        }
    }

    /// Logs once when the clock becomes skewed, and once when it recovers.
    fn report_skew(&self, source: TimeSource, skew_ms: i64) {
        let (skew_seconds, is_skewed) = (skew_ms / 1000, skew_ms.saturating_abs() > SKEW_MAX_MS);
        self.skew_seconds.set(skew_seconds);
        if self.is_skewed.swap(is_skewed, Ordering::Relaxed) == is_skewed {
            return;
        }
        match source {
            _ if !is_skewed => info!("this node trusts its clock again for retention and expiry"),
            TimeSource::OwnClock(_) | TimeSource::LastRun(_) => warn!(
                skew_seconds,
                "this node's clock jumped forward: retention and expiry ignore the jump for an \
                 hour. If the new time is wrong, correct it before then, and before any restart"
            ),
            TimeSource::Majority(_) | TimeSource::Unknown => warn!(
                skew_seconds,
                "this node's clock differs from the time of a majority of voters: retention and \
                 expiry use the earlier time. Check the time synchronization of all nodes"
            ),
        }
    }
}

impl Clock for ClusterClock {
    fn wall_ms(&self) -> i64 {
        let offset_ms = self.timestamp_offset_ms.load(Ordering::Relaxed);
        self.machine.wall_ms().max(milliseconds(self.elapsed()).saturating_add(offset_ms))
    }

    fn latest_wall_ms(&self) -> i64 {
        let offset_ms = self.latest_offset_ms.load(Ordering::Relaxed);
        self.wall_ms().max(milliseconds(self.elapsed()).saturating_add(offset_ms))
    }

    fn expiry_ms(&self) -> i64 {
        self.read().expiry_ms
    }

    fn elapsed(&self) -> Duration {
        self.machine.elapsed()
    }

    fn read(&self) -> ClockReading {
        let elapsed = self.elapsed();
        if milliseconds(elapsed) >= self.next_update_ms.load(Ordering::Acquire) {
            self.update();
        }
        let machine_ms = self.machine.wall_ms();
        let with_offset = |offset_ms: &AtomicI64| {
            milliseconds(elapsed).saturating_add(offset_ms.load(Ordering::Relaxed))
        };
        ClockReading {
            wall_ms: machine_ms.max(with_offset(&self.timestamp_offset_ms)),
            expiry_ms: machine_ms.min(with_offset(&self.expiry_offset_ms)).max(0),
            elapsed,
        }
    }
}

fn offset_ms(wall_ms: i64, elapsed: Duration) -> i64 {
    wall_ms.saturating_sub(milliseconds(elapsed))
}

fn milliseconds(elapsed: Duration) -> i64 {
    i64::try_from(elapsed.as_millis()).expect("the uptime in milliseconds must fit an i64")
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_800_000_000_000;
    const MONTH_MS: i64 = 30 * 86_400_000;

    /// A clock that never advances.
    struct FrozenClock(i64);

    impl Clock for FrozenClock {
        fn wall_ms(&self) -> i64 {
            self.0
        }

        fn elapsed(&self) -> Duration {
            Duration::from_secs(5)
        }
    }

    #[test]
    fn timestamps_use_the_later_time_and_expiry_the_earlier() {
        for (skew_ms, timestamp_ms, expiry_ms) in [
            (0, NOW_MS, NOW_MS),
            (MONTH_MS, NOW_MS + MONTH_MS, NOW_MS),
            (-MONTH_MS, NOW_MS, NOW_MS - MONTH_MS),
        ] {
            let skew = IntGauge::new("skew", "skew").unwrap();
            let clock =
                ClusterClock::new(Arc::new(FrozenClock(NOW_MS + skew_ms)), false, skew.clone());
            clock.set_voters(1, &[1, 2, 3]);
            assert_eq!((clock.wall_ms(), clock.expiry_ms()), (NOW_MS + skew_ms, 0));
            clock.on_voter_time(2, NOW_MS);
            clock.on_voter_time(3, NOW_MS);
            let actual = (clock.wall_ms(), clock.expiry_ms(), skew.get());
            assert_eq!(actual, (timestamp_ms, expiry_ms, skew_ms / 1000));
        }
    }

    #[test]
    fn the_latest_time_follows_a_voter_that_no_majority_contradicts() {
        for (own_ms, voters_ms, expected_ms) in [
            (-MONTH_MS, &[0][..], 0),
            (-MONTH_MS, &[0, 0], 0),
            (0, &[-MONTH_MS], 0),
            (0, &[MONTH_MS], MONTH_MS),
            (0, &[MONTH_MS, 0], 0),
            (0, &[], 0),
        ] {
            let skew = IntGauge::new("skew", "skew").unwrap();
            let clock = ClusterClock::new(Arc::new(FrozenClock(NOW_MS + own_ms)), false, skew);
            clock.set_voters(1, &[1, 2, 3]);
            (2..).zip(voters_ms).for_each(|(voter, ms)| clock.on_voter_time(voter, NOW_MS + ms));
            assert_eq!(clock.latest_wall_ms(), NOW_MS + expected_ms, "{own_ms} {voters_ms:?}");
        }
    }
}
