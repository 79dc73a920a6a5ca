//! How often: reconnecting, and what the log says of others' mistakes.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// Waits between attempts: twice as long after each, and never the same on two nodes.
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

    /// How long to wait now, from the beginning of the last attempt.
    pub(crate) fn pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = (2 * pause).min(self.max);
        rand::random_range(pause / 2..=pause)
    }

    pub(crate) fn reset(&mut self) {
        self.next = Backoff::FIRST;
    }
}

/// Lets the log say how things are when that changes, and again when it has lasted.
#[derive(Debug)]
pub(crate) struct Repeats {
    after: Duration,
    last: Option<(String, Instant)>,
}

impl Repeats {
    pub(crate) fn new(after: Duration) -> Repeats {
        Repeats { after, last: None }
    }

    /// Whether to say it.
    pub(crate) fn is_due(&mut self, what: &str, now: Instant) -> bool {
        let is_said = self.last.as_ref().is_some_and(|(last, at)| {
            last == what && now.saturating_duration_since(*at) < self.after
        });
        if !is_said {
            self.last = Some((what.to_owned(), now));
        }
        !is_said
    }

    /// Things are well again: whatever comes next is news.
    pub(crate) fn forget(&mut self) {
        self.last = None;
    }
}

/// Lines in one minute.
const LINES_MAX: usize = 20;
const MINUTE: Duration = Duration::from_secs(60);

/// Lets the log say each thing of each address once a minute, and few things at all.
#[derive(Debug, Default)]
pub(crate) struct Complaints {
    said: Mutex<BTreeMap<(IpAddr, String), Instant>>,
}

impl Complaints {
    pub(crate) fn may_say(&self, of: IpAddr, what: &str, now: Instant) -> bool {
        let mut said = self.said.lock().unwrap_or_else(PoisonError::into_inner);
        said.retain(|_, at| now.saturating_duration_since(*at) < MINUTE);
        let is_new = said.len() < LINES_MAX && !said.contains_key(&(of, what.to_owned()));
        if is_new {
            said.insert((of, what.to_owned()), now);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest_and_start_again() {
        let mut backoff = Backoff::new(Duration::from_millis(100));
        for longest in [20, 40, 80, 100, 100].map(Duration::from_millis) {
            let pause = backoff.pause();
            assert!((longest / 2..=longest).contains(&pause), "{pause:?} of {longest:?}");
        }
        backoff.reset();
        assert!(backoff.pause() <= Backoff::FIRST);
    }

    #[test]
    fn a_lasting_state_is_said_when_it_changes_and_now_and_then() {
        let (mut repeats, start) = (Repeats::new(Duration::from_secs(10)), Instant::now());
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
        repeats.forget();
        assert!(repeats.is_due("two are missing", at(20)));
    }

    #[test]
    fn the_log_says_a_thing_once_a_minute_and_not_everything() {
        let (complaints, now) = (Complaints::default(), Instant::now());
        let ip = |number: u8| IpAddr::from([10, 0, 0, number]);
        let said = [(1, "a"), (1, "a"), (1, "b"), (2, "a")];
        let said = said.map(|(number, what)| complaints.may_say(ip(number), what, now));
        assert_eq!(said, [true, false, true, true]);
        let more = (3..=255).filter(|number| complaints.may_say(ip(*number), "a", now)).count();
        assert_eq!(more, LINES_MAX - 3);
        assert!(complaints.may_say(ip(1), "a", now + MINUTE));
    }
}
