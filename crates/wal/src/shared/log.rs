//! One partition's log, as its handles and the threads share it.

use std::{
    hint::black_box,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, atomic::Ordering},
};

use tidelog_types::{Offset, TopicIdPartition};

use crate::{
    common::{
        config::LogSettings,
        observer::{LogObserver, Snapshot},
    },
    decisions::{log_state::LogState, spill_plan::SnapshotPoint},
    files::segment::SegmentReader,
    shared::lifecycle::{Lifecycle, LogLife},
    sync::{AtomicBool, AtomicI64, AtomicU64, lock},
};

/// The maximum number of distinct damaged ranges that are logged for one partition.
const REPORTED_MAX: usize = 1000;

/// One partition's log, shared by its handles and the threads.
pub(crate) struct LogInner {
    pub(crate) id: TopicIdPartition,
    state: Mutex<LogState>,
    observer: Mutex<Option<Arc<dyn LogObserver>>>,
    /// `None` until the log is opened.
    pub(crate) settings: Mutex<Option<Arc<LogSettings>>>,
    reader: Mutex<Option<Arc<SegmentReader>>>,
    /// The damaged ranges that were already logged.
    reported: Mutex<Vec<Range<Offset>>>,
    pub(crate) durable_end: AtomicI64,
    /// The size of the segments. While the log lacks summaries, it is an estimate or 0.
    pub(crate) segment_bytes: AtomicU64,
    /// Whether the sizes and ages of the segments from before the start are still to be loaded.
    pub(crate) lacks_summaries: AtomicBool,
    pub(crate) life: LogLife,
}

impl std::fmt::Debug for LogInner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogInner").field("id", &self.id).finish_non_exhaustive()
    }
}

impl LogInner {
    pub(crate) fn new(id: TopicIdPartition, state: LogState) -> LogInner {
        LogInner {
            id,
            durable_end: AtomicI64::new(state.durable_end.0),
            state: Mutex::new(state),
            observer: Mutex::new(None),
            settings: Mutex::default(),
            reader: Mutex::new(None),
            reported: Mutex::default(),
            segment_bytes: AtomicU64::new(0),
            lacks_summaries: AtomicBool::new(false),

            life: LogLife::default(),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, LogState> {
        lock(&self.state)
    }

    /// Loads the state's lock into the processor's cache, without taking it.
    #[inline]
    pub(crate) fn prefetch(&self) {
        black_box(self.state.is_poisoned());
    }

    pub(crate) fn observer(&self) -> Option<Arc<dyn LogObserver>> {
        lock(&self.observer).clone()
    }

    /// Asks the observer for a producer snapshot. The caller must not hold the state's lock.
    pub(crate) fn snapshot(&self, point: SnapshotPoint) -> Option<Snapshot> {
        let observer = self.observer()?;
        match point {
            SnapshotPoint::LogEnd => observer.snapshot(),
            SnapshotPoint::LogStart(offset) => observer.snapshot_below(offset),
        }
    }

    pub(crate) fn set_observer(&self, observer: Option<Arc<dyn LogObserver>>) {
        *lock(&self.observer) = observer;
    }

    pub(crate) fn reader(&self) -> Option<Arc<SegmentReader>> {
        lock(&self.reader).clone()
    }

    pub(crate) fn set_reader(&self, reader: Option<Arc<SegmentReader>>) {
        *lock(&self.reader) = reader;
    }

    pub(crate) fn has_summaries(&self) -> bool {
        !self.lacks_summaries.load(Ordering::Acquire)
    }

    /// Publishes the size of the segments, unless that would read old ones.
    pub(crate) fn update_segment_bytes(&self) {
        // The lock keeps an older sum from replacing a newer one.
        if let Some(reader) = lock(&self.reader).as_ref().filter(|_| self.has_summaries()) {
            self.segment_bytes.store(reader.bytes(), Ordering::Release);
        }
    }

    /// Returns the size of all readable batches.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.segment_bytes.load(Ordering::Acquire) + self.state().tail.unspilled_bytes()
    }

    /// Records that a damaged range is being logged, and returns whether this is the first time.
    pub(crate) fn mark_reported(&self, range: Range<Offset>) -> bool {
        let mut reported = lock(&self.reported);
        let is_new = !reported.contains(&range) && reported.len() < REPORTED_MAX;
        if is_new {
            reported.push(range);
        }
        is_new
    }

    /// Lets new damage at these offsets be logged again.
    pub(crate) fn forget_reported(&self, repaired: &Range<Offset>) {
        lock(&self.reported).retain(|range| !repaired.contains(&range.start));
    }

    pub(crate) fn settings(&self) -> LogSettings {
        lock(&self.settings).as_deref().copied().unwrap_or_default()
    }

    pub(crate) fn publish(&self, durable_end: Offset) {
        self.durable_end.store(durable_end.0, Ordering::Release);
    }

    /// Returns whether the log is removed, whether or not its files are deleted yet.
    pub(crate) fn is_removed(&self) -> bool {
        self.life.stage() >= Lifecycle::Removed
    }

    /// Returns whether the log is neither stray nor removed.
    pub(crate) fn is_open(&self) -> bool {
        self.life.stage() == Lifecycle::Open
    }
}
