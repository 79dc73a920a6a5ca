//! Swaps compacted segments into their logs. Only the spill thread may do this, because it owns the
//! segments.

use std::sync::Arc;

use tidelog_journal::error::{DiskError, Fatal};
use tidelog_types::Offset;

use super::Spill;
use crate::shared::{
    log::LogInner,
    requests::{CleanerRequests, SwapJob, SwapOutcome},
};

impl Spill {
    /// Swaps in the compacted segment that the cleaner has queued, and returns whether there was
    /// one.
    pub(super) fn swap_in_compacted(&mut self) -> Result<bool, Fatal> {
        let Some(job) = self.requests.swap.take() else { return Ok(false) };
        let outcome = match self.swap(job) {
            Ok(true) => SwapOutcome::Swapped,
            Ok(false) => SwapOutcome::Stale,
            Err(DiskError::Fatal(fatal)) => return Err(fatal),
            Err(error) => SwapOutcome::Failed(error),
        };
        self.shared
            .cleaner
            .send(CleanerRequests { swap_outcome: Some(outcome), ..Default::default() });
        Ok(true)
    }

    /// Swaps in a compacted segment. Returns false, and discards it, if the log has changed since
    /// it was compacted.
    fn swap(&mut self, job: SwapJob) -> Result<bool, DiskError> {
        let SwapJob { log, truncation_count, compacted } = job;
        let is_unchanged = {
            let state = log.state();
            let is_checkpointed = state.entry.holes_below >= compacted.end();
            let is_truncated =
                state.truncation_count != truncation_count || state.segment_truncation.is_some();
            assert!(
                is_truncated || is_checkpointed,
                "a compacted segment was swapped in before a checkpoint recorded the compaction"
            );
            !is_truncated && !log.is_removed()
        };
        if is_unchanged {
            self.evict_below(&log, compacted.end());
        }
        let Some(segments) = self.segments.get_mut(&log.id).filter(|_| is_unchanged) else {
            compacted.discard(&*self.shared.fs)?;
            return Ok(false);
        };
        let is_swapped = segments.replace(compacted, log.settings().file_delete_delay)?;
        log.update_segment_bytes();
        self.shared.remover.wake();
        Ok(is_swapped)
    }

    /// Evicts a log's cached batches below `end`, so that readers see the compacted segment and not
    /// the old batches.
    pub(super) fn evict_below(&mut self, log: &Arc<LogInner>, end: Offset) {
        let mut bytes = log.state().tail.evict(end.plus(-1)).free();
        self.shared.budget.release(0, bytes);
        // Remove the evicted bytes from the eviction queue, so that they are not counted twice.
        self.evictable.retain_mut(|evictable| {
            if !Arc::ptr_eq(&evictable.log, log) {
                return true;
            }
            let evicted = evictable.bytes.min(bytes);
            bytes -= evicted;
            evictable.bytes -= evicted;
            assert!(
                evicted <= self.evictable_bytes,
                "evicted {evicted} cached bytes, but only {} were evictable",
                self.evictable_bytes
            );
            self.evictable_bytes -= evicted;
            evictable.bytes > 0
        });
    }
}
