//! The estimates behind the disk's cost. Each forgets, so no single event decides for long.
//!
//! Architecture invariant: pure.

use std::time::{Duration, Instant};

/// A disk is remote from this round trip on. On a local disk, threads and extra syncs cost more
/// processor time than they save in waiting.
const REMOTE_ROUND_TRIP: Duration = Duration::from_micros(400);
/// A disk that was local becomes remote only from this round trip on.
const SLOWED_ROUND_TRIP: Duration = Duration::from_micros(600);
/// The round trip is the lower quartile of this many samples.
const SAMPLES: usize = 16;
/// A sample is the fastest of at least this many groups, in at least this time.
const SAMPLE_GROUPS_MIN: u32 = 64;
const SAMPLE_TIME_MIN: Duration = Duration::from_secs(1);

/// The throughput covers about this many of the latest bytes.
const WINDOW_BYTES: f64 = (16 << 20) as f64;
/// The throughput that is assumed without a measurement, in bytes per second.
const ASSUMED_THROUGHPUT: f64 = (128 << 20) as f64;
/// A throughput is trusted after this many bytes, because a volume allows short bursts.
const TRUSTED_BYTES_MIN: u64 = 32 << 20;
/// How long after its last write a throughput is trusted, and when it is forgotten.
const TRUSTED_FOR: Duration = Duration::from_secs(10);
const FORGOTTEN_AFTER: Duration = Duration::from_secs(600);

/// The first backoff, and the limit of its doubling.
const BACKOFF_MIN: Duration = Duration::from_secs(5);
const BACKOFF_MAX: Duration = Duration::from_secs(600);

/// The time that the disk needs for a small group while nothing else uses it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RoundTrip {
    /// The fastest group of each sample in microseconds, newest first.
    samples: [u32; SAMPLES],
    len: usize,
    /// The start of the newest sample, and its number of groups.
    newest: Option<(Instant, u32)>,
    pub(super) time: Option<Duration>,
    pub(super) is_remote: bool,
}

impl RoundTrip {
    /// Records a group. One that is not small shows only that the round trip is no longer.
    pub(super) fn record(&mut self, taken: Duration, is_small: bool, now: Instant) {
        if !is_small && self.time.is_some_and(|time| taken >= time) {
            return;
        }
        let micros = u32::try_from(taken.as_micros()).unwrap_or(u32::MAX);
        match &mut self.newest {
            Some((since, groups))
                if *groups < SAMPLE_GROUPS_MIN || now < *since + SAMPLE_TIME_MIN =>
            {
                *groups += 1;
                if micros >= self.samples[0] {
                    return;
                }
            }
            _ => {
                self.samples.rotate_right(1);
                self.len = SAMPLES.min(self.len + 1);
                self.newest = Some((now, 1));
            }
        }
        self.samples[0] = micros;
        let mut sorted = self.samples;
        sorted[..self.len].sort_unstable();
        let time = Duration::from_micros(sorted[self.len / 4].into());
        let was_local = self.time.replace(time).is_some() && !self.is_remote;
        self.is_remote = time >= if was_local { SLOWED_ROUND_TRIP } else { REMOTE_ROUND_TRIP };
    }
}

/// The bytes and the time of the latest writes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Throughput {
    bytes: f64,
    seconds: f64,
    /// The bytes since the last gap of [`TRUSTED_FOR`].
    recent_bytes: u64,
    /// The time since the last write.
    age: Duration,
}

impl Throughput {
    pub(super) fn record(&mut self, bytes: u64, taken: Duration) {
        let kept = WINDOW_BYTES / (WINDOW_BYTES + bytes as f64);
        self.bytes = (self.bytes + bytes as f64) * kept;
        self.seconds = (self.seconds + taken.as_secs_f64()) * kept;
        self.recent_bytes += bytes;
        self.age = Duration::ZERO;
    }

    pub(super) fn age_by(&mut self, elapsed: Duration) {
        self.age += elapsed;
        if self.age >= FORGOTTEN_AFTER {
            *self = Throughput::default();
        } else if self.age >= TRUSTED_FOR {
            self.recent_bytes = 0;
        }
    }

    pub(super) fn is_trusted(&self) -> bool {
        self.recent_bytes >= TRUSTED_BYTES_MIN
    }

    /// Returns the bytes that the disk writes in `time`.
    pub(super) fn bytes_in(&self, time: Duration) -> u64 {
        let rate = if self.seconds > 0.0 { self.bytes / self.seconds } else { ASSUMED_THROUGHPUT };
        (rate * time.as_secs_f64()) as u64
    }

