//! The crate's locking, atomics, threads and clock, which the test of interleavings replaces.
//!
//! Code that uses those of `std` directly is invisible to that test, so `tidy` rejects it.
//!
//! That test treats all atomics as sequentially consistent. A weaker ordering is enough here in
//! three cases:
//! * `Relaxed`, for a counter, a threshold or a hint. No other data depends on it.
//! * `Relaxed`, for a value that a lock or a later `Release` publishes, such as an early file's
//!   fill level under its log's lock.
//! * `Release` and `Acquire`, for a value that publishes earlier work, such as a durable end offset
//!   or a segment's end. The reader needs only that work, and a stale value is merely too low.
//!
//! Where each of two threads writes one atomic and then reads the other's, both use `SeqCst` or a
//! fence: in `ThreadWaker`, and for `WriteQueue::removal_ahead`.

pub(crate) mod os;
pub(crate) mod thread_waker;

#[cfg(not(test))]
pub(crate) use std::sync::atomic::{
    AtomicBool, AtomicI64, AtomicU8, AtomicU32, AtomicU64, AtomicUsize,
};
use std::time::{Duration, Instant};

#[cfg(not(test))]
pub(crate) use self::os::*;
#[cfg(test)]
pub(crate) use crate::tests::interleavings::primitives::*;

/// Returns the time since `start`.
pub(crate) fn elapsed(start: Instant) -> Duration {
    now().saturating_duration_since(start)
}
