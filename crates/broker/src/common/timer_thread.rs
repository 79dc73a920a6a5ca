//! A thread that repeats a piece of work until its owner drops it.

use std::{io, thread, time::Duration};

use crossbeam::channel::{RecvTimeoutError, Sender, bounded};

/// Stops its thread when it is dropped.
pub(crate) struct TimerThread {
    _running: Sender<()>,
}

impl TimerThread {
    /// Starts a thread that calls `work` after `delay`. Each call returns the delay until the next.
    ///
    /// # Errors
    /// Fails if the thread can't be spawned.
    pub fn start(
        name: &str,
        mut delay: Duration,
        mut work: impl FnMut() -> Duration + Send + 'static,
    ) -> io::Result<TimerThread> {
        let (running, stopped) = bounded(0);
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(delay) {
                delay = work();
            }
        })?;
        Ok(TimerThread { _running: running })
    }
}
