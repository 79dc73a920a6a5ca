//! Recovery of a replica's state at startup, from a snapshot and the batches after it.

use std::{collections::BTreeMap, ops::Range};

use tidelog_types::{BatchHeader, Offset, transaction_messages::EndTxnMarker};

use super::Replica;
use crate::{producer_epoch_snapshot::PartitionSnapshot, producer_state::ProducerState};

/// The offsets and snapshot of a log that has just been opened.
#[derive(Debug, Default)]
pub struct RecoveredLog {
    /// First offset still readable.
    pub log_start_offset: Offset,
    /// The log end offset. All records below it are synced.
    pub log_end_offset: Offset,
    /// The last checkpointed high watermark.
    pub high_watermark: Offset,
    /// The newest readable snapshot, with the offset up to which it covers the log.
    pub snapshot: Option<(Offset, PartitionSnapshot)>,
    /// Whether the topic is tiered, so that leader epochs below the log start offset still matter.
    pub is_tiered: bool,
}

/// The batch headers that were read from a log to rebuild its state.
#[derive(Debug, Clone, Copy)]
pub struct ScannedBatches<'a> {
    /// The batch headers, in offset order.
    pub batches: &'a [BatchHeader],
    /// The markers among the batches, by offset.
    pub markers: &'a BTreeMap<Offset, EndTxnMarker>,
    /// Missing offsets below this one may be from compaction, and are not treated as loss.
    pub holes_below: Offset,
    /// If corrupt batches were skipped, the offset that all of them are below.
    pub damaged_below: Option<Offset>,
}

impl<P, F> Replica<P, F> {
    /// Creates a replica from the snapshot. [`Replica::replay_all`] then brings it up to the log
    /// end.
    #[must_use]
    pub fn restore(log: RecoveredLog) -> Replica<P, F> {
        let RecoveredLog { log_start_offset, log_end_offset, high_watermark, snapshot, is_tiered } =
            log;
        let lacks_state = snapshot.is_none() && log_start_offset > Offset::ZERO;
        let (snapshot_offset, snapshot) =
            snapshot.unwrap_or_else(|| (log_start_offset, PartitionSnapshot::default()));
        assert!(
            snapshot_offset <= log_end_offset,
            "producer snapshot offset {snapshot_offset} exceeds log end offset {log_end_offset}"
        );
        let PartitionSnapshot { mut producers, mut leader_epochs, mut transactions } = snapshot;
        let last_deleted_epoch = match snapshot_offset < log_start_offset {
            true => None, // a later epoch may have begun after the snapshot
            false => leader_epochs.epoch_of(log_start_offset.plus(-1)),
        };
        if snapshot_offset < log_start_offset {
            // The deleted batches may have continued any sequence, and ended any transaction. An
            // unknown producer may use any sequence, and a manifest has a tiered log's producers.
            producers = ProducerState::default();
            transactions.clear_open();
        }
        transactions.truncate_from_start(log_start_offset);
        // An older snapshot may lack epochs, which the remote log must then supply.
        if !is_tiered || snapshot_offset < log_start_offset {
            leader_epochs.truncate_from_start(log_start_offset);
        }
        // Drop a trailing epoch without records, because the batches after the snapshot may have an
        // older epoch.
        leader_epochs.truncate_from_end(snapshot_offset);
        Replica {
            log_end_offset,
            durable_end_offset: log_end_offset,
            high_watermark: high_watermark.min(log_end_offset),
            durable_log_start: log_start_offset,
            replayed_end_offset: snapshot_offset,
            lacks_state_at: lacks_state.then_some(log_start_offset),
            producers,
            transactions,
            leader_epochs,
            last_deleted: last_deleted_epoch.map(|epoch| (log_start_offset, epoch)),
            ..Replica::default()
        }
    }

    /// Returns the offset up to which the replica's state reflects the log.
    #[must_use]
    pub fn replayed_end_offset(&self) -> Offset {
        self.replayed_end_offset
    }

