//! The callbacks through which the WAL's threads notify and query a partition.

use std::collections::BTreeSet;

use tidelog_types::{
    ErrorCode, Offset,
    transaction_messages::{AbortFile, AbortedTransaction},
};
use tidelog_wal::{LateRecords, LogObserver, LogSettings, ReplicaProgress, Snapshot, StableAborts};

use super::{PartitionInner, wake_all};
use crate::partition::purgatory::FetchWaiter;

impl LogObserver for PartitionInner {
    /// Rereads the durable end offset, because the log may have been truncated and rewritten since
    /// the sync.
    fn on_durable(&self, _: Offset) {
        let Some(log) = self.log() else { return };
        let mut state = self.lock();
        if state.defers_durable_end() {
            return;
        }
        let wakes = state.replica.on_durable(log.durable_end_offset());
        let offsets = state.on_durable.clone().zip(state.replica.durable_offsets(self.id));
        let readers = state.replica.wake_consumer_fetches();
        let leaders_start = state.replica.log_start_to_follow();
        drop(state);
        if leaders_start > log.log_start_offset() {
            log.advance_log_start(leaders_start, Box::new(|| {}));
        }
        wake_all(wakes);
        readers.iter().for_each(FetchWaiter::wake);
        if let Some((report, offsets)) = offsets {
            report(offsets);
        }
    }

    fn on_disk_full(&self) {
        let given_up = self.lock().replica.abort_unsynced_produces();
        given_up.into_iter().for_each(|waiter| waiter.complete(ErrorCode::KafkaStorageError));
    }

    fn high_watermark(&self) -> Offset {
        self.lock().replica.high_watermark()
    }

    fn snapshot(&self) -> Option<Snapshot> {
        self.snapshot_below(Offset(i64::MAX))
    }

    fn snapshot_below(&self, offset: Offset) -> Option<Snapshot> {
        let expiry_ms = self.clock.expiry_ms();
        let mut state = self.lock();
        if state.lacks_log_start_state() {
            return None; // recovery would take the empty state for the complete one
        }
        let (end_offset, bytes) = state.replica.snapshot_below(offset, expiry_ms)?;
        Some(Snapshot { end_offset, bytes })
    }

    fn is_leader(&self) -> bool {
        self.lock().replica.leader().is_some()
    }

    fn stable_offset(&self) -> Offset {
        self.lock().compactable_end_offset()
    }

    fn stable_aborts(&self) -> StableAborts {
        let state = self.lock();
        let transactions = state.replica.transactions();
        StableAborts {
            stable_offset: state.compactable_end_offset(),
            recent: transactions.aborts().collect(),
            files: transactions.abort_files().collect(),
        }
    }

    fn abort_files(&self) -> Option<Vec<AbortFile>> {
        let state = self.lock();
        let is_known = !state.replica.needs_state_rebuild();
        is_known.then(|| state.replica.transactions().abort_files().collect())
    }

    fn aborts_to_store(&self, count: usize, below: Offset) -> Option<Vec<AbortedTransaction>> {
        let state = self.lock();
        state.replica.transactions().oldest_aborts(count, below.min(state.replica.high_watermark()))
    }

    fn on_aborts_stored(&self, aborts: &[AbortedTransaction]) {
        self.lock().replica.on_aborts_stored(aborts);
    }

    fn replica_progress(&self) -> ReplicaProgress {
        let state = self.lock();
        // Read under the lock, so that a full copy that counts as stalled here stays stalled.
        let now = self.clock.elapsed();
        let unlimited = ReplicaProgress::NO_OTHER_REPLICAS.copied_below;
        let full_copy = state.replica.min_full_copy_offset(now).unwrap_or(unlimited);
        let backup = state.backed_up_below(now).unwrap_or(unlimited);
        ReplicaProgress {
            replicated_below: state.replica.min_replica_offset().min(backup),
            copied_below: full_copy.min(backup),
        }
    }

    fn producers_last_offsets(&self) -> BTreeSet<Offset> {
        self.lock().replica.producers().last_offsets().collect()
    }

    fn on_deletable(&self, below: Offset, settings: &LogSettings) {
        self.lock().tier.iter_mut().for_each(|tier| tier.set_deletable_below(below, settings));
    }

    fn restored_end_offset(&self) -> Option<Offset> {
        self.lock().replica.copied_end_offset()
    }

    fn late_records(&self) -> Option<LateRecords> {
        self.lock().late_arrivals.records(self.clock.elapsed())
    }

    fn held_from(&self) -> Option<Offset> {
        self.first_held_offset()
    }

    fn defers_log_start(&self, to: Offset) -> bool {
        let now = self.clock.elapsed();
        let is_disk_full = self.log().is_some_and(|log| log.is_disk_full());
        let mut state = self.lock();
        if state.hold.is_some() && state.replica.leader().is_none() && !is_disk_full {
            return true; // the check began before this replica resigned
        }
        state.defers_retention(to, now) || state.defers_log_start(to)
    }

    fn on_log_start(&self, on_disk: Offset) {
        let Some(log) = self.log() else { return };
        let mut state = self.lock();
        let log_start_offset = log.log_start_offset();
        let wakes = state.replica.on_log_start(log_start_offset);
        // The log may since have been fully truncated to a lower offset.
        let deleted = state.replica.on_durable_log_start(on_disk.min(log_start_offset));
        let offsets = state.on_durable.clone().zip(state.replica.durable_offsets(self.id));
        drop(state);
        wake_all(wakes);
        wake_all(deleted);
        if let Some((report, offsets)) = offsets {
            report(offsets);
        }
    }
}
