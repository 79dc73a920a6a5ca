//! Runs a coordinator's event loop on a thread of its own.

use std::{
    io, process,
    sync::{Arc, Mutex},
    thread::{self, JoinHandle},
};

use tidelog_base::lock;
use tokio::runtime::Builder;

use super::{
    command_queue::CoordinatorHandle,
    event_loop::{Coordinator, run_coordinator},
    shard_trait::Shard,
};
use crate::{common::thread_pulse::Pulse, metadata::coordinator_mailbox::CoordinatorMailbox};

/// A running coordinator.
pub(crate) struct CoordinatorThread<S: Shard> {
    pub handle: CoordinatorHandle<S::Request, S::Response>,
    pub pulse: Pulse,
    mailbox: Arc<CoordinatorMailbox>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl<S: Shard> CoordinatorThread<S> {
    /// Starts the thread.
    ///
    /// # Errors
    /// Fails if the thread can't be spawned.
    pub fn start(
        name: &str,
        handle: CoordinatorHandle<S::Request, S::Response>,
        coordinator: Coordinator<S>,
    ) -> io::Result<CoordinatorThread<S>> {
        let mailbox = Arc::clone(&coordinator.shared);
        let runtime = Builder::new_current_thread().enable_time().build()?;
        let pulse = Pulse::default();
        runtime.spawn(pulse.clone().keep_beating());
        let run = move || runtime.block_on(run_coordinator(coordinator));
        let thread = thread::Builder::new().name(name.to_owned()).spawn(run)?;
        Ok(CoordinatorThread { handle, pulse, mailbox, thread: Mutex::new(Some(thread)) })
    }

    /// Stops the thread. Pending requests fail with `NOT_COORDINATOR`.
    pub fn stop(&self) {
        self.mailbox.stop();
        let thread = lock(&self.thread).take();
        if thread.is_some_and(|thread| thread.join().is_err()) {
            process::abort(); // the thread panicked, so its state is lost
        }
    }
}
