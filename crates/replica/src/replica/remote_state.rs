//! The rules that connect a replica with its partition's remote log.

use tidelog_types::{
    BatchHeader, Offset, remote_log::RemoteLog, transaction_messages::EndTxnMarker,
};

use super::Replica;
use crate::{
    PartitionSnapshot,
    delayed_requests::{DelayedProduce, FetchWatcher, Wakes},
};

/// A manifest with more producers keeps only those that were active recently.
const MANIFEST_PRODUCERS_HIGH: usize = 1_000;

impl<P: DelayedProduce, F: FetchWatcher> Replica<P, F> {
    /// Sets the committed start of the remote log. Leader epochs are kept down to it, and a
    /// deletion completes only once it has passed. Returns the requests to wake.
    pub fn set_remote_start(
        &mut self,
        start: Option<Offset>,
        local_start: Offset,
    ) -> Vec<Wakes<P, F>> {
        if std::mem::replace(&mut self.remote_start, start) == start {
            return Vec::new();
        }
        vec![self.on_log_start(local_start), self.advance_watermarks()]
    }
}

impl<P, F> Replica<P, F> {
    /// Returns whether the log lacks records of the remote log, or has others in their place. That
    /// takes an election with loss, or a replica that is out of sync.
    ///
    /// A suspect log doesn't count: it may be longer than it seems, and a restart could discard the
    /// last copy of acknowledged records.
    #[must_use]
    pub fn conflicts_with(&self, remote: &RemoteLog, local_start: Offset) -> bool {
        !self.is_suspect()
            && (self.log_end_offset < remote.end() || self.diverges_from(remote, local_start))
    }

    /// Returns whether the log has another leader epoch at the remote end. A damaged log may have
    /// lost leader epochs, so it never does.
    #[must_use]
    pub fn diverges_from(&self, remote: &RemoteLog, local_start: Offset) -> bool {
        let are_epochs_known = self.damaged_below.is_none() && !self.needs_state_rebuild;
        remote.records.is_some_and(|records| {
            let own = self.leader_epochs.epoch_of(records.end.plus(-1));
            let is_local = local_start < records.end && records.end <= self.log_end_offset;
            are_epochs_known && is_local && own.is_some_and(|own| own != records.last_epoch)
        })
    }

    /// Adds the producers and leader epochs that only the remote log's snapshot at `end` has.
    /// Transactions need nothing: a block of the remote log lists its own aborts, and the local
    /// batches of a transaction open it again.
    pub fn merge_remote_state(&mut self, end: Offset, snapshot: PartitionSnapshot) {
        assert!(
            end <= self.log_end_offset,
            "the remote end {end} exceeds log end offset {}",
            self.log_end_offset
        );
        self.producers.merge(snapshot.producers);
        self.producers.pin(&self.transactions);
        self.leader_epochs.prepend(&snapshot.leader_epochs, end);
        self.forget_source_producers();
    }
}

impl PartitionSnapshot {
    /// Advances a manifest's snapshot past an uploaded batch, which was produced at `written_ms`.
    pub fn replay(&mut self, batch: &BatchHeader, marker: Option<EndTxnMarker>, written_ms: i64) {
        self.producers.replay(batch, marker, written_ms);
        self.transactions.replay(batch, marker);
        if self.leader_epochs.latest().is_none_or(|latest| latest < batch.leader_epoch) {
            self.leader_epochs.assign(batch.leader_epoch, batch.base_offset);
        }
    }

    /// Drops what a manifest of the offsets from `start` to `end` doesn't need.
    pub fn trim_for_manifest(&mut self, start: Offset, end: Offset, now_ms: i64) {
        self.leader_epochs.truncate_from_start(start);
        self.transactions.clear_open();
        self.transactions.on_high_watermark(end);
        self.transactions.truncate_from_start(end);
        self.producers.pin(&self.transactions);
        self.producers.expire(now_ms);
        if self.producers.len() > MANIFEST_PRODUCERS_HIGH {
            self.producers.evict(now_ms);
        }
    }
}