    /// Returns the same, but no more than is assumed unless the measurement is trusted.
    pub(super) fn trusted_bytes_in(&self, time: Duration) -> u64 {
        let assumed = Throughput::default().bytes_in(time);
        self.bytes_in(time).min(if self.is_trusted() { u64::MAX } else { assumed })
    }
}

/// The mean size of the groups of about the last second.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MeanGroup {
    bytes: f64,
    groups: f64,
}

impl MeanGroup {
    /// Records a group that ended `elapsed` after the previous one.
    pub(super) fn record(&mut self, bytes: u64, elapsed: Duration) {
        let kept = (1.0 - elapsed.as_secs_f64()).max(0.0);
        self.bytes = self.bytes * kept + bytes as f64;
        self.groups = self.groups * kept + 1.0;
    }

    pub(super) fn bytes(&self) -> u64 {
        (self.bytes / self.groups.max(1.0)) as u64
    }

    pub(super) fn bytes_per_second(&self) -> u64 {
        self.bytes as u64
    }
}

/// A delay that doubles while the attempts after it keep failing.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Backoff {
    length: Duration,
    pub(super) until: Option<Instant>,
}

impl Backoff {
    pub(super) fn on_failure(&mut self, now: Instant) {
        self.length = match self.until {
            Some(until) if now < until => self.length,
            Some(until) if now < until + BACKOFF_MAX => BACKOFF_MAX.min(2 * self.length),
            _ => BACKOFF_MIN,
        };
        self.until = Some(now + self.length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_class_follows_lasting_changes_of_the_round_trip() {
        // Each phase has a number of groups, 100 a second, with their time and whether small.
        for (name, phases, expected) in [
            ("a slow first group", &[(1, 5000, true), (1, 100, true)][..], (100, false)),
            ("a volume from its first group", &[(1, 450, true)], (450, true)),
            ("one fast group", &[(2000, 800, true), (1, 50, true)], (800, true)),
            ("a fast first group", &[(1, 50, true), (400, 800, true)], (800, true)),
            ("ten slow seconds", &[(2000, 100, true), (1000, 9000, true)], (100, false)),
            ("large groups", &[(1, 100, true), (9000, 9000, false)], (100, false)),
            ("fast large groups", &[(2000, 800, true), (500, 300, false)], (300, false)),
            ("slower for good", &[(2000, 100, true), (1300, 800, true)], (800, true)),
            ("local near the limit", &[(2000, 350, true), (2000, 500, true)], (500, false)),
            ("remote near the limit", &[(2000, 800, true), (2000, 500, true)], (500, true)),
        ] {
            let (mut trip, mut now) = (RoundTrip::default(), Instant::now());
            for &(groups, micros, is_small) in phases {
                for _ in 0..groups {
                    now += Duration::from_millis(10);
                    trip.record(Duration::from_micros(micros), is_small, now);
                }
            }
            assert_eq!((trip.time.unwrap().as_micros(), trip.is_remote), expected, "{name}");
        }
    }

    #[test]
    fn a_high_throughput_needs_recent_proof_and_a_low_one_is_forgotten() {
        for (mib, mib_per_second, age_seconds, expected) in [
            (31, 1000, 0, 128),
            (32, 1000, 9, 1000),
            (32, 1000, 10, 128),
            (1, 10, 599, 10),
            (99, 10, 600, 128),
        ] {
            let (mut throughput, second) = (Throughput::default(), Duration::from_secs(1));
            (0..mib).for_each(|_| throughput.record(1 << 20, second / mib_per_second));
            throughput.age_by(second * age_seconds);
            let found = (throughput.trusted_bytes_in(second) + 1) >> 20;
            assert_eq!(found, expected, "{mib} MiB at {mib_per_second}, {age_seconds} s ago");
        }
    }

    #[test]
    fn a_backoff_doubles_once_for_each_attempt_and_restarts_after_a_good_time() {
        let (mut backoff, mut now) = (Backoff::default(), Instant::now());
        let seconds = [0, 1, 6, 11, 21, 41, 81, 161, 321, 601, 1200].map(|later| {
            now += Duration::from_secs(later);
            backoff.on_failure(now);
            (backoff.until.unwrap() - now).as_secs()
        });
        assert_eq!(seconds, [5, 5, 10, 20, 40, 80, 160, 320, 600, 600, 5]);
    }
}
