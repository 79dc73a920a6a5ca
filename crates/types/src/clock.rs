//! The `Clock` trait. I/O code reads the time from it and passes the time to the pure state
//! machines.

use std::time::Duration;

/// A source of time. Tests use a clock that they advance manually.
pub trait Clock: Send + Sync {
    /// Returns the wall-clock time in milliseconds since 1970, as in record timestamps. May jump.
    fn wall_ms(&self) -> i64;
    /// Like [`Clock::wall_ms`], but later if another node's clock is ahead, and too few nodes have
    /// responded to tell which is right.
    fn latest_wall_ms(&self) -> i64 {
        self.wall_ms()
    }
    /// Returns the time to use for retention and expiry, in milliseconds since 1970. It is never
    /// later than [`Clock::wall_ms`], and is 0 while the wall clock can't be trusted.
    fn expiry_ms(&self) -> i64 {
        self.wall_ms()
    }
    /// Returns the monotonic time since an arbitrary instant in this process.
    fn elapsed(&self) -> Duration;
    /// Returns all three times, for a caller that needs them together.
    fn read(&self) -> ClockReading {
        let (wall_ms, expiry_ms) = (self.wall_ms(), self.expiry_ms());
        ClockReading { wall_ms, expiry_ms, elapsed: self.elapsed() }
    }
}

/// The times of a [`Clock`] at one instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    /// See [`Clock::wall_ms`].
    pub wall_ms: i64,
    /// See [`Clock::expiry_ms`].
    pub expiry_ms: i64,
    /// See [`Clock::elapsed`].
    pub elapsed: Duration,
}
