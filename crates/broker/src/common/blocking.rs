//! What a task must not do itself: wait for a disk, and end the process.
//!
//! A simulation has one thread for many nodes. There such work is done at once, and a process that
//! ends is a task that panics.

use std::{
    process,
    sync::atomic::{AtomicBool, Ordering},
};

use tokio::task::{self, JoinHandle};

static HAS_ONE_THREAD: AtomicBool = AtomicBool::new(false);

/// From now on there is one thread in this process.
pub(crate) fn have_one_thread() {
    HAS_ONE_THREAD.store(true, Ordering::Relaxed);
}

/// Does on another thread what may wait for a disk.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    match HAS_ONE_THREAD.load(Ordering::Relaxed) {
        true => tokio::spawn(async move { work() }),
        false => task::spawn_blocking(work),
    }
}

/// Ends the process as one whose disk has failed: whoever starts it again tries anew.
pub(crate) fn exit() -> ! {
    assert!(!HAS_ONE_THREAD.load(Ordering::Relaxed), "the process ends");
    process::exit(tidelog_journal::error::EXIT_CODE)
}
