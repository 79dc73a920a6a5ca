//! Evicts spilled batches from the tail cache, and returns its memory when the load drops.
//!
//! While passes follow each other, the batches of one pass are evicted in step with the writes of
//! the next. Producers that wait for memory then get it at the rate of the spill, instead of all
//! at once and then not at all.

use std::sync::{Arc, atomic::Ordering};

use tidelog_journal::env::concurrently;
use tidelog_types::Offset;

use super::{Spill, SpillPass};
use crate::{decisions::tail_cache::TailEntry, shared::log::LogInner, threads::spill::SpillParts};

/// Batches are evicted in steps of the tail cache's base size divided by this, so that the newest
/// stay cached. An idle node keeps one step.
const EVICTION_DIVISOR: u64 = 16;
/// After a read has missed recently spilled batches, the cache stays large until it has been
/// refilled this often.
const REFILLS_AFTER_MISS: u64 = 16;
/// The drop in the tail cache's size that is worth returning to the operating system.
const RELEASE_BYTES_MIN: u64 = 4 << 20;

/// A run of one log's batches that are already in segments but still cached.
#[derive(Debug)]
pub(super) struct Evictable {
    pub(super) log: Arc<LogInner>,
    through: Offset,
    pub(super) bytes: u64,
}

impl Evictable {
    fn evict(self, shared: &SpillParts) {
        let evicted = self.log.state().tail.evict(self.through);
        shared.budget.release(0, evicted.free());
    }
}

/// Spreads the eviction of earlier passes' batches over the writes of one pass.
#[derive(Debug)]
pub(super) struct EvictionPace {
    /// The evictable bytes when the pass began.
    evictable_bytes: u64,
    pass_bytes: u64,
    written_bytes: u64,
    /// The most bytes that are written between two evictions.
    chunk_bytes: u64,
}

impl EvictionPace {
    /// Splits a partition's batches into the chunks after which the spill evicts. A chunk also ends
    /// once it has `bytes_max` bytes to write.
    pub(super) fn chunks<'a>(
        &self,
        batches: &'a [TailEntry],
        bytes_max: u64,
    ) -> Vec<&'a [TailEntry]> {
        let (mut memory_bytes, mut bytes) = (0, 0);
        let ends_chunk = |batch: &TailEntry| {
            if batch.early.is_none() {
                memory_bytes += batch.bytes();
                bytes += batch.entry.len() as u64;
            }
            let is_full = memory_bytes >= self.chunk_bytes || bytes >= bytes_max;
            if is_full {
                (memory_bytes, bytes) = (0, 0);
            }
            is_full
        };
        batches.split_inclusive(ends_chunk).collect()
    }

    /// Records a written chunk, and returns the evictable bytes that must still be kept.
    pub(super) fn on_written(&mut self, chunk: &[TailEntry]) -> u64 {
        self.written_bytes += chunk.iter().map(TailEntry::bytes).sum::<u64>();
        let remaining = u128::from(self.pass_bytes.saturating_sub(self.written_bytes));
        (u128::from(self.evictable_bytes) * remaining / u128::from(self.pass_bytes.max(1))) as u64
    }
}

/// The tail cache's largest sizes, in bytes.
#[derive(Debug, Default)]
pub(super) struct MemoryPeaks {
    since_release: u64,
    in_period: u64,
}

impl MemoryPeaks {
    pub(super) fn record(&mut self, bytes: u64) {
        self.since_release = self.since_release.max(bytes);
        self.in_period = self.in_period.max(bytes);
    }

    /// Ends a period, and returns whether it needed less than half of the memory that is held.
    fn end_period(&mut self, bytes: u64) -> bool {
        let needed = std::mem::take(&mut self.in_period).max(bytes);
        let has_dropped = self.since_release >= 2 * needed + RELEASE_BYTES_MIN;
        if has_dropped {
            self.since_release = needed;
        }
        has_dropped
    }
}

impl Spill {
    /// Groups batches into the steps in which they will be evicted after the spill.
    pub(super) fn eviction_steps(
        &self,
        log: &Arc<LogInner>,
        batches: &[TailEntry],
    ) -> Vec<Evictable> {
        let step_bytes = self.shared.config.tail_base() / EVICTION_DIVISOR;
        let mut steps: Vec<Evictable> = Vec::new();
        for batch in batches {
            let (through, bytes) = (batch.last, batch.bytes());
            assert!(
                steps.last().is_none_or(|step| step.through < through),
                "batches through offset {through} were queued for cache eviction out of order"
            );
            match steps.last_mut().filter(|step| step.bytes < step_bytes) {
                Some(step) => (step.through, step.bytes) = (through, step.bytes + bytes),
                None => steps.push(Evictable { log: Arc::clone(log), through, bytes }),
            }
        }
        steps
    }

    pub(super) fn eviction_pace(&self, pass: &SpillPass) -> EvictionPace {
        let through = pass.pass_start.durable_sequence;
        let bytes = |log: &Arc<LogInner>| log.state().tail.unspilled_memory_through(through);
        self.shared.staging.shrink_area();
        EvictionPace {
            evictable_bytes: self.evictable_bytes,
            pass_bytes: pass.logs.values().map(bytes).sum(),
            written_bytes: 0,
            chunk_bytes: self.shared.config.tail_base() / 4,
        }
    }

