//! The guard that the cleaner or a repair holds while it writes into a log's directory.

use std::sync::Arc;

use crate::shared::{
    lifecycle::Lifecycle,
    log::LogInner,
    mailbox::{Sender, WeakSender},
    requests::SpillRequests,
};

/// Keeps the log's deletion and any other claim out of its directory, until it is dropped.
#[derive(Debug)]
pub(crate) struct DirectoryClaim {
    log: Arc<LogInner>,
    spill: WeakSender<SpillRequests>,
}

impl DirectoryClaim {
    /// Returns `None` if the directory is claimed already, or the log is removed.
    pub(crate) fn new(
        log: &Arc<LogInner>,
        spill: &Sender<SpillRequests>,
    ) -> Option<DirectoryClaim> {
        log.life.claim().then(|| DirectoryClaim { log: Arc::clone(log), spill: spill.downgrade() })
    }
}

impl Drop for DirectoryClaim {
    fn drop(&mut self) {
        if self.log.life.release() == Lifecycle::Removed
            && let Some(spill) = self.spill.upgrade()
        {
            spill.request_checkpoint(); // the deletion has waited for the claim
        }
    }
}
