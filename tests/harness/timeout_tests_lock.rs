//! Makes the tests with real timeouts run one at a time.

use std::{
    sync::{Mutex, MutexGuard},
    thread,
};

static RUNNING: Mutex<()> = Mutex::new(());

thread_local! {
    /// A test has a thread of its own, so it holds the lock until it ends.
    static GUARD: MutexGuard<'static, ()> = RUNNING.lock().unwrap_or_else(|it| it.into_inner());
}

/// Waits until no other such test runs.
pub(crate) fn acquire() {
    // A thread that a test has spawned has no name, and runs under the test's lock.
    if thread::current().name().is_some() {
        GUARD.with(|_| ());
    }
}
