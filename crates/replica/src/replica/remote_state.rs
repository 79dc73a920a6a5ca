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

    /// Returns the offset below which the local records are committed, and are in the remote log.
    /// A shorter log may delete too, or a follower on a full disk could never catch up.
    #[must_use]
    pub fn uploaded_end(&self, remote: &RemoteLog, local_start: Offset) -> Offset {
        match self.diverges_from(remote, local_start) {
            true => Offset::ZERO,
            false => remote.end().min(self.high_watermark),
        }
    }

    /// Returns whether the log continues the remote log, but was opened or restarted without a
    /// snapshot of its records.
    #[must_use]
    pub fn lacks_remote_state(&self, remote: &RemoteLog, local_start: Offset) -> bool {
        remote.records.is_some()
            && remote.start < local_start
            && (local_start..=self.log_end_offset).contains(&remote.end())
            && self.leader_epochs.epoch_of(remote.start).is_none()
            && !self.conflicts_with(remote, local_start)
    }

    /// Returns the offset from which a leader's followers all have the log. The replicas of a
    /// tiered partition start at different offsets, so this is its start once tiering is off.
    #[must_use]
    pub fn highest_follower_start(&self) -> Option<Offset> {
        Some(self.leader()?.highest_follower_start().min(self.high_watermark))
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tidelog_types::{
        BrokerEpoch, BrokerId, LeaderEpoch, TopicIdPartition,
        remote_log::RemoteRecords,
        replication_messages::{DurableOffsets, FetchPosition},
    };

    use super::*;
    use crate::{RecoveredLog, tests::leader_metadata};

    /// Returns a replica with the offsets 10 to 30 of leader epoch 1, committed up to 25.
    fn replica() -> Replica<u64, ()> {
        let [log_start_offset, high_watermark, log_end_offset] = [10, 25, 30].map(Offset);
        let log =
            RecoveredLog { log_start_offset, log_end_offset, high_watermark, ..Default::default() };
        let mut replica = Replica::restore(log);
        replica.leader_epochs.assign(LeaderEpoch(1), log_start_offset);
        replica
    }

    #[test]
    fn only_a_log_that_agrees_with_the_remote_log_deletes_records_or_takes_its_state() {
        for (start, end, last_epoch, uploaded_end, lacks_state) in [
            (0, 20, 1, 20, true),
            (0, 10, 0, 10, true),
            (10, 20, 1, 20, false),
            (0, 30, 1, 25, true),
            (0, 40, 2, 25, false), // the log is shorter
            (0, 20, 2, 0, false),  // it has other records
            (0, 5, 0, 5, false),   // it starts after a gap
        ] {
            let (end, last_epoch) = (Offset(end), LeaderEpoch(last_epoch));
            let records = Some(RemoteRecords { end, last_epoch, ..RemoteRecords::default() });
            let (remote, replica) = (RemoteLog { start: Offset(start), records }, replica());
            assert_eq!(replica.uploaded_end(&remote, Offset(10)).0, uploaded_end, "{remote:?}");
            assert_eq!(replica.lacks_remote_state(&remote, Offset(10)), lacks_state, "{remote:?}");
        }
    }

    #[test]
    fn the_highest_start_of_a_follower_counts_up_to_the_high_watermark() {
        let (mut replica, id, now) = (replica(), TopicIdPartition::default(), Duration::ZERO);
        assert_eq!(replica.highest_follower_start(), None);
        let _ = replica.lead(BrokerId(1), &leader_metadata((1, 0), &[1, 2], &[1, 2, 3], 1), now);
        for (follower, start, end, expected) in [(2, 12, 25, 12), (3, 11, 30, 12), (3, 28, 30, 25)]
        {
            let (follower, epoch, leader_epoch) =
                (BrokerId(follower), BrokerEpoch(1), LeaderEpoch(1));
            let (log_start_offset, end) = (Offset(start), Offset(end));
            let position = FetchPosition {
                id,
                leader_epoch,
                fetch_offset: end,
                last_fetched_epoch: leader_epoch,
            };
            replica.check_position(follower, epoch, &position, Offset(10), now).unwrap();
            let offsets = DurableOffsets {
                id,
                leader_epoch,
                durable_end_offset: end,
                log_start_offset,
                is_damaged: false,
            };
            let _ = replica.on_durable_offsets(follower, epoch, &offsets, now).unwrap();
            assert_eq!(replica.highest_follower_start(), Some(Offset(expected)), "{offsets:?}");
        }
    }
}
