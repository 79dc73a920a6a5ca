//! Decides when one producer's requests are due, and when its time in a round is up.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use super::round::RoundContext;

/// The times of one producer. Its lookups and logins before [`Schedule::start`] don't count.
pub(super) struct Schedule {
    load: Rc<RoundContext>,
    pub next_due: Instant,
    /// The time after which no new batches are sent. `None` before the start.
    end: Option<Instant>,
}

impl Schedule {
    pub fn new(load: &Rc<RoundContext>) -> Schedule {
        Schedule { load: Rc::clone(load), next_due: load.start, end: None }
    }

    pub fn has_started(&self) -> bool {
        self.end.is_some()
    }

    pub fn start(&mut self, producer: u32) {
        let now = Instant::now();
        self.next_due = now + self.interval(producer);
        self.end = Some(now + self.load.duration);
    }

    /// Schedules the request after the one that is due.
    pub fn advance(&mut self) {
        self.next_due += self.interval(self.load.args.concurrency);
    }

    /// Returns the time until which an idle producer sleeps.
    pub fn wake_time(&self) -> Instant {
        self.end.map_or(self.next_due, |end| end.min(self.next_due))
    }

    /// Returns whether the producer should stop sending new batches.
    pub fn is_ending(&self) -> bool {
        self.end.is_some_and(|end| Instant::now() >= end) || self.load.ends_early()
    }

    fn interval(&self, requests: u32) -> Duration {
        let seconds = self.load.args.rate.map_or(0.0, |rate| f64::from(requests) / rate);
        Duration::from_secs_f64(seconds)
    }
}
