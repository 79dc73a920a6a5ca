//! The tail cache's memory thresholds: when to spill batches, and when to evict spilled ones.

use std::sync::{Arc, atomic::Ordering};

use tidelog_types::Offset;

use super::{Spill, SpillPass};
use crate::{
    read::tail_cache::TailEntry, shared_state::LogInner, write::memory_reservations::MemoryPressure,
};

/// A run of one log's batches that are already in segments but still cached.
#[derive(Debug)]
pub(super) struct Evictable {
    pub(super) log: Arc<LogInner>,
    through: Offset,
    pub(super) bytes: u64,
}

/// Batches are evicted in steps of the tail cache's limit divided by this, so that the newest stay
/// cached.
const EVICTION_DIVISOR: u64 = 16;

impl Spill {
    /// Returns the unspilled bytes at which a pass starts. A pass that copies batches competes with
    /// the WAL for the disk, so it starts sooner. A pass that mostly adopts early files costs about
    /// ten syncs regardless of its size.
    pub(super) fn unspilled_bytes_max(&self) -> u64 {
        self.shared.config.tail_bytes_max / if self.is_mostly_early { 2 } else { 4 }
    }

    /// Groups batches into the steps in which they will be evicted after the spill.
    pub(super) fn eviction_steps(
        &self,
        log: &Arc<LogInner>,
        batches: &[TailEntry],
    ) -> Vec<Evictable> {
        let step_bytes = self.shared.config.tail_bytes_max / EVICTION_DIVISOR;
        let mut steps: Vec<Evictable> = Vec::new();
        for batch in batches {
            let (through, bytes) = (batch.last, batch.bytes());
            assert!(steps.last().is_none_or(|step| step.through < through), "batches are in order");
            match steps.last_mut().filter(|step| step.bytes < step_bytes) {
                Some(step) => (step.through, step.bytes) = (through, step.bytes + bytes),
                None => steps.push(Evictable { log: Arc::clone(log), through, bytes }),
            }
        }
        steps
    }

    pub(super) fn update_early_share(&mut self, pass: &SpillPass) {
        let all: u64 = pass.parts.values().map(|part| part.spilled.batch_bytes).sum();
        let early: u64 = pass.parts.values().map(|part| part.early_bytes).sum();
        if all > 0 {
            self.is_mostly_early = early > all - all / 4;
        }
    }

    /// Between passes, evicts spilled batches if the tail cache is large, and sets the size at
    /// which the writer wakes the spill thread.
    pub(super) fn evict_if_due(&mut self) {
        let evicts_at = self.shared.config.tail_bytes_max / 8 * 5;
        let pressure = self.shared.budget.pressure();
        if pressure.tail_bytes >= evicts_at {
            self.evict();
        }
        let spills_at = self.evictable_bytes + self.unspilled_bytes_max();
        let due = if self.evictable.is_empty() { spills_at } else { spills_at.min(evicts_at) };
        self.shared.spill_due_bytes.store(due, Ordering::SeqCst);
    }

    /// Evicts spilled batches while memory is tight. Otherwise they stay cached for readers that
    /// lag slightly.
    pub(super) fn evict(&mut self) {
        if !self.can_evict(self.shared.budget.pressure()) {
            return;
        }
        self.shared.staging.shrink_area();
        while self.can_evict(self.shared.budget.pressure())
            && let Some(next) = self.evictable.pop_front()
        {
            assert!(next.bytes <= self.evictable_bytes, "what was noted is counted");
            self.evictable_bytes -= next.bytes;
            let bytes = next.log.state().tail.evict(next.through);
            self.shared.budget.release(0, bytes);
        }
        self.shared.staging.shrink_heap();
    }

    pub(super) fn can_evict(&self, pressure: MemoryPressure) -> bool {
        let is_tight = pressure.tail_bytes > self.shared.config.tail_bytes_max / 2;
        (is_tight || pressure.waits_for_tail) && !self.evictable.is_empty()
    }
}
