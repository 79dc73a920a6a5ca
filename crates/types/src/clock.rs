//! Time as a value: cores are told the time, shells read it here.

use std::time::Duration;

/// Where a shell reads the time. A test's clock moves only when told.
pub trait Clock: Send + Sync {
    /// Milliseconds since 1970, as records carry them. May jump.
    fn wall_ms(&self) -> i64;
    /// The time by which data may expire, in milliseconds since 1970. It is never after
    /// [`Clock::wall_ms`], and 0 while no time can be trusted.
    fn expiry_ms(&self) -> i64 {
        self.wall_ms()
    }
    /// Time since some fixed moment of this process. Never goes back.
    fn elapsed(&self) -> Duration;
}
