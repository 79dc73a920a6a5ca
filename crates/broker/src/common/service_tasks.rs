//! Owns the background tasks of a node's services.

use tokio::{runtime::Handle, task::AbortHandle};

/// Tasks on the runtime that serves clients. They end when this is dropped.
pub(crate) struct ServiceTasks {
    runtime: Handle,
    tasks: Vec<AbortHandle>,
}

impl ServiceTasks {
    pub fn new(runtime: Handle) -> ServiceTasks {
        ServiceTasks { runtime, tasks: Vec::new() }
    }

    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.push(self.runtime.spawn(task).abort_handle());
    }

    /// Ends the tasks, because the log is about to close.
    pub fn stop(&self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

impl Drop for ServiceTasks {
    fn drop(&mut self) {
        self.stop();
    }
}
