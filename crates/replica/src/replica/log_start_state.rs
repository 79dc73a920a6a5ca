//! The producers and open transactions that a follower copies when its log restarts at the leader's
//! log start. The deleted batches can't tell it, so it would store their retries again.

use tidelog_types::Offset;

use super::Replica;
use crate::{PartitionSnapshot, producer_state::ProducerState};

impl<P, F> Replica<P, F> {
    /// Returns whether the log is empty, and lacks the state of the batches before its start.
    #[must_use]
    pub fn lacks_log_start_state(&self) -> bool {
        self.lacks_state_at == Some(self.log_end_offset)
    }

    /// Returns the state from which a replay of the batches from `offset` on leads to this
    /// replica's producers and open transactions. Returns `None` if this replica doesn't know it.
    #[must_use]
    pub fn state_below(&self, offset: Offset) -> Option<PartitionSnapshot> {
        // A marker among unreadable batches may have ended a transaction that seems open.
        if offset > self.log_end_offset
            || self.needs_state_rebuild
            || !self.transactions.is_complete()
        {
            return None;
        }
        let producers = self.producers.below(offset);
        let transactions = self.transactions.open_below(offset, producers.last_marker_offset());
        Some(PartitionSnapshot { producers, transactions, ..PartitionSnapshot::default() })
    }

    /// Like [`Replica::state_below`], but `offset` may be inside a batch, which the replay then
    /// includes. So a transaction that may begin with that batch is left for the replay to open.
    pub(super) fn state_before_batch_at(&self, offset: Offset) -> Option<PartitionSnapshot> {
        let mut state = self.state_below(offset)?;
        let newest = state.transactions.open().max_by_key(|open| open.first_offset);
        if let Some(newest) = newest {
            let last_batch =
                |producers: &ProducerState| producers.last_batch_offset(newest.producer.id);
            let has_whole_batch = last_batch(&state.producers) >= Some(newest.first_offset);
            if !has_whole_batch && last_batch(&self.producers).is_some() {
                let last_marker = state.producers.last_marker_offset();
                state.transactions =
                    state.transactions.open_below(newest.first_offset, last_marker);
            }
        }
        Some(state)
    }

    /// Gives an empty log the state of the batches before its start.
    pub fn adopt_log_start_state(&mut self, state: &PartitionSnapshot) {
        // The state may be a peer's. Anything at or above the log end would fail a later replay.
        let end = self.log_end_offset;
        let producers = state.producers.below(end);
        self.transactions = state.transactions.open_below(end, producers.last_marker_offset());
        self.producers.replace(producers);
        self.producers.pin(&self.transactions);
        self.lacks_state_at = None;
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{
        BatchHeader, LeaderEpoch, ProducerEpoch, ProducerId,
        batch_header::TRANSACTIONAL_BIT,
        transaction_messages::{EndTxnMarker, TransactionResult},
    };

    use super::*;
    use crate::tests::batch;

    #[test]
    fn the_state_at_any_offset_and_the_later_batches_give_the_leaders_producers_and_transactions() {
        let commit =
            EndTxnMarker { result: TransactionResult::Commit, coordinator_epoch: LeaderEpoch(0) };
        // Producer 1 ends its first transaction, and the other two stay open.
        let writes =
            [(1, 0, None), (2, 0, None), (1, -1, Some(commit)), (1, 1, None), (2, 1, None)];
        let append = |replica: &mut Replica<u64, ()>, from: usize| {
            for &(producer_id, base_sequence, marker) in &writes[from..] {
                let header = BatchHeader {
                    attributes: TRANSACTIONAL_BIT,
                    producer_id: ProducerId(producer_id),
                    producer_epoch: ProducerEpoch(0),
                    base_sequence,
                    ..batch(replica.log_end_offset(), 1, LeaderEpoch(0))
                };
                replica.track_appended_batch(&header, marker, 0);
            }
        };
        let mut leader = Replica::default();
        append(&mut leader, 0);
        for start in 1..=writes.len() {
            let offset = Offset(start as i64);
            let mut follower = Replica::default();
            follower.on_reset(offset, offset);
            assert!(follower.lacks_log_start_state());
            let sent = leader.state_below(offset).expect("the leader has its state").encode();
            follower.adopt_log_start_state(&PartitionSnapshot::decode(&sent).unwrap());
            assert!(!follower.lacks_log_start_state());
            append(&mut follower, start);
            assert!(follower.active_producers(0).eq(leader.active_producers(0)), "{start}");
            assert!(follower.transactions.open().eq(leader.transactions.open()), "{start}");
        }
        assert_eq!(leader.state_below(Offset(6)), None);
    }
}
