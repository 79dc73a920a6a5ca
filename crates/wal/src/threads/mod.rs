//! Spawns the WAL's background threads. Each thread loops over a `step()` function, which a test or
//! the simulator can call directly instead.
//!
//! Architecture invariant: no thread's module imports another's. Threads meet only in `shared`.

pub(crate) mod cleaner;
pub(crate) mod preallocator;
pub(crate) mod readers;
pub(crate) mod remover;
pub(crate) mod scrubber;
pub(crate) mod spill;
pub(crate) mod summary_loader;
pub(crate) mod writer;

use std::{io, time::Duration};

use tidelog_base::thread_priority;
use tidelog_journal::error::Fatal;

use crate::{
    shared::mailbox::{Mailbox, Requests},
    sync::{JoinHandle, die, spawn_thread},
};

/// The sleep after [`Step::Backoff`]. It is also how long the write queue must be empty before an
/// idle frame is written.
pub(crate) const BACKOFF: Duration = Duration::from_millis(20);
/// The longest that an idle thread sleeps without a wakeup. A full disk is retried at this
/// interval.
const IDLE_SLEEP: Duration = Duration::from_secs(1);

/// The result of one step of a background thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The step did some work, and there may be more.
    Worked,
    /// The thread should step again after a short delay, even without a wakeup.
    Backoff,
    /// There is no work; the thread waits for a wakeup.
    Idle,
    /// The WAL is closed and the thread can exit.
    Done,
}

/// Spawns a thread that calls `step` until it is done. A fatal error ends the process.
pub(crate) fn spawn(
    name: &str,
    mailbox: &Mailbox<impl Requests + Send + 'static>,
    step: impl FnMut() -> Result<Step, Fatal> + Send + 'static,
) -> io::Result<JoinHandle> {
    spawn_as(thread_priority::shorten_slice, name, mailbox, step)
}

/// Like `spawn`, but at low CPU priority, for work that no request waits for.
pub(crate) fn spawn_in_background(
    name: &str,
    mailbox: &Mailbox<impl Requests + Send + 'static>,
    step: impl FnMut() -> Result<Step, Fatal> + Send + 'static,
) -> io::Result<JoinHandle> {
    spawn_as(thread_priority::lower_priority, name, mailbox, step)
}

/// Spawns a thread that runs `work` once.
pub(crate) fn spawn_once(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle> {
    spawn_thread(name, thread_priority::shorten_slice, work)
}

fn spawn_as(
    schedule: fn(),
    name: &str,
    mailbox: &Mailbox<impl Requests + Send + 'static>,
    mut step: impl FnMut() -> Result<Step, Fatal> + Send + 'static,
) -> io::Result<JoinHandle> {
    let mailbox = mailbox.clone();
    spawn_thread(name, schedule, move || {
        let waker = mailbox.waker();
        waker.register_current_thread();
        loop {
            match step() {
                Ok(Step::Worked) => {}
                Ok(Step::Backoff) => waker.wait(BACKOFF),
                Ok(Step::Idle) => waker.wait(IDLE_SLEEP),
                Ok(Step::Done) => return,
                Err(fatal) => die(&fatal),
            }
        }
    })
}
