//! Decides which errors are retried, how often and for how long.

use std::time::{Duration, Instant};

use tidelog_types::ErrorCode;
use tokio::{select, time::sleep};

use crate::shutdown_signal;

/// The timeout and backoff for retrying failed attempts.
#[derive(Debug, Clone, Copy)]
pub struct RetryPolicy {
    /// The retry timeout. An attempt that fails after it has expired is not retried.
    pub timeout: Duration,
    /// The delay between two attempts.
    pub backoff: Duration,
    /// Whether Ctrl-C ends the retries. A caller that must clean up afterwards keeps retrying.
    pub is_interruptible: bool,
}

/// The retry state of one operation.
#[derive(Debug, Clone, Copy)]
pub struct Retries {
    policy: RetryPolicy,
    start: Instant,
}

impl RetryPolicy {
    /// A policy that never retries.
    pub const NEVER: RetryPolicy =
        RetryPolicy { timeout: Duration::ZERO, backoff: Duration::ZERO, is_interruptible: false };

    /// Repeats `attempt` until it succeeds, its error is not retriable, or the timeout expires.
    pub async fn run<T, E>(
        self,
        is_retriable: impl Fn(&E) -> bool,
        mut attempt: impl AsyncFnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        let retries = self.start();
        loop {
            match attempt().await {
                Err(error) if is_retriable(&error) => retries.backoff(error).await?,
                outcome => return outcome,
            }
        }
    }

    /// Starts the timeout, for a caller that has its own loop.
    pub fn start(self) -> Retries {
        Retries { policy: self, start: Instant::now() }
    }
}

impl Retries {
    /// Shortens the timeout to at most `timeout`, from the same start.
    pub fn within(mut self, timeout: Duration) -> Retries {
        self.policy.timeout = self.policy.timeout.min(timeout);
        self
    }

    /// Sleeps before the next attempt. Returns `error` instead after the timeout or an interrupt.
    pub async fn backoff<E>(self, error: E) -> Result<(), E> {
        if self.start.elapsed() >= self.policy.timeout {
            return Err(error);
        }
        select! {
            () = sleep(self.policy.backoff) => Ok(()),
            () = shutdown_signal::requested(), if self.policy.is_interruptible => Err(error),
        }
    }
}

/// Returns whether a request that failed with this code may succeed when retried.
pub fn is_retriable_code(code: i16) -> bool {
    ErrorCode::from_wire(code).is_some_and(ErrorCode::is_retriable)
}
