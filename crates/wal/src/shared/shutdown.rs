//! The progress and the result of closing the WAL.

use std::sync::{Mutex, atomic::Ordering};

use tidelog_journal::error::DiskError;

use crate::sync::AtomicBool;

/// What the threads need to know to end in order.
#[derive(Debug, Default)]
pub(crate) struct Shutdown {
    /// Released after the writer's last step, so a thread that acquires it finds the final durable
    /// sequence.
    is_writer_done: AtomicBool,
    /// The error that kept data from being written or spilled during shutdown.
    pub(crate) error: Mutex<Option<DiskError>>,
}

impl Shutdown {
    /// The caller must then wake the threads that exit after the writer.
    pub(crate) fn set_writer_done(&self) {
        self.is_writer_done.store(true, Ordering::Release);
    }

    pub(crate) fn is_writer_done(&self) -> bool {
        self.is_writer_done.load(Ordering::Acquire)
    }
}
