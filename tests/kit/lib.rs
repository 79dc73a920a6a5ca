//! The size and the random seeds of a test run, from `TIDELOG_TEST_SIZE` and `TIDELOG_SEED`.
//!
//! Architecture invariant: only a full run takes new seeds or limits a duration. The others must
//! give the same result on a slow or busy machine.

use std::{
    env,
    hash::{BuildHasher, RandomState},
    ops::Range,
    thread,
    time::Duration,
};

/// Selects a value for `scripts/test`, `scripts/test --all` or `scripts/test --full`.
///
/// # Panics
/// If `TIDELOG_TEST_SIZE` has an unknown value.
pub fn by_size<T>(small: T, medium: T, full: T) -> T {
    match env::var("TIDELOG_TEST_SIZE").as_deref() {
        Err(_) | Ok("small") => small,
        Ok("medium") => medium,
        Ok("full") => full,
        Ok(other) => panic!("TIDELOG_TEST_SIZE is {other:?}; expected small, medium or full"),
    }
}

/// Returns whether this is a full run.
pub fn is_full() -> bool {
    by_size(false, false, true)
}

/// Returns `full` in a full run, and `ordinary` otherwise.
pub fn sized<T>(ordinary: T, full: T) -> T {
    if is_full() { full } else { ordinary }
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

/// Returns and prints the seed of a test with one random case.
pub fn seed() -> u64 {
    let seed = seeds(1, 1).start;
    eprintln!("TIDELOG_SEED={seed}");
    seed
}

/// Returns `count` seeds from `first` on, or new ones in a full run, or only `TIDELOG_SEED`.
pub fn seeds(first: u64, count: u64) -> Range<u64> {
    if let Some(seed) = requested_seed() {
        return seed..seed + 1;
    }
    let first = sized(first, RandomState::new().hash_one(first) >> 32);
    first..first + count
}

/// Returns the seed in `TIDELOG_SEED`, if it is set.
///
/// # Panics
/// If it is not a number.
pub fn requested_seed() -> Option<u64> {
    env::var("TIDELOG_SEED").ok().map(|text| text.parse().expect("TIDELOG_SEED must be a number"))
}

/// Prints its seed if the test panics, in the form that `scripts/test` looks for.
pub struct SeedGuard(pub u64);

impl Drop for SeedGuard {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("TIDELOG_SEED={}", self.0);
        }
    }
}
