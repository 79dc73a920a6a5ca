//! Notifies a coordinator's event loop of new metadata, and of shutdown.

use std::sync::Mutex;

use arc_swap::ArcSwap;
use tidelog_base::lock;
use tokio::sync::Notify;

use super::coordinator_metadata::CoordinatorMetadata;

/// The state that the coordinator loop shares with the metadata thread.
#[derive(Debug, Default)]
pub(crate) struct CoordinatorMailbox {
    /// Notified when the metadata has changed or the loop must stop.
    pub notify: Notify,
    /// The newest metadata. It is stored before the partitions' roles change.
    pub metadata: ArcSwap<CoordinatorMetadata>,
    state: Mutex<MailboxState>,
}

/// The notifications that the coordinator loop has not handled yet.
#[derive(Debug, Default)]
struct MailboxState {
    /// `Some` if the metadata has changed since the loop last checked; true if topics were deleted.
    change: Option<bool>,
    is_stopping: bool,
}

impl CoordinatorMailbox {
    /// Notifies the loop of a metadata change. Call this before any client can see the change.
    pub fn published(&self, needs_reconcile: bool) {
        self.with_state(|state| *state.change.get_or_insert_default() |= needs_reconcile);
        self.notify.notify_one();
    }

    /// Returns whether topics were deleted or promoted since the last call, or `None` if the
    /// metadata has not changed.
    pub fn take_change(&self) -> Option<bool> {
        self.with_state(|state| state.change.take())
    }

    /// Stops the loop. Pending requests fail with `NOT_COORDINATOR`.
    pub fn stop(&self) {
        self.with_state(|state| state.is_stopping = true);
        self.notify.notify_one();
    }

    /// Returns whether the loop must stop.
    pub fn is_stopping(&self) -> bool {
        self.with_state(|state| state.is_stopping)
    }

    fn with_state<T>(&self, access: impl FnOnce(&mut MailboxState) -> T) -> T {
        // Nothing panics under this lock.
        access(&mut lock(&self.state))
    }
}
