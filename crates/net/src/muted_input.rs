//! The memory for input that a muted connection has read but not handled.
//!
//! A mute can last a minute, so this input doesn't count as request memory, for which other clients
//! would wait. It has a budget of its own. A connection whose input doesn't fit finishes the
//! requests that it has begun to read, which lengthens its mute.

use std::sync::atomic::{AtomicU64, Ordering};

/// How far a connection reads beyond its current request, once its input has overflowed.
pub(crate) const READ_AHEAD_BYTES: usize = 4 * 1024;
/// Input up to this size always fits. It covers the read-ahead and one TLS record, so a connection
/// that has finished its requests never has to begin another one.
const SMALL_INPUT_BYTES: u64 = READ_AHEAD_BYTES as u64 + 16 * 1024;
/// The budget is `1 / BUDGET_DIVISOR` of the request memory, in addition to it.
const BUDGET_DIVISOR: u64 = 4;

/// The budget that all muted connections share.
#[derive(Debug)]
pub(crate) struct MutedInputBudget {
    bytes_max: u64,
    used_bytes: AtomicU64,
}

/// One connection's part of the budget.
#[derive(Debug, Default)]
pub(crate) struct MutedInput {
    /// The bytes that count against the budget.
    pub bytes: u64,
    /// Whether the input doesn't fit, so that the connection handles it despite the mute.
    pub overflows: bool,
    pub has_overflowed: bool,
}

impl MutedInputBudget {
    pub fn new(request_bytes_max: u64) -> MutedInputBudget {
        MutedInputBudget { bytes_max: request_bytes_max / BUDGET_DIVISOR, used_bytes: 0.into() }
    }

    /// Counts `bytes` for a connection if they fit, and otherwise nothing.
    pub fn resize(&self, input: &mut MutedInput, bytes: u64) {
        input.overflows = false;
        if bytes == input.bytes {
            return;
        }
        self.used_bytes.fetch_sub(input.bytes, Ordering::Relaxed);
        let total = self.used_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        input.bytes = bytes;
        if total > self.bytes_max && bytes > SMALL_INPUT_BYTES {
            self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
            (input.bytes, input.overflows, input.has_overflowed) = (0, true, true);
        }
    }
}
