//! Shares the producers' progress with tailing consumers: the acknowledged offsets, and whether all
//! producers have finished.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicI64, Ordering},
    },
};

/// By partition, the offset after the last acknowledged record.
type Ends = [AtomicI64];

/// The producers' handle for publishing acknowledged offsets. Each producer holds a clone as long
/// as it may write.
#[derive(Debug, Clone)]
pub(crate) struct ProduceTracker {
    ends: Arc<Ends>,
    alive: Arc<()>,
}

/// The consumers' read-only view of the producers' progress.
#[derive(Debug, Clone)]
pub(crate) struct ProduceProgress {
    ends: Arc<Ends>,
    alive: Weak<()>,
}

impl ProduceTracker {
    /// Starts at the end offsets from before the run.
    pub fn new(ends: &BTreeMap<i32, i64>) -> ProduceTracker {
        let ends = ends.values().copied().map(AtomicI64::new).collect();
        ProduceTracker { ends, alive: Arc::default() }
    }

    pub fn acknowledged(&self, partition: i32, end: i64) {
        self.ends[partition as usize].fetch_max(end, Ordering::Relaxed);
    }

    pub fn progress(&self) -> ProduceProgress {
        ProduceProgress { ends: Arc::clone(&self.ends), alive: Arc::downgrade(&self.alive) }
    }
}

impl ProduceProgress {
    /// Returns whether all producers have finished.
    pub fn producers_finished(&self) -> bool {
        self.alive.strong_count() == 0
    }

    /// Returns whether the given fetch offsets are past all acknowledged records of their
    /// partitions.
    pub fn is_consumed(&self, positions: &BTreeMap<i32, i64>) -> bool {
        positions.iter().all(|(partition, position)| self.end(*partition) <= *position)
    }

    /// Returns the offset after a partition's last acknowledged record.
    pub fn end(&self, partition: i32) -> i64 {
        self.ends[partition as usize].load(Ordering::Relaxed)
    }
}
