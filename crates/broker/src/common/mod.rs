//! Helpers that all other folders may use: clocks, blocking work, random ids and shared limits.

pub(crate) mod clock;
pub(crate) mod concurrently;
pub(crate) mod decompression_limits;
pub(crate) mod loss_queue;
mod safe_deletion_time;
pub(crate) mod service_tasks;
pub(crate) mod spawn_blocking;
pub(crate) mod thread_pulse;
pub(crate) mod timer_thread;
pub(crate) mod timestamp_scan_thread;
pub(crate) mod topic_pattern;

use std::time::Duration;

use tidelog_base::Backoff;
use tidelog_types::{ErrorCode, Uuid};

/// The initial backoff of a retry loop.
pub(crate) const RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(10), Duration::from_secs(1));

/// The error code and the message of a failed request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Rejection {
    pub code: ErrorCode,
    pub message: String,
}

impl Rejection {
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Rejection {
        Rejection { code, message: message.into() }
    }

    pub fn invalid(message: impl Into<String>) -> Rejection {
        Rejection::new(ErrorCode::InvalidRequest, message)
    }
}

/// Returns the rejection with the standard message of its code.
pub(crate) fn rejection(code: ErrorCode) -> Rejection {
    Rejection::new(code, code.text())
}

/// Returns a random version 4 UUID whose text form doesn't start with `-`, like a command-line
/// flag.
#[must_use]
pub fn random_uuid() -> Uuid {
    loop {
        let id = Uuid(uuid::Uuid::new_v4().into_bytes());
        if !id.to_string().starts_with('-') {
            return id;
        }
    }
}

/// Returns 64 random bits.
pub(crate) fn random_u64() -> u64 {
    // Each half of a UUID has some fixed bits.
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    high ^ low
}
