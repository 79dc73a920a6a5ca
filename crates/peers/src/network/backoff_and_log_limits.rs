//! Reconnect backoff, and rate limits for repeated log messages.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// Exponential backoff with jitter, so that nodes do not retry in lockstep.
#[derive(Debug)]
pub(crate) struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    /// The shortest time between two attempts.
    pub(crate) const FIRST: Duration = Duration::from_millis(20);

    pub(crate) fn new(max: Duration) -> Backoff {
        Backoff { next: Backoff::FIRST, max }
    }

    /// Returns the next delay, measured from the start of the last attempt.
    pub(crate) fn delay(&mut self) -> Duration {
        let pause = self.next;
        self.next = (2 * pause).min(self.max);
        rand::random_range(pause / 2..=pause)
    }

    pub(crate) fn reset(&mut self) {
        self.next = Backoff::FIRST;
    }
}

/// Allows a log message when it differs from the previous one, or when a repeat interval has
/// passed.
#[derive(Debug)]
pub(crate) struct LogThrottle {
    interval: Duration,
    last: Option<(String, Instant)>,
}

impl LogThrottle {
    pub(crate) fn new(interval: Duration) -> LogThrottle {
        LogThrottle { interval, last: None }
    }

    /// Returns whether `message` should be logged now.
    pub(crate) fn is_due(&mut self, message: &str, now: Instant) -> bool {
        let is_suppressed = self.last.as_ref().is_some_and(|(last, logged_at)| {
            last == message && now.saturating_duration_since(*logged_at) < self.interval
        });
        if !is_suppressed {
            self.last = Some((message.to_owned(), now));
        }
        !is_suppressed
    }

    /// Clears the last message after a recovery, so that the next one is always logged.
    pub(crate) fn reset(&mut self) {
        self.last = None;
    }
}

/// The maximum number of rejected connections logged per minute.
const LINES_MAX: usize = 20;
const MINUTE: Duration = Duration::from_secs(60);

/// Limits log lines about rejected connections: each address and reason once a minute, and few in
/// total.
#[derive(Debug, Default)]
pub(crate) struct RejectionLogLimiter {
    logged: Mutex<BTreeMap<(IpAddr, String), Instant>>,
}

impl RejectionLogLimiter {
    pub(crate) fn should_log(&self, ip: IpAddr, reason: &str, now: Instant) -> bool {
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        logged.retain(|_, logged_at| now.saturating_duration_since(*logged_at) < MINUTE);
        let is_new = logged.len() < LINES_MAX && !logged.contains_key(&(ip, reason.to_owned()));
        if is_new {
            logged.insert((ip, reason.to_owned()), now);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_its_maximum_and_resets() {
        let mut backoff = Backoff::new(Duration::from_millis(100));
        for longest in [20, 40, 80, 100, 100].map(Duration::from_millis) {
            let pause = backoff.delay();
            assert!((longest / 2..=longest).contains(&pause), "{pause:?} of {longest:?}");
        }
        backoff.reset();
        assert!(backoff.delay() <= Backoff::FIRST);
    }

    #[test]
    fn a_message_is_logged_when_it_changes_or_its_interval_has_passed() {
        let (mut repeats, start) = (LogThrottle::new(Duration::from_secs(10)), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (what, seconds, expected) in [
            ("two are missing", 0, true),
            ("two are missing", 9, false),
            ("one is missing", 9, true),
            ("one is missing", 18, false),
            ("one is missing", 19, true),
            ("two are missing", 20, true),
        ] {
            assert_eq!(repeats.is_due(what, at(seconds)), expected, "{what} at {seconds} s");
        }
        repeats.reset();
        assert!(repeats.is_due("two are missing", at(20)));
    }

    #[test]
    fn rejections_are_logged_once_a_minute_and_up_to_a_limit() {
        let (complaints, now) = (RejectionLogLimiter::default(), Instant::now());
        let ip = |number: u8| IpAddr::from([10, 0, 0, number]);
        let said = [(1, "a"), (1, "a"), (1, "b"), (2, "a")];
        let said = said.map(|(number, what)| complaints.should_log(ip(number), what, now));
        assert_eq!(said, [true, false, true, true]);
        let more = (3..=255).filter(|number| complaints.should_log(ip(*number), "a", now)).count();
        assert_eq!(more, LINES_MAX - 3);
        assert!(complaints.should_log(ip(1), "a", now + MINUTE));
    }
}
