//! Decides which batches of another replica may replace damaged ones, and restores the state that
//! the damage has hidden.

use std::ops::Range;

use tidelog_types::{BatchHeader, Entry, LeaderEpoch, Offset, transaction_messages::EndTxnMarker};

use super::{Replica, Role, follower_role::has_valid_offsets};

/// Committed batches that another replica has sent for a damaged range.
#[derive(Debug, Clone, Copy)]
pub struct OfferedBatches<'a> {
    /// Their headers.
    pub headers: &'a [BatchHeader],
    /// The sender's leader epoch at the offset after the range.
    pub epoch_at_end: Option<LeaderEpoch>,
    /// Whether the sender is in the ISR or ELR.
    pub is_in_sync: bool,
}

/// Whether offered batches are the ones that were damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfferVerdict {
    /// They are.
    Same,
    /// The sender is stale, and has other records at these offsets.
    Stale,
    /// They may be, or this replica is the stale one.
    Unproven,
}

impl<P, F> Replica<P, F> {
    /// Checks batches for the start of a damaged range.
    #[must_use]
    pub fn check_offer(&self, damaged: &Range<Offset>, offer: OfferedBatches<'_>) -> OfferVerdict {
        let OfferedBatches { headers, epoch_at_end, is_in_sync } = offer;
        let is_whole = |it: &BatchHeader| {
            has_valid_offsets(it)
                && it.records_count > it.last_offset_delta
                && it.base_offset < damaged.end
        };
        let fills_start = headers.iter().all(is_whole)
            && headers
                .first()
                .is_some_and(|it| (it.base_offset..it.next_offset()).contains(&damaged.start))
            && headers.is_sorted_by(|a, b| {
                a.next_offset() == b.base_offset && a.leader_epoch <= b.leader_epoch
            });
        if !fills_start {
            return OfferVerdict::Unproven;
        }
        let epoch_of = |offset| self.leader_epochs.epoch_of(offset);
        let agrees = |it: &BatchHeader| epoch_of(it.last_offset()) == Some(it.leader_epoch);
        let is_same = if self.skipped_below() > Some(damaged.start) {
            // The replay has only guessed these epochs. But two logs with the same epoch at one
            // offset are equal below it.
            let own = epoch_of(damaged.end).filter(|_| damaged.end < self.log_end_offset);
            let precedes = |epoch| {
                headers.iter().all(|it| (LeaderEpoch(0)..=epoch).contains(&it.leader_epoch))
            };
            (own == epoch_at_end && own.is_some_and(precedes))
                || (is_in_sync && headers.iter().all(agrees))
        } else if !is_in_sync && !agrees(&headers[0]) {
            return OfferVerdict::Stale;
        } else {
            headers.iter().all(agrees)
        };
        if is_same { OfferVerdict::Same } else { OfferVerdict::Unproven }
    }

    /// Prepares for these batches to become readable. If the replay has skipped them, they may
    /// belong to a transaction whose abort is unknown until the state is rebuilt.
    pub fn expect_repaired(&mut self, headers: &[BatchHeader]) {
        let Some(below) = self.skipped_below() else { return };
        if let Some(first) =
            headers.iter().find(|it| it.is_transactional() && it.base_offset < below)
        {
            self.transactions.mark_unknown(first.base_offset..below);
        }
    }

    /// Returns the offset below which the last replay has skipped unreadable batches.
    #[must_use]
    pub fn skipped_below(&self) -> Option<Offset> {
        self.producers.lost_below()
    }

    /// Returns whether the leader epochs from `offset` on come from batches that were readable.
    #[must_use]
    pub fn knows_epochs_from(&self, offset: Offset) -> bool {
        self.skipped_below() <= Some(offset) && !self.needs_state_rebuild
    }

    /// Records that a follower can't truncate within damage, because it has guessed the leader
    /// epochs there.
    pub fn on_truncation_refused(&mut self) {
        if let Role::Follower(follower) = &mut self.role {
            follower.cannot_truncate = true;
        }
    }

    /// Returns whether this follower can't match the leader's log without a new copy of it.
    #[must_use]
    pub fn cannot_truncate(&self) -> bool {
        matches!(&self.role, Role::Follower(it) if it.cannot_truncate && !it.is_matched)
    }

    /// Passes the log's damaged ranges to a leader. Call it before the ISR can shrink.
    pub fn on_damage(&mut self, ranges: &[Range<Offset>]) {
        let Role::Leader(leader) = &mut self.role else { return };
        let first = ranges.iter().find(|range| range.end > self.high_watermark);
        leader.uncommitted_damage = first.zip(ranges.last()).map(|(a, b)| a.start..b.end);
    }

