//! Lets the log speak of each client once, and of few clients in a minute: one that is set up
//! wrongly comes back many times a second.

use std::{
    collections::{BTreeSet, VecDeque},
    net::IpAddr,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// What is remembered; the oldest is forgotten, and may then be told again.
const REMEMBERED_MAX: usize = 1000;
/// Lines within [`WINDOW`].
const LINES_MAX: u64 = 10;
const WINDOW: Duration = Duration::from_secs(60);

/// Remembers of which client what was said. `What` is the thing that is said once.
#[derive(Debug)]
pub struct ClientLog<What> {
    told: Mutex<LoggedClients<What>>,
}

#[derive(Debug)]
struct LoggedClients<What> {
    known: BTreeSet<(IpAddr, What)>,
    by_age: VecDeque<(IpAddr, What)>,
    window_began: Option<Instant>,
    lines: u64,
    /// Clients that could not be told of because others were.
    suppressed: u64,
}

impl<What: Copy + Ord> Default for ClientLog<What> {
    fn default() -> Self {
        let (known, by_age) = (BTreeSet::new(), VecDeque::new());
        let told = LoggedClients { known, by_age, window_began: None, lines: 0, suppressed: 0 };
        ClientLog { told: Mutex::new(told) }
    }
}

impl<What: Copy + Ord> ClientLog<What> {
    /// Whether this may be said of this client now: then how many times something could not be said
    /// since the last line.
    pub fn may_tell(&self, client: IpAddr, what: What, now: Instant) -> Option<u64> {
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        if told.known.contains(&(client, what)) {
            return None;
        }
        let is_over = |began| now.saturating_duration_since(began) >= WINDOW;
        if told.window_began.is_none_or(is_over) {
            (told.window_began, told.lines) = (Some(now), 0);
        }
        if told.lines == LINES_MAX {
            told.suppressed += 1;
            return None;
        }
        told.lines += 1;
        told.remember((client, what));
        Some(std::mem::take(&mut told.suppressed))
    }
}

impl<What: Copy + Ord> LoggedClients<What> {
    fn remember(&mut self, said: (IpAddr, What)) {
        if self.by_age.len() == REMEMBERED_MAX
            && let Some(oldest) = self.by_age.pop_front()
        {
            self.known.remove(&oldest);
        }
        self.known.insert(said);
        self.by_age.push_back(said);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(number: u32) -> IpAddr {
        IpAddr::from(number.to_be_bytes())
    }

    #[test]
    fn each_client_is_told_of_once_for_each_thing() {
        let (log, now) = (ClientLog::default(), Instant::now());
        let asked = [(1, 'a'), (1, 'a'), (1, 'b'), (2, 'a'), (2, 'a'), (1, 'b')];
        let told = asked.map(|(number, what)| log.may_tell(client(number), what, now).is_some());
        assert_eq!(told, [true, false, true, true, false, false]);
    }

    #[test]
    fn what_is_too_much_for_a_minute_is_told_later() {
        let (log, start) = (ClientLog::default(), Instant::now());
        let lines = LINES_MAX as u32;
        let told = |now| {
            let clients = (0..lines + 3).map(client);
            clients.filter(|client| log.may_tell(*client, (), now).is_some()).count()
        };
        assert_eq!(told(start), LINES_MAX as usize);
        assert_eq!(log.may_tell(client(lines), (), start + WINDOW / 2), None);
        assert_eq!(log.may_tell(client(lines), (), start + WINDOW), Some(4));
        assert_eq!(told(start + WINDOW), 2);
    }

    #[test]
    fn however_many_clients_come_few_are_remembered() {
        let (log, mut now) = (ClientLog::default(), Instant::now());
        for number in 0..2 * REMEMBERED_MAX as u32 {
            now += WINDOW;
            assert_eq!(log.may_tell(client(number), (), now), Some(0));
        }
        let told = log.told.lock().expect("no panic");
        assert_eq!((told.known.len(), told.by_age.len()), (REMEMBERED_MAX, REMEMBERED_MAX));
    }
}
