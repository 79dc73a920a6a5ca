//! What the log's threads tell a partition, and ask it.

use std::collections::BTreeSet;

use tidelog_types::{ErrorCode, Offset};
use tidelog_wal::{LogObserver, ReplicaProgress, Snapshot};

use super::{PartitionInner, tell};
use crate::partition::purgatory::FetchWaiter;

impl LogObserver for PartitionInner {
    /// What is on disk is asked anew: since the sync, the log may have been cut and written again.
    fn on_durable(&self, _: Offset) {
        let Some(log) = self.log() else { return };
        let mut state = self.lock();
        let wakes = state.replica.on_durable(log.durable_end_offset());
        let held = state.on_held.clone().zip(state.replica.held(self.id));
        let readers = state.replica.follow_fetches();
        let leaders_start = state.replica.log_start_to_follow();
        drop(state);
        if leaders_start > log.log_start_offset() {
            log.advance_log_start(leaders_start, Box::new(|| {}));
        }
        tell(wakes);
        readers.iter().for_each(FetchWaiter::wake);
        if let Some((on_held, held)) = held {
            on_held(held);
        }
    }

    fn on_no_room(&self) {
        let given_up = self.lock().replica.give_up_unwritten();
        given_up.into_iter().for_each(|waiter| waiter.complete(ErrorCode::KafkaStorageError));
    }

    fn high_watermark(&self) -> Offset {
        self.lock().replica.high_watermark()
    }

    fn snapshot(&self) -> Option<Snapshot> {
        let expiry_ms = self.clock.expiry_ms();
        let (tag, bytes) = self.lock().replica.snapshot(expiry_ms)?;
        Some(Snapshot { tag, bytes })
    }

    fn is_leader(&self) -> bool {
        self.lock().replica.leader().is_some()
    }

    fn stable_offset(&self) -> Offset {
        self.lock().replica.last_stable_offset()
    }

    fn replica_progress(&self) -> ReplicaProgress {
        let state = self.lock();
        // Read under the lock, so that a copy that counts as stalled here does so for good.
        let full_copy = state.replica.min_full_copy_offset(self.clock.elapsed());
        ReplicaProgress {
            replicated_below: state.replica.min_replica_offset(),
            copied_below: full_copy.unwrap_or(ReplicaProgress::ALONE.copied_below),
        }
    }

    fn producers_last_offsets(&self) -> BTreeSet<Offset> {
        self.lock().replica.producers().last_offsets().collect()
    }

    fn on_log_start(&self, on_disk: Offset) {
        let Some(log) = self.log() else { return };
        let mut state = self.lock();
        let log_start_offset = log.log_start_offset();
        let wakes = state.replica.on_log_start(log_start_offset);
        // It may have begun anew since, further below.
        let deleted = state.replica.on_durable_log_start(on_disk.min(log_start_offset));
        let held = state.on_held.clone().zip(state.replica.held(self.id));
        drop(state);
        tell(wakes);
        tell(deleted);
        if let Some((on_held, held)) = held {
            on_held(held);
        }
    }
}
