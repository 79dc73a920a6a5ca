//! Deduplicates and rate-limits log lines about clients, because a misconfigured client reconnects
//! many times a second.

use std::{
    collections::{BTreeSet, VecDeque},
    net::IpAddr,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// The maximum number of remembered entries. The oldest is evicted and may then be logged again.
const REMEMBERED_MAX: usize = 1000;
/// The maximum number of log lines per [`WINDOW`].
const LINES_MAX: u64 = 10;
const WINDOW: Duration = Duration::from_secs(60);

/// Tracks which events have been logged for which client. Each `What` is logged once per client.
#[derive(Debug)]
pub struct ClientLog<What> {
    logged: Mutex<LoggedClients<What>>,
}

#[derive(Debug)]
struct LoggedClients<What> {
    known: BTreeSet<(IpAddr, What)>,
    by_age: VecDeque<(IpAddr, What)>,
    window_began: Option<Instant>,
    lines: u64,
    /// The number of lines suppressed by the rate limit since the last logged line.
    suppressed: u64,
}

impl<What: Copy + Ord> Default for ClientLog<What> {
    fn default() -> Self {
        let (known, by_age) = (BTreeSet::new(), VecDeque::new());
        let logged = LoggedClients { known, by_age, window_began: None, lines: 0, suppressed: 0 };
        ClientLog { logged: Mutex::new(logged) }
    }
}

impl<What: Copy + Ord> ClientLog<What> {
    /// Decides whether to log `what` for this client now. If so, returns the number of lines
    /// suppressed since the last one.
    pub fn should_log(&self, client: IpAddr, what: What, now: Instant) -> Option<u64> {
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        if logged.known.contains(&(client, what)) {
            return None;
        }
        let is_over = |began| now.saturating_duration_since(began) >= WINDOW;
        if logged.window_began.is_none_or(is_over) {
            (logged.window_began, logged.lines) = (Some(now), 0);
        }
        if logged.lines == LINES_MAX {
            logged.suppressed += 1;
            return None;
        }
        logged.lines += 1;
        logged.remember((client, what));
        Some(std::mem::take(&mut logged.suppressed))
    }
}

impl<What: Copy + Ord> LoggedClients<What> {
    fn remember(&mut self, entry: (IpAddr, What)) {
        if self.by_age.len() == REMEMBERED_MAX
            && let Some(oldest) = self.by_age.pop_front()
        {
            self.known.remove(&oldest);
        }
        self.known.insert(entry);
        self.by_age.push_back(entry);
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
        let lines = LINES_MAX as u32;
        let told = |now| {
            let clients = (0..lines + 3).map(client);
            clients.filter(|client| log.should_log(*client, (), now).is_some()).count()
        };
        assert_eq!(told(start), LINES_MAX as usize);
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
        let told = log.logged.lock().expect("no panic");
        assert_eq!((told.known.len(), told.by_age.len()), (REMEMBERED_MAX, REMEMBERED_MAX));
    }
}