    pub(super) fn update_early_share(&mut self, pass: &SpillPass) {
        let all: u64 = pass.parts.values().map(|part| part.spilled.batch_bytes).sum();
        let early: u64 = pass.parts.values().map(|part| part.early_bytes).sum();
        if all > 0 {
            self.is_mostly_early = early > all - all / 4;
        }
    }

    /// Evicts while no pass is due, and sets the size at which the writer wakes the spill thread.
    pub(super) fn evict_between_passes(&mut self) {
        self.evict(0);
        let spills_at = self.evictable_bytes + self.unspilled_bytes_due();
        let evicts_at = self.shared.config.tail_base() / 8 * 5;
        let has_surplus = self.evictable_bytes > self.spilled_bytes_kept();
        // Beyond this, appends would soon wait for an eviction.
        let full_at = (self.shared.config.tail_bytes_max / 8 * 7).max(evicts_at);
        let due = spills_at.min(if has_surplus { evicts_at } else { full_at });
        self.shared.spill_status.due_bytes.store(due, Ordering::SeqCst);
    }

    /// Evicts spilled batches while memory is tight, but leaves `kept_bytes` of them. Otherwise
    /// they stay cached for readers that lag slightly.
    pub(super) fn evict(&mut self, kept_bytes: u64) {
        while self.evictable_bytes > kept_bytes && self.is_memory_tight() {
            match self.threads() {
                1 => self.take_oldest().evict(&self.shared),
                threads => self.evict_on(threads, kept_bytes),
            }
        }
        self.shared.staging.shrink_heap();
    }

    /// Evicts nearly everything, because the node is idle.
    pub(super) fn release_idle_memory(&mut self) {
        while self.evictable_bytes > self.shared.config.tail_base() / EVICTION_DIVISOR {
            self.take_oldest().evict(&self.shared);
        }
        self.evictable.shrink_to_fit();
        self.shared.files.buffers().clear();
        self.peaks.in_period = 0;
        self.release_memory_if_load_dropped();
    }

    /// Returns the freed memory to the operating system, unless the last period needed it.
    pub(super) fn release_memory_if_load_dropped(&mut self) {
        let tail_bytes = self.shared.budget.pressure().tail_bytes;
        self.shared.metrics.wal_tail_bytes.set(tail_bytes as i64);
        if self.peaks.end_period(tail_bytes) {
            self.shared.staging.release_unused();
        }
    }

    /// Evicts a step's bytes for each thread. Freeing small batches costs as much as writing them.
    fn evict_on(&mut self, threads: usize, kept_bytes: u64) {
        let bytes = threads as u64 * self.shared.config.tail_base() / EVICTION_DIVISOR;
        let kept_bytes = kept_bytes.max(self.evictable_bytes.saturating_sub(bytes));
        let mut runs = vec![self.take_oldest()];
        while self.evictable_bytes > kept_bytes {
            runs.push(self.take_oldest());
        }
        concurrently(&*self.shared.fs, threads, runs, |run| run.evict(&self.shared));
    }

    fn take_oldest(&mut self) -> Evictable {
        let next = self
            .evictable
            .pop_front()
            .expect("the eviction queue must not be empty while cached bytes are evictable");
        assert!(
            next.bytes <= self.evictable_bytes,
            "cannot evict {} cached bytes: only {} are evictable",
            next.bytes,
            self.evictable_bytes
        );
        self.evictable_bytes -= next.bytes;
        next
    }

    fn is_memory_tight(&self) -> bool {
        let pressure = self.shared.budget.pressure();
        let is_large = pressure.tail_bytes > self.shared.config.tail_base() / 2;
        pressure.waits_for_tail || (is_large && self.evictable_bytes > self.spilled_bytes_kept())
    }

    /// Returns the spilled bytes that stay cached even if deferred partitions fill the tail cache.
    fn spilled_bytes_kept(&self) -> u64 {
        let config = &self.shared.config;
        let room = (config.tail_bytes_max / 4 * 3).saturating_sub(self.unspilled_bytes());
        // A larger cache costs producers processor time, so it is kept only while readers lag.
        let since_miss = self.shared.spill_status.spilled_since_miss.load(Ordering::Relaxed);
        let is_needed = since_miss < REFILLS_AFTER_MISS * config.cached_bytes;
        let wanted = if is_needed { config.cached_bytes } else { 0 };
        wanted.min(room).max(config.tail_bytes_max / EVICTION_DIVISOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::batch;

    #[test]
    fn the_previous_pass_is_evicted_in_step_with_the_writes() {
        let entry = |offset| TailEntry::new(batch(Offset(offset), 1, 1000 - 256 - 61, 1), 1);
        let batches: Vec<TailEntry> = (0..10).map(entry).collect();
        let (evictable_bytes, pass_bytes, chunk_bytes) = (500, 10_000, 4000);
        let mut pace = EvictionPace { evictable_bytes, pass_bytes, written_bytes: 0, chunk_bytes };
        let chunks = pace.chunks(&batches, u64::MAX);
        let kept: Vec<u64> = chunks.into_iter().map(|chunk| pace.on_written(chunk)).collect();
        assert_eq!(kept, [300, 100, 0]);
    }

    #[test]
    fn memory_is_released_once_after_a_whole_period_that_needed_less_than_half() {
        let mut peaks = MemoryPeaks::default();
        let released = [800, 500, 300, 300, 20, 1, 0].map(|mib: u64| {
            peaks.record(mib << 20);
            peaks.end_period(0)
        });
        assert_eq!(released, [false, false, true, false, true, true, false]);
    }
}
