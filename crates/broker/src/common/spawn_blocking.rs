//! Blocking disk work and process exit, in a form that also works in the simulator.
//!
//! The simulator runs many nodes on one thread. There, blocking work runs on that thread, and a
//! process exit becomes a task panic.

use std::{
    process,
    sync::atomic::{AtomicBool, Ordering},
};

use tokio::task::{self, JoinHandle};

static IS_SINGLE_THREADED: AtomicBool = AtomicBool::new(false);

/// Switches the process to single-threaded mode, for the simulator.
pub(crate) fn set_single_threaded() {
    IS_SINGLE_THREADED.store(true, Ordering::Relaxed);
}

/// Runs `work`, which may block on the disk, on the blocking thread pool.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    match IS_SINGLE_THREADED.load(Ordering::Relaxed) {
        true => tokio::spawn(async move { work() }),
        false => task::spawn_blocking(work),
    }
}

/// Exits with the exit code for a disk failure, so that a supervisor restarts the process.
/// The simulator matches the text of the panic.
pub(crate) fn exit() -> ! {
    assert!(!IS_SINGLE_THREADED.load(Ordering::Relaxed), "the process ends");
    process::exit(tidelog_journal::error::EXIT_CODE)
}
