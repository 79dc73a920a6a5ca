//! What only a run with `TIDELOG_TEST_FULL=1` checks: full sizes and speed limits.
//!
//! An ordinary run must pass on a slow or busy machine, so it sets no upper bound on a duration.

use std::{env, time::Duration};

/// Returns `full` in a full run, and `ordinary` otherwise.
pub fn sized<T>(ordinary: T, full: T) -> T {
    if env::var_os("TIDELOG_TEST_FULL").is_some() { full } else { ordinary }
}

/// Prints how long something took, and compares that with `limit` in a full run.
///
/// # Panics
/// In a full run, if it took too long.
#[track_caller]
pub fn check_speed(what: &str, took: Duration, limit: Duration) {
    eprintln!("{what} took {took:?}");
    assert!(took < sized(Duration::MAX, limit), "{what} took {took:?}; the limit is {limit:?}");
}

/// The arguments with which `scripts/produce_bulk.py` fails a full run if a partition acknowledges
/// nothing for so many seconds.
#[must_use]
pub fn pause_limit(seconds: &str) -> [&str; 2] {
    ["--pause-max", sized("inf", seconds)]
}
