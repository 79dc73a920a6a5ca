//! Decides when a request has stalled. One that makes progress may take any time.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tidelog_base::lock;
use tokio::time::Instant;

/// The rate, for all requests together, that is assumed for bytes whose progress is invisible.
const UNSEEN_BYTES_PER_SECOND: u64 = 256 << 10;

tokio::task_local! {
    /// The progress of the request that this task runs.
    pub static PROGRESS: Progress;
}

/// What a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// The store's next bytes, or its response.
    Response,
    /// The socket, to take the rest of the body. The kernel ends a connection that stalls, because
    /// the HTTP client sets `TCP_USER_TIMEOUT` to 30 s.
    Socket,
    /// A transfer of up to this many bytes that reports only its end: from a socket's buffer, or
    /// to or from a volume.
    Unseen(u64),
}

/// When a request last made progress, and what it has waited for since.
#[derive(Debug, Clone)]
pub struct Progress(Arc<Mutex<(Instant, Wait)>>);

impl Wait {
    /// Returns how long the wait may last, if up to `requests` have shared the link or the volume.
    pub fn limit(self, stall_timeout: Duration, requests: usize) -> Duration {
        match self {
            Wait::Response => stall_timeout,
            Wait::Socket => Duration::MAX,
            Wait::Unseen(bytes) => {
                let shared_bytes = bytes.saturating_mul(requests as u64);
                stall_timeout + Duration::from_secs(shared_bytes / UNSEEN_BYTES_PER_SECOND)
            }
        }
    }
}

impl Progress {
    pub fn new() -> Progress {
        Progress(Arc::new(Mutex::new((Instant::now(), Wait::Response))))
    }

    /// Returns the progress of the request that this task runs.
    pub fn current() -> Progress {
        PROGRESS.with(Progress::clone)
    }

    /// Records progress, after which the request waits for `next`.
    pub fn advance(&self, next: Wait) {
        *lock(&self.0) = (Instant::now(), next);
    }

    /// Returns the limit that the current wait has exceeded, if it has.
    pub fn exceeded_limit(&self, stall_timeout: Duration, requests: usize) -> Option<Duration> {
        let (since, wait) = *lock(&self.0);
        Some(wait.limit(stall_timeout, requests)).filter(|limit| since.elapsed() > *limit)
    }
}
