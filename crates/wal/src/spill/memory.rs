//! How much of the tail may be in memory before the spill moves batches, or forgets moved ones.

use std::sync::{Arc, atomic::Ordering};

use tidelog_types::Offset;

use super::{Pass, Spill};
use crate::{read::cache::TailEntry, shard::LogInner, write::reservations::Pressure};

/// Batches that are in segments, and still in memory.
#[derive(Debug)]
pub(super) struct Evictable {
    pub(super) log: Arc<LogInner>,
    through: Offset,
    pub(super) bytes: u64,
}

/// Batches are forgotten in steps of this share of the tail, so that the newest stay.
const EVICTION_DIVISOR: u64 = 16;

impl Spill {
    /// A pass begins at this many unspilled bytes. A pass that copies batches keeps
    /// the disk from the WAL for as long as that takes, so it comes sooner. One that copies little
    /// costs some ten syncs however much it moves.
    pub(super) fn unspilled_bytes_max(&self) -> u64 {
        self.shard.config.tail_bytes_max / if self.is_mostly_early { 2 } else { 4 }
    }

    /// The steps in which batches will be forgotten, once they are spilled.
    pub(super) fn eviction_steps(
        &self,
        log: &Arc<LogInner>,
        batches: &[TailEntry],
    ) -> Vec<Evictable> {
        let step_bytes = self.shard.config.tail_bytes_max / EVICTION_DIVISOR;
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

    pub(super) fn note_share_of_early(&mut self, pass: &Pass) {
        let all: u64 = pass.parts.values().map(|part| part.moved.batch_bytes).sum();
        let early: u64 = pass.parts.values().map(|part| part.early_bytes).sum();
        if all > 0 {
            self.is_mostly_early = early > all - all / 4;
        }
    }

    /// Between passes: makes room where that needs no disk, and tells the writer when to ring.
    pub(super) fn evict_if_due(&mut self) {
        let evicts_at = self.shard.config.tail_bytes_max / 8 * 5;
        let pressure = self.shard.budget.pressure();
        if pressure.tail_bytes >= evicts_at {
            self.evict();
        }
        let moves_at = self.evictable_bytes + self.unspilled_bytes_max();
        let due = if self.evictable.is_empty() { moves_at } else { moves_at.min(evicts_at) };
        self.shard.spill_due_bytes.store(due, Ordering::SeqCst);
    }

    /// Spilled batches stay in memory for readers that are a little behind, while there is room.
    pub(super) fn evict(&mut self) {
        if !self.can_evict(self.shard.budget.pressure()) {
            return;
        }
        self.shard.staging.shrink_area();
        while self.can_evict(self.shard.budget.pressure())
            && let Some(next) = self.evictable.pop_front()
        {
            assert!(next.bytes <= self.evictable_bytes, "what was noted is counted");
            self.evictable_bytes -= next.bytes;
            let bytes = next.log.state().tail.evict(next.through);
            self.shard.budget.release(0, bytes);
        }
        self.shard.staging.shrink_heap();
    }

    pub(super) fn can_evict(&self, pressure: Pressure) -> bool {
        let is_tight = pressure.tail_bytes > self.shard.config.tail_bytes_max / 2;
        (is_tight || pressure.waits_for_tail) && !self.evictable.is_empty()
    }
}