    /// Replays the batches read from offset `from` on. Returns the offset below which batches are
    /// missing, if any. A log has offset gaps only where it was compacted, and compaction keeps
    /// each producer's newest batch.
    pub fn replay_all(
        &mut self,
        scanned: ScannedBatches<'_>,
        from: Offset,
        now_ms: i64,
    ) -> Option<Offset> {
        let (mut expected, mut lost) = (from, scanned.damaged_below);
        // The scan reports only damaged segments, not the frames that recovery lost in the WAL.
        let any_damage_below = scanned.damaged_below.max(self.damaged_below);
        let is_unreadable = |gap: &Range<Offset>| {
            !gap.is_empty() && any_damage_below.is_some_and(|below| gap.start < below)
        };
        for batch in scanned.batches.iter().filter(|batch| batch.next_offset() > from) {
            if batch.base_offset > expected && batch.base_offset > scanned.holes_below {
                lost = lost.max(Some(batch.base_offset));
            }
            // Lost batches may have belonged to this epoch, so start it at the gap. Compaction, in
            // contrast, keeps each epoch's first batch.
            let is_damaged = scanned.damaged_below.is_some_and(|below| expected < below);
            let begins_at = if is_damaged { expected } else { batch.base_offset.max(from) };
            if is_unreadable(&(expected..batch.base_offset)) {
                self.transactions.mark_batches_lost(expected..batch.base_offset);
                lost = lost.max(any_damage_below.min(Some(batch.base_offset)));
            }
            let marker = scanned.markers.get(&batch.base_offset).copied();
            self.replay(batch, marker, begins_at, now_ms);
            expected = batch.next_offset();
        }
        if expected < self.log_end_offset {
            lost = Some(self.log_end_offset);
        }
        if is_unreadable(&(expected..self.log_end_offset)) {
            self.transactions.mark_batches_lost(expected..self.log_end_offset);
        }
        self.transactions.end_replay();
        self.replayed_end_offset = self.log_end_offset;
        self.mark_damaged_below(lost);
        lost
    }

    /// Records that batches below this offset may be lost, including whole leader epochs.
    pub fn mark_damaged_below(&mut self, below: Option<Offset>) {
        self.damaged_below = self.damaged_below.max(below);
    }

    /// Records that the batches after the snapshot could not be read. The read is retried before
    /// this broker becomes leader.
    pub fn on_replay_failed(&mut self) {
        self.invalidate_transactions();
        self.mark_damaged_below(Some(self.log_end_offset));
    }

    /// Returns whether producer state, transactions or leader epochs miss some batches of the log,
    /// and must be rebuilt.
    #[must_use]
    pub fn needs_state_rebuild(&self) -> bool {
        self.needs_state_rebuild
    }

    /// Forces producers whose last batches may be lost below `below` to start a new epoch.
    /// Accepting their retries could silently store duplicates.
    pub fn mark_producer_history_lost(&mut self, below: Offset, now_ms: i64) {
        self.replayed_end_offset = self.log_end_offset;
        self.producers.mark_batches_lost(below, now_ms);
    }

