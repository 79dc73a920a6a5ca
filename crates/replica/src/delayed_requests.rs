//! The traits for produces and fetches that wait in a partition's purgatory, and the list of
//! requests to wake.

use tidelog_types::ErrorCode;

/// The part of a delayed produce request that waits on one partition.
pub trait DelayedProduce {
    /// Returns whether the produce should fail early when the disk has no space for its batch.
    fn is_abortable(&self) -> bool;
}

/// A delayed fetch or a fetch session, which is notified of every change to a partition.
pub trait FetchWatcher: Clone {
    /// Returns whether the fetch reads up to the last stable offset, not the high watermark.
    fn is_read_committed(&self) -> bool;
    /// Notifies the watcher that `bytes` more bytes can be read.
    fn on_readable(&self, bytes: u64) -> WatchAction;
    /// Notifies the watcher that the partition's leader or log start offset has changed.
    fn on_change(&self);
}

/// A fetch watcher's reaction to newly readable records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchAction {
    /// The fetch has enough data and must be woken.
    Wake,
    /// The fetch needs more data and keeps waiting.
    KeepWaiting,
    /// Remove the watcher until its next read: the session has no request in flight and has already
    /// marked this partition dirty. Otherwise abandoned sessions would slow down every produce
    /// forever.
    Unwatch,
}

/// The delayed requests that the caller must complete or wake after it has released the partition's
/// lock.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub struct Wakes<P, F> {
    /// The error code with which the produces complete.
    pub outcome: ErrorCode,
    /// The produces to complete.
    pub produces: Vec<P>,
    /// The fetches to wake, so that they read again.
    pub fetches: Vec<F>,
}

impl<P, F> Wakes<P, F> {
    /// No requests to wake.
    pub const NONE: Wakes<P, F> =
        Wakes { outcome: ErrorCode::None, produces: Vec::new(), fetches: Vec::new() };
}
