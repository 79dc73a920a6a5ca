//! The crate's locking, atomics, threads and clock, which the test of interleavings replaces.
//!
//! Code that uses those of `std` directly is invisible to that test.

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