    /// Replays one batch. If it has a new leader epoch, that epoch starts at `begins_at`.
    fn replay(
        &mut self,
        batch: &BatchHeader,
        marker: Option<EndTxnMarker>,
        begins_at: Offset,
        now_ms: i64,
    ) {
        self.producers.replay(batch, marker, now_ms);
        self.transactions.replay(batch, marker);
        if self.leader_epochs.latest().is_none_or(|latest| latest < batch.leader_epoch) {
            self.leader_epochs.assign(batch.leader_epoch, begins_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{
        BATCH_HEADER_LEN, LeaderEpoch, ProducerId, batch_header::TRANSACTIONAL_BIT,
    };

    use super::*;
    use crate::{producer_state::AppendVerdict, tests::NO_MARKERS};

    fn batch(base_offset: i64, count: i32) -> BatchHeader {
        BatchHeader {
            base_offset: Offset(base_offset),
            last_offset_delta: count - 1,
            leader_epoch: LeaderEpoch(0),
            ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
        }
    }

    fn scanned(
        batches: &[BatchHeader],
        holes_below: i64,
        damaged_below: Option<i64>,
    ) -> ScannedBatches<'_> {
        let damaged_below = damaged_below.map(Offset);
        ScannedBatches {
            batches,
            markers: &NO_MARKERS,
            holes_below: Offset(holes_below),
            damaged_below,
        }
    }

    fn replica(log_end_offset: i64) -> Replica<u64, ()> {
        let log_end_offset = Offset(log_end_offset);
        Replica::restore(RecoveredLog { log_end_offset, ..RecoveredLog::default() })
    }

    #[test]
    fn a_log_may_start_inside_the_first_batch_of_a_leader_epoch() {
        let mut replica = replica(13);
        replica.leader_epochs.assign(LeaderEpoch(0), Offset(4));
        replica.leader_epochs.truncate_from_start(Offset(10)); // as when a snapshot is restored
        let header = BatchHeader { leader_epoch: LeaderEpoch(1), ..batch(8, 5) };
        assert_eq!(replica.replay_all(scanned(&[header], 0, None), Offset(10), 0), None);
        assert_eq!(replica.leader_epochs.epoch_of(Offset(10)), Some(LeaderEpoch(1)));
        assert_eq!(replica.leader_epochs.epoch_of(Offset(9)), None);
    }

    #[test]
    fn a_log_forgets_the_producers_of_a_snapshot_below_its_start() {
        for (is_tiered, log_start_offset, expected) in
            [(true, 5, 1), (true, 6, 0), (false, 5, 1), (false, 6, 0)]
        {
            let mut snapshot = PartitionSnapshot::default();
            snapshot.replay(&batch(0, 5), None, 0);
            let replica: Replica<(), ()> = Replica::restore(RecoveredLog {
                log_start_offset: Offset(log_start_offset),
                log_end_offset: Offset(10),
                snapshot: Some((Offset(5), snapshot)),
                is_tiered,
                ..RecoveredLog::default()
            });
            assert_eq!(replica.producers().len(), expected, "{is_tiered}, {log_start_offset}");
        }
    }

    #[test]
    fn a_rebuild_without_a_snapshot_keeps_the_producers_of_deleted_records() {
        let deleted = batch(0, 5);
        let truncated = BatchHeader { producer_id: ProducerId(1), ..batch(5, 5) };
        let mut follower = replica(10);
        follower.replay_all(scanned(&[deleted, truncated], 0, None), Offset(0), 0);
        let end = Offset(5);
        assert!(follower.on_truncated(end, end));
        let log = RecoveredLog { log_start_offset: end, log_end_offset: end, ..Default::default() };
        follower.adopt_rebuilt_state(Replica::restore(log));
        let original = AppendVerdict::Duplicate {
            base_offset: Offset(0),
            last_offset: Offset(4),
            timestamp: 0,
        };
        assert_eq!(follower.producers().check(&deleted, 0), Ok(original));
        assert_eq!(follower.producers().len(), 1);
    }

    #[test]
    fn a_snapshot_at_the_log_start_and_a_replay_keep_deleted_producers_through_a_truncation() {
        let of =
            |id, base_offset| BatchHeader { producer_id: ProducerId(id), ..batch(base_offset, 5) };
        let batches = [of(0, 0), of(1, 5), of(2, 10)];
        // The second start is inside a batch.
        for start in [5, 7].map(Offset) {
            let mut leader = replica(15);
            leader.replay_all(scanned(&batches, 0, None), Offset(0), 0);
            let (offset, bytes) = leader.snapshot_below(start, 0).expect("the state is complete");
            assert_eq!(offset, start);
            let mut truncated: Replica<u64, ()> = Replica::restore(RecoveredLog {
                log_start_offset: start,
                log_end_offset: Offset(10),
                snapshot: Some((offset, PartitionSnapshot::decode(&bytes).unwrap())),
                ..RecoveredLog::default()
            });
            assert_eq!(truncated.replay_all(scanned(&batches[1..2], 0, None), start, 0), None);
            let is_new =
                batches.map(|it| truncated.producers().check(&it, 0) == Ok(AppendVerdict::Append));
            assert_eq!(is_new, [false, false, true]);
            assert_eq!(truncated.leader_epochs.epoch_of(start), Some(LeaderEpoch(0)));
        }
    }

    #[test]
    fn a_snapshot_at_any_offset_and_a_replay_leave_each_transaction_open() {
        // The first producer has more batches than are tracked.
        let writes = [(0, 0), (1, 0), (0, 1), (0, 2), (0, 3), (0, 4), (2, 0), (0, 5), (0, 6)];
        let batches = Vec::from_iter((0..).zip(writes).map(|(index, (id, number))| BatchHeader {
            attributes: TRANSACTIONAL_BIT,
            producer_id: ProducerId(id),
            base_sequence: 3 * number,
            ..batch(3 * index, 3)
        }));
        let end = batches[batches.len() - 1].next_offset();
        for start in (1..=end.0).map(Offset) {
            let mut leader = replica(end.0);
            leader.replay_all(scanned(&batches, 0, None), Offset(0), 0);
            let (offset, bytes) = leader.snapshot_below(start, 0).expect("the state is complete");
            let mut restarted: Replica<u64, ()> = Replica::restore(RecoveredLog {
                log_start_offset: start,
                log_end_offset: end,
                snapshot: Some((offset, PartitionSnapshot::decode(&bytes).unwrap())),
                ..RecoveredLog::default()
            });
            assert_eq!(restarted.replay_all(scanned(&batches, 0, None), start, 0), None);
            assert_eq!(restarted.transactions.open().count(), 3, "{start}");
            for open in restarted.transactions.open() {
                let is_kept = |it: &&BatchHeader| {
                    it.producer_id == open.producer.id && it.next_offset() > start
                };
                let first_kept = batches.iter().find(is_kept).map_or(end, |it| it.base_offset);
                assert!(open.first_offset <= first_kept, "{start}: {open:?}");
            }
        }
    }

    #[test]
    fn the_last_deleted_epoch_survives_restarts_unless_the_snapshot_ends_below_it() {
        let restart = |replica: &mut Replica<u64, ()>, log_start_offset| -> Replica<u64, ()> {
            let (offset, bytes) = replica.snapshot(0).expect("the state is complete");
            Replica::restore(RecoveredLog {
                log_start_offset,
                log_end_offset: offset.max(log_start_offset),
                snapshot: Some((offset, PartitionSnapshot::decode(&bytes).unwrap())),
                ..RecoveredLog::default()
            })
        };
        let two_epochs = || {
            let mut replica = replica(10);
            let later = BatchHeader { leader_epoch: LeaderEpoch(3), ..batch(5, 5) };
            replica.replay_all(scanned(&[batch(0, 5), later], 0, None), Offset(0), 0);
            replica
        };
        for (start, expected) in
            [(0, None), (3, Some(0)), (5, Some(0)), (7, Some(3)), (10, Some(3))]
        {
            let (mut replica, start) = (two_epochs(), Offset(start));
            let _ = replica.on_log_start(start);
            for _ in 0..2 {
                replica = restart(&mut replica, start);
                assert_eq!(replica.epoch_before(start), expected.map(LeaderEpoch), "{start}");
                assert_eq!(replica.leader_epochs.epoch_of(start.plus(-1)), None, "{start}");
            }
        }
        assert_eq!(restart(&mut two_epochs(), Offset(11)).epoch_before(Offset(11)), None);
    }

    #[test]
    fn missing_batches_after_a_snapshot_are_detected() {
        let (a, b, c) = (batch(10, 5), batch(15, 5), batch(20, 5));
        for (batches, from, lost) in [
            (&[a, b, c][..], 10, None),
            (&[a, b, c], 12, None), // the log starts inside a batch
            (&[a, c], 10, Some(20)),
            (&[b, c], 10, Some(15)),
            (&[a, b], 10, Some(25)),
            (&[], 10, Some(25)),
        ] {
            let noticed = replica(25).replay_all(scanned(batches, 0, None), Offset(from), 0);
            assert_eq!(noticed, lost.map(Offset), "{batches:?} {from}");
        }
    }

    #[test]
    fn a_batch_that_the_wal_lost_between_compaction_gaps_is_detected() {
        let (mut replica, batches) = (replica(25), [batch(10, 5), batch(20, 5)]);
        replica.mark_damaged_below(Some(Offset(20)));
        let lost = replica.replay_all(scanned(&batches, 25, None), Offset(10), 0);
        assert_eq!(lost, Some(Offset(20)));
    }

    #[test]
    fn damage_at_the_end_of_a_log_may_hide_the_marker_of_an_open_transaction() {
        let open = [BatchHeader { attributes: TRANSACTIONAL_BIT, ..batch(10, 5) }];
        for (log_end_offset, damaged_below, is_complete) in
            [(15, None, true), (16, Some(16), false)]
        {
            let mut replica = replica(log_end_offset);
            replica.replay_all(scanned(&open, 0, damaged_below), Offset(10), 0);
            assert_eq!(replica.transactions().is_complete(), is_complete, "{damaged_below:?}");
        }
    }

    #[test]
    fn compaction_gaps_are_not_treated_as_damage() {
        let batches = [batch(10, 5), batch(20, 5)];
        for (holes_below, damaged_below, lost) in [
            (21, None, None),
            (20, None, None), // a follower's last gap ends exactly there
            (19, None, Some(20)),
            (0, None, Some(20)),
            (21, Some(18), Some(18)),
        ] {
            let found = scanned(&batches, holes_below, damaged_below);
            let noticed = replica(25).replay_all(found, Offset(10), 0);
            assert_eq!(noticed, lost.map(Offset), "{found:?}");
        }
    }
}
