//! Limits repeated log lines, because a misconfigured client or peer reconnects constantly.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    sync::Mutex,
    time::{Duration, Instant},
};

use crate::lock;

const WINDOW: Duration = Duration::from_secs(60);
/// The lines that a [`ClientLog`] allows per minute.
const CLIENT_LINES_MAX: u64 = 10;
/// The entries that a [`ClientLog`] remembers. The oldest is evicted and may then be logged again.
const REMEMBERED_MAX: usize = 1000;
/// The lines that a [`RepeatFilter`] allows per interval.
const DISTINCT_LINES_MAX: usize = 20;

/// Allows `LINES_MAX` log lines a minute, and counts the suppressed ones.
#[derive(Debug, Default)]
pub struct LogThrottle<const LINES_MAX: u64 = 1> {
    window_start: Option<Instant>,
    lines: u64,
    suppressed: u64,
}

impl<const LINES_MAX: u64> LogThrottle<LINES_MAX> {
    /// Decides whether to log now. If so, returns the number of lines suppressed since the last.
    pub fn should_log(&mut self, now: Instant) -> Option<u64> {
        if self.window_start.is_none_or(|start| now.saturating_duration_since(start) >= WINDOW) {
            (self.window_start, self.lines) = (Some(now), 0);
        }
        if self.is_exhausted() {
            self.suppressed += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.suppressed))
    }

    /// Returns whether further lines are suppressed until the minute ends.
    pub fn is_exhausted(&self) -> bool {
        self.lines == LINES_MAX
    }
}

/// Allows each event once per client, and few lines a minute in total.
#[derive(Debug)]
pub struct ClientLog<Event> {
    logged: Mutex<LoggedClients<Event>>,
}

#[derive(Debug)]
struct LoggedClients<Event> {
    known: BTreeSet<(IpAddr, Event)>,
    by_age: VecDeque<(IpAddr, Event)>,
    throttle: LogThrottle<CLIENT_LINES_MAX>,
}

impl<Event> Default for ClientLog<Event> {
    fn default() -> Self {
        let (known, by_age, throttle) = Default::default();
        ClientLog { logged: Mutex::new(LoggedClients { known, by_age, throttle }) }
    }
}

impl<Event: Copy + Ord> ClientLog<Event> {
    /// Decides whether to log `event` for this client now. If so, returns the number of lines that
    /// the rate limit has suppressed since the last.
    pub fn should_log(&self, client: IpAddr, event: Event, now: Instant) -> Option<u64> {
        let mut logged = lock(&self.logged);
        if logged.known.contains(&(client, event)) {
            return None;
        }
        let suppressed = logged.throttle.should_log(now)?;
        if logged.by_age.len() == REMEMBERED_MAX
            && let Some(oldest) = logged.by_age.pop_front()
        {
            logged.known.remove(&oldest);
        }
        logged.known.insert((client, event));
        logged.by_age.push_back((client, event));
        Some(suppressed)
    }
}

/// Allows each distinct line once per interval, and few distinct lines in total.
#[derive(Debug)]
pub struct RepeatFilter<Line> {
    interval: Duration,
    logged: BTreeMap<Line, Instant>,
}

impl<Line: Ord> RepeatFilter<Line> {
    /// Creates a filter that allows a line again after `interval`.
    pub fn new(interval: Duration) -> Self {
        RepeatFilter { interval, logged: BTreeMap::new() }
    }

    /// Decides whether to log `line` now.
    pub fn should_log(&mut self, line: Line, now: Instant) -> bool {
        self.logged.retain(|_, logged| now.saturating_duration_since(*logged) < self.interval);
        let is_new = self.logged.len() < DISTINCT_LINES_MAX && !self.logged.contains_key(&line);
        if is_new {
            self.logged.insert(line, now);
        }
        is_new
    }

    /// Like [`Self::should_log`], for a line that replaces the last one: every change is logged.
    pub fn should_log_state(&mut self, state: Line, now: Instant) -> bool {
        self.logged.retain(|previous, _| *previous == state);
        self.should_log(state, now)
    }

    /// Forgets all lines after a recovery, so that the next one is logged.
    pub fn reset(&mut self) {
        self.logged.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(number: u32) -> IpAddr {
        IpAddr::from(number.to_be_bytes())
    }

    #[test]
    fn each_event_is_logged_once_per_client() {
        let (log, now) = (ClientLog::default(), Instant::now());
        let asked = [(1, 'a'), (1, 'a'), (1, 'b'), (2, 'a'), (2, 'a'), (1, 'b')];
        let told = asked.map(|(number, what)| log.should_log(client(number), what, now).is_some());
        assert_eq!(told, [true, false, true, true, false, false]);
    }

    #[test]
    fn events_over_the_rate_limit_are_logged_later() {
        let (log, start) = (ClientLog::default(), Instant::now());
        let lines = CLIENT_LINES_MAX as u32;
        let told = |now| {
            let clients = (0..lines + 3).map(client);
            clients.filter(|client| log.should_log(*client, (), now).is_some()).count()
        };
        assert_eq!(told(start), CLIENT_LINES_MAX as usize);
        assert_eq!(log.should_log(client(lines), (), start + WINDOW / 2), None);
        assert_eq!(log.should_log(client(lines), (), start + WINDOW), Some(4));
        assert_eq!(told(start + WINDOW), 2);
    }

    #[test]
    fn remembered_clients_are_bounded() {
        let (log, mut now) = (ClientLog::default(), Instant::now());
        for number in 0..2 * REMEMBERED_MAX as u32 {
            now += WINDOW;
            assert_eq!(log.should_log(client(number), (), now), Some(0));
        }
        let told = lock(&log.logged);
        assert_eq!((told.known.len(), told.by_age.len()), (REMEMBERED_MAX, REMEMBERED_MAX));
    }

    #[test]
    fn a_limit_is_logged_once_a_minute_with_the_suppressed_count() {
        let (mut pacer, start) = (LogThrottle::<1>::default(), Instant::now());
        let told =
            [0, 1, 59, 60, 61, 200].map(|s| pacer.should_log(start + Duration::from_secs(s)));
        assert_eq!(told, [Some(0), None, None, Some(2), None, Some(1)]);
    }

    #[test]
    fn a_message_is_logged_when_it_changes_or_its_interval_has_passed() {
        let (mut repeats, start) = (RepeatFilter::new(Duration::from_secs(10)), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (what, seconds, expected) in [
            ("two are missing", 0, true),
            ("two are missing", 9, false),
            ("one is missing", 9, true),
            ("one is missing", 18, false),
            ("one is missing", 19, true),
            ("two are missing", 20, true),
        ] {
            assert_eq!(
                repeats.should_log_state(what, at(seconds)),
                expected,
                "{what} at {seconds} s"
            );
        }
        repeats.reset();
        assert!(repeats.should_log_state("two are missing", at(20)));
    }

    #[test]
    fn rejections_are_logged_once_a_minute_and_up_to_a_limit() {
        let (mut filter, now) = (RepeatFilter::new(WINDOW), Instant::now());
        let ip = |number: u8| IpAddr::from([10, 0, 0, number]);
        let said = [(1, "a"), (1, "a"), (1, "b"), (2, "a")];
        let said = said.map(|(number, what)| filter.should_log((ip(number), what), now));
        assert_eq!(said, [true, false, true, true]);
        let more = (3..=255).filter(|number| filter.should_log((ip(*number), "a"), now)).count();
        assert_eq!(more, DISTINCT_LINES_MAX - 3);
        assert!(filter.should_log((ip(1), "a"), now + WINDOW));
    }
}