    /// Records that the log has no damage left, if the state reflects all its batches.
    pub fn on_repaired(&mut self) {
        if self.skipped_below().is_none() && !self.needs_state_rebuild {
            self.damaged_below = None;
        }
    }

    /// Adopts the state from a replay of the repaired log, in any role. `appended` are the batches
    /// that a leader has appended since.
    pub fn adopt_repaired_state(
        &mut self,
        mut rebuilt: Replica<P, F>,
        appended: &[Entry],
        now_ms: i64,
    ) {
        assert!(!rebuilt.needs_state_rebuild, "a failed replay would replace the producer state");
        if let Some(leader) = self.leader()
            && rebuilt.leader_epochs.latest() < Some(leader.leader_epoch())
        {
            rebuilt.leader_epochs.truncate_from_end(leader.start_offset());
            rebuilt.leader_epochs.assign(leader.leader_epoch(), leader.start_offset());
        }
        for batch in appended {
            rebuilt.track_appended_batch(
                &batch.batch_header(),
                EndTxnMarker::in_batch(batch),
                now_ms,
            );
        }
        self.adopt_rebuilt_state(rebuilt);
        self.transactions.on_high_watermark(self.high_watermark);
        self.forget_deleted_transactions(self.durable_log_start);
        self.forget_source_producers();
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{BATCH_HEADER_LEN, batch_header::TRANSACTIONAL_BIT};

    use super::{OfferVerdict::*, *};
    use crate::RecoveredLog;

    /// Returns a batch of five records.
    fn batch(base: i64, epoch: i32) -> BatchHeader {
        BatchHeader {
            base_offset: Offset(base),
            last_offset_delta: 4,
            records_count: 5,
            leader_epoch: LeaderEpoch(epoch),
            ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
        }
    }

    /// Returns a replica with epoch 1 below offset 15, and then epoch 3.
    fn replica(has_skipped: bool) -> Replica<(), ()> {
        let log = RecoveredLog { log_end_offset: Offset(30), ..RecoveredLog::default() };
        let mut replica = Replica::restore(log);
        replica.leader_epochs.assign(LeaderEpoch(1), Offset(0));
        replica.leader_epochs.assign(LeaderEpoch(3), Offset(15));
        if has_skipped {
            replica.mark_producer_history_lost(Offset(20), 0);
        }
        replica
    }

    #[test]
    fn only_whole_batches_of_the_same_history_replace_damaged_ones() {
        let compacted = BatchHeader { records_count: 4, ..batch(10, 1) };
        for (has_skipped, headers, epoch_at_end, is_in_sync, expected) in [
            (false, &[batch(10, 1), batch(15, 3)][..], None, false, Same),
            (false, &[batch(8, 1)], None, false, Same),
            (false, &[batch(10, 2)], Some(2), false, Stale),
            (false, &[batch(10, 2)], Some(3), true, Unproven),
            (false, &[batch(10, 1), batch(15, 1)], None, false, Unproven),
            (false, &[], None, true, Unproven),
            (false, &[compacted], None, true, Unproven),
            (false, &[batch(15, 3)], None, true, Unproven),
            (false, &[batch(10, 1), batch(16, 3)], None, true, Unproven),
            (false, &[batch(10, 1), batch(15, 3), batch(20, 3)], None, true, Unproven),
            (true, &[batch(10, 2)], Some(3), false, Same),
            (true, &[batch(10, 4)], Some(3), true, Unproven),
            (true, &[batch(10, 1)], Some(1), false, Unproven),
            (true, &[batch(10, 1)], None, true, Same),
        ] {
            let epoch_at_end = epoch_at_end.map(LeaderEpoch);
            let offer = OfferedBatches { headers, epoch_at_end, is_in_sync };
            let verdict = replica(has_skipped).check_offer(&(Offset(10)..Offset(20)), offer);
            assert_eq!(verdict, expected, "{has_skipped} {offer:?}");
        }
    }

    #[test]
    fn a_skipped_transaction_is_unknown_until_the_state_is_rebuilt() {
        for has_skipped in [false, true] {
            let mut damaged = replica(has_skipped);
            damaged
                .expect_repaired(&[BatchHeader { attributes: TRANSACTIONAL_BIT, ..batch(10, 1) }]);
            assert_eq!(damaged.transactions.is_complete(), !has_skipped);
            assert_eq!(damaged.knows_epochs_from(Offset(10)), !has_skipped);
            damaged.adopt_repaired_state(replica(false), &[], 0);
            assert!(damaged.transactions.is_complete() && damaged.skipped_below().is_none());
        }
    }
}
