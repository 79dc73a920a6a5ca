//! Remembers when a limit last rejected work, so that health checks can report it for a while.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use crate::lock;

/// How long a rejection is reported. It covers a client's backoff and the interval of scrapes.
const REPORTED_FOR: Duration = Duration::from_secs(30);

/// The time of a limit's latest rejection.
#[derive(Debug, Default)]
pub struct LastRejection(Mutex<Option<Instant>>);

impl LastRejection {
    /// Records a rejection.
    pub fn record(&self) {
        *lock(&self.0) = Some(Instant::now());
    }

    /// Returns whether the limit has rejected work in the last 30 seconds.
    #[must_use]
    pub fn is_recent(&self) -> bool {
        lock(&self.0).is_some_and(|at| at.elapsed() < REPORTED_FOR)
    }
}
