//! Notifies a coordinator's event loop of new metadata, and of shutdown.

use std::sync::{Mutex, PoisonError};

use tokio::sync::Notify;

/// What the loop and the metadata thread share.
#[derive(Debug, Default)]
pub(crate) struct CoordinatorMailbox {
    /// Rung when metadata has changed, or the loop is to stop.
    pub bell: Notify,
    news: Mutex<News>,
}

/// What the metadata thread has to say.
#[derive(Debug, Default)]
struct News {
    /// Where metadata has changed since the loop last looked, whether topics were deleted.
    change: Option<bool>,
    is_stopping: bool,
}

impl CoordinatorMailbox {
    /// Metadata has changed. Call this before any client can see the change.
    pub fn published(&self, has_deletions: bool) {
        self.news(|news| *news.change.get_or_insert_default() |= has_deletions);
        self.bell.notify_one();
    }

    /// Whether topics were deleted since the last call; `None` where metadata has not changed.
    pub fn take_change(&self) -> Option<bool> {
        self.news(|news| news.change.take())
    }

    /// Has the loop end: whoever waits is told to look for another coordinator.
    pub fn stop(&self) {
        self.news(|news| news.is_stopping = true);
        self.bell.notify_one();
    }

    /// Whether the loop is to end.
    pub fn is_stopping(&self) -> bool {
        self.news(|news| news.is_stopping)
    }

    fn news<T>(&self, look: impl FnOnce(&mut News) -> T) -> T {
        // Nothing panics under this lock.
        look(&mut self.news.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
