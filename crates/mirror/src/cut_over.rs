//! The second step of a promotion: each leader aborts its open transactions, waits until its log
//! is committed, and reports the end. The partition is writable once the controller has stored it.
//!
//! The step follows from the log alone, in which nothing but abort markers is appended now. So a
//! new leader, or a restarted one, continues where its own log stands, and repeats a report that
//! the metadata lacks. The controller ignores the report of an earlier leader epoch.

use tidelog_types::{
    LeaderEpoch, Offset,
    transaction_messages::{EndTxnMarker, ProducerIdAndEpoch, TransactionResult},
};

/// The marker with which a mirror aborts a transaction. No coordinator has that epoch.
pub const OWN_ABORT: EndTxnMarker =
    EndTxnMarker { result: TransactionResult::Abort, coordinator_epoch: LeaderEpoch::NONE };
/// The most transactions that one append aborts.
const ABORTS_MAX: usize = 1000;

/// A leader's log whose promotion has begun, and that has no cut-over offset yet.
#[derive(Debug, Clone, Copy)]
pub struct PromotingLog {
    /// The log end offset.
    pub end_offset: Offset,
    /// The high watermark.
    pub high_watermark: Offset,
    /// The number of open transactions.
    pub open_transactions: usize,
}

/// What the leader of a [`PromotingLog`] does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CutOverStep {
    /// Append abort markers for this many of the oldest open transactions.
    AbortTransactions(usize),
    /// Wait for the followers. An election could still lower the log end.
    AwaitReplication,
    /// Report this cut-over offset to the controller.
    Report(Offset),
}

/// A transaction that is open in a copy.
#[derive(Debug, Clone, Copy)]
pub struct OpenTransaction {
    /// Its producer at the source.
    pub producer: ProducerIdAndEpoch,
    /// The offset of its first record.
    pub first_offset: Offset,
}

/// An [`OWN_ABORT`] marker to append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortMarker {
    /// The producer whose transaction it ends.
    pub producer: ProducerIdAndEpoch,
    /// The marker's offset.
    pub offset: Offset,
}

impl PromotingLog {
    /// Decides the next step.
    #[must_use]
    pub fn next_step(self) -> CutOverStep {
        if self.open_transactions > 0 {
            return CutOverStep::AbortTransactions(self.open_transactions.min(ABORTS_MAX));
        }
        if self.high_watermark != self.end_offset {
            return CutOverStep::AwaitReplication;
        }
        CutOverStep::Report(self.end_offset)
    }
}

/// Returns the markers that abort the `count` oldest transactions, from the log end offset on.
#[must_use]
pub fn abort_oldest(
    mut open: Vec<OpenTransaction>,
    count: usize,
    end_offset: Offset,
) -> Vec<AbortMarker> {
    open.sort_by_key(|transaction| transaction.first_offset);
    let mut markers = Vec::new();
    for (index, transaction) in (0..).zip(open.into_iter().take(count)) {
        markers
            .push(AbortMarker { producer: transaction.producer, offset: end_offset.plus(index) });
    }
    markers
}

#[cfg(test)]
mod tests {
    use tidelog_types::{ProducerEpoch, ProducerId};

    use super::*;

    #[test]
    fn a_leader_reports_its_end_only_once_that_is_committed_and_no_transaction_is_open() {
        for (high_watermark, open_transactions, expected) in [
            (10, 1, CutOverStep::AbortTransactions(1)),
            (9, 1001, CutOverStep::AbortTransactions(1000)),
            (9, 0, CutOverStep::AwaitReplication),
            (10, 0, CutOverStep::Report(Offset(10))),
        ] {
            let high_watermark = Offset(high_watermark);
            let log = PromotingLog { end_offset: Offset(10), high_watermark, open_transactions };
            assert_eq!(log.next_step(), expected, "{log:?}");
        }
    }

    #[test]
    fn a_gap_of_fewer_offsets_than_open_transactions_aborts_only_the_oldest() {
        let producer = |id| ProducerIdAndEpoch { id: ProducerId(id), epoch: ProducerEpoch(0) };
        let open =
            |id, first| OpenTransaction { producer: producer(id), first_offset: Offset(first) };
        let markers = abort_oldest(vec![open(1, 8), open(2, 3), open(3, 5)], 2, Offset(10));
        let expected = [
            AbortMarker { producer: producer(2), offset: Offset(10) },
            AbortMarker { producer: producer(3), offset: Offset(11) },
        ];
        assert_eq!(markers, expected);
    }
}
