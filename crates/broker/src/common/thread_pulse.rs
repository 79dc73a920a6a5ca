//! Counters with which the broker's event loops show the server's watchdog that they run.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::time::sleep;

/// A counter that a thread increments whenever it is between two pieces of work. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Pulse(Arc<AtomicU64>);

impl Pulse {
    /// The interval at which an idle thread beats.
    pub const INTERVAL: Duration = Duration::from_secs(1);

    /// Increments the counter.
    pub fn beat(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the counter.
    #[must_use]
    pub fn beats(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Beats for as long as the runtime of this task polls its timers and tasks.
    pub async fn keep_beating(self) {
        loop {
            self.beat();
            sleep(Pulse::INTERVAL).await;
        }
    }
}
