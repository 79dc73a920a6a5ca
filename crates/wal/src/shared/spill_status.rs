//! The single values that the spill thread exchanges with others without waking anyone.

use std::sync::atomic::Ordering;

use crate::{common::config::WalConfig, sync::AtomicU64};

/// Thresholds and counters of the spill. No other data depends on them, so any ordering will do.
#[derive(Debug)]
pub(crate) struct SpillStatus {
    /// The tail cache size, in bytes, at which the writer wakes the spill thread.
    pub(crate) due_bytes: AtomicU64,
    /// The bytes spilled since the start.
    pub(crate) spilled_bytes: AtomicU64,
    /// The bytes spilled since a read last missed recently spilled batches. It starts very large.
    pub(crate) spilled_since_miss: AtomicU64,
    /// The number of writes to segments that the spill thread has completed.
    pub(crate) writes: AtomicU64,
}

impl SpillStatus {
    pub(crate) fn new() -> SpillStatus {
        SpillStatus {
            due_bytes: AtomicU64::new(0),
            spilled_bytes: AtomicU64::new(0),
            spilled_since_miss: AtomicU64::new(u64::MAX / 2),
            writes: AtomicU64::new(0),
        }
    }

    /// Returns how often the spill has written as much as the tail cache may keep for readers.
    pub(crate) fn refills(&self, config: &WalConfig) -> u64 {
        self.spilled_bytes.load(Ordering::Relaxed) / config.cached_bytes.max(1)
    }
}
