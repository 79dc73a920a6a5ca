//! A leader's load of one restored partition, which comes before it serves any client.
//!
//! The states, in order:
//! 1. For each piece of the copy that ends above the log: `Reading`, then `Appending`.
//! 2. `SkippingToStart`, if the copy has no batch: the log restarts at the copy's start.
//! 3. `AdvancingLogStart`, if the first batch begins below the copy's start.
//! 4. `EndingTransactions`: each transaction that is open in the point gets its marker.
//! 5. `Ended`: the leader epoch begins.
//!
//! Only the log is durable. After a failure, a restart or an election, the leader begins again at
//! the end of its own log. Every replica would append the same batches at the same offsets, so any
//! elected replica can continue. If the log is loaded already, the load appends nothing.
//!
//! A *gap* is a range of damaged records that the restore leaves out.

use std::{collections::VecDeque, mem, ops::Range};

use tidelog_types::{
    Entry, LeaderEpoch, Offset,
    transaction_messages::{EndTxnMarker, OpenTransaction, ProducerIdAndEpoch, TransactionResult},
};

use crate::log_copy::{LogCopy, Piece};

/// One load of a partition, in one leader epoch.
#[derive(Debug)]
pub struct PartitionLoad<'a, D> {
    source: LoadSource<'a>,
    decisions: D,
    /// The log start offset after the load. Retention may have raised it above the copy's.
    start: Offset,
    /// The pieces that are not read yet.
    unread: &'a [Piece],
    state: LoadState,
}

/// What the restore point has of a partition.
#[derive(Debug, Clone, Copy)]
pub struct LoadSource<'a> {
    /// Its records.
    pub copy: &'a LogCopy,
    /// The highest leader epoch of its topic.
    pub leader_epoch: LeaderEpoch,
    /// The time of the point.
    pub time_ms: i64,
}

/// What the metadata has fixed for a partition before its load, so that all replicas agree.
pub trait RestoreDecisions {
    /// Returns whether the partition has any gap.
    fn has_gaps(&self) -> bool;
    /// Returns whether any of these offsets is in a gap.
    fn overlaps_gap(&self, offsets: &Range<Offset>) -> bool;
    /// Returns whether a gap begins between a transaction's first record and this marker.
    fn spans_gap(&self, open: OpenTransaction, marker: Offset) -> bool;
    /// Returns what the point's coordinator had decided about a transaction without a marker.
    fn outcome(&self, open: OpenTransaction) -> TransactionResult;
}

/// The leader's log at the time of an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalLog {
    /// The log start offset.
    pub start: Offset,
    /// The log end offset.
    pub end: Offset,
    /// The leader epoch of the last batch, or [`LeaderEpoch::NONE`].
    pub last_epoch: LeaderEpoch,
    /// The transactions without a marker, in an order that all replicas share.
    pub open_transactions: Vec<OpenTransaction>,
}

/// The action that is in flight.
#[derive(Debug)]
enum LoadState {
    NotStarted,
    Reading {
        piece: Piece,
    },
    /// `pending` has the piece's batches that follow the action in flight.
    Appending {
        pending: VecDeque<RestoredBatch>,
    },
    BetweenPieces,
    SkippingToStart,
    AdvancingLogStart,
    EndingTransactions,
    Ended,
}

/// What the leader must do next. The result is [`Event::Done`] unless another one is named. If an
/// action fails, the load ends, and a new one begins after a backoff.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Read the batches of this piece, without those in gaps. The result is [`Event::PieceRead`].
    ReadPiece(Piece),
    /// Empty the log, and restart it at this offset.
    RestartLog(Offset),
    /// Append these batches.
    Append(Vec<RestoredBatch>),
    /// Free the memory of the piece, whose batches are all appended.
    ReleasePiece,
    /// Raise the log start offset, once the log is durable up to there.
    AdvanceLogStart(Offset),
    /// Begin the leader epoch. The load has ended.
    Lead {
        /// The end of the copy, which the log has reached.
        copy_end: Offset,
    },
    /// Report that the point's batches don't continue the log. The load has ended.
    RejectOutOfOrder {
        /// The log end offset.
        log_end: Offset,
    },
}

/// The start of a load, or the result of an [`Action`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The load begins.
    Started,
    /// The action has succeeded.
    Done,
    /// A piece has these batches.
    PieceRead(Vec<Entry>),
}

/// A batch of a restored log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoredBatch {
    /// A batch of the point, with its offsets and its leader epoch.
    Copied(Entry),
    /// A batch without records that ends a gap, so that no offset is used again.
    Empty {
        /// Its only offset.
        offset: Offset,
        /// The leader epoch of the previous batch.
        leader_epoch: LeaderEpoch,
    },
    /// A marker that the point lacks, or has with another result.
    Marker {
        /// Its offset.
        offset: Offset,
        /// Its leader epoch.
        leader_epoch: LeaderEpoch,
        /// The transaction's producer.
        producer: ProducerIdAndEpoch,
        /// Its record.
        marker: EndTxnMarker,
        /// Its timestamp.
        time_ms: i64,
    },
}

impl<'a, D: RestoreDecisions> PartitionLoad<'a, D> {
    /// Creates a load that waits for [`Event::Started`].
    pub fn new(source: LoadSource<'a>, decisions: D) -> PartitionLoad<'a, D> {
        let start = source.copy.start;
        PartitionLoad { source, decisions, start, unread: &[], state: LoadState::NotStarted }
    }

    /// Takes the result of the last action and the log after it, and returns the next action.
    pub fn on_event(&mut self, event: Event, log: &LocalLog) -> Action {
        use LoadState::*;
        let action = match (mem::replace(&mut self.state, Ended), event) {
            (NotStarted, Event::Started) => {
                self.start = self.start.max(log.start);
                self.unread = self.source.copy.pieces_from(log.end);
                self.read_next_piece(log)
            }
            (Reading { piece }, Event::PieceRead(entries)) => self.on_piece(&piece, entries, log),
            (Appending { pending }, Event::Done) => self.append_pending(pending, log),
            (BetweenPieces, Event::Done) => self.read_next_piece(log),
            (SkippingToStart, Event::Done) => self.advance_log_start(log),
            (AdvancingLogStart, Event::Done) => self.end_transactions(log),
            (EndingTransactions, Event::Done) => Action::Lead { copy_end: self.source.copy.end },
            (state, event) => panic!("a load in {state:?} got {event:?}"),
        };
        self.check_invariants(&action, log);
        action
    }

    /// Asserts that the next action overwrites and deletes no live record. The records that clients
    /// have written are at or above the end of the copy.
    pub fn check_invariants(&self, action: &Action, log: &LocalLog) {
        let copy_end = self.source.copy.end;
        match action {
            Action::RestartLog(offset) => {
                let keeps_records = log.is_empty() || log.end <= *offset;
                assert!(keeps_records, "a restart at {offset} would discard records of {log:?}");
            }
            Action::Append(batches) => {
                let first = batches.first().expect("an append must have a batch").offsets().start;
                assert!(first >= log.end, "a batch at {first} would overwrite records of {log:?}");
            }
            Action::AdvanceLogStart(offset) => {
                assert!(*offset <= copy_end, "a log start at {offset} would delete live records");
            }
            Action::Lead { .. } => {
                assert!(
                    log.end >= copy_end,
                    "clients would write to the restored offsets: {log:?}"
                );
            }
            Action::ReadPiece(_) | Action::ReleasePiece | Action::RejectOutOfOrder { .. } => {}
        }
    }

    fn read_next_piece(&mut self, log: &LocalLog) -> Action {
        if let Some((&piece, later)) = self.unread.split_first() {
            self.unread = later;
            self.enter(LoadState::Reading { piece }, Action::ReadPiece(piece))
        } else if log.end < self.start {
            self.enter(LoadState::SkippingToStart, Action::RestartLog(self.start))
        } else {
            self.advance_log_start(log)
        }
    }

    fn on_piece(&mut self, piece: &Piece, entries: Vec<Entry>, log: &LocalLog) -> Action {
        let mut pending = self.with_gaps_ended(piece, entries, log);
        let needed_from = log.end.max(self.start);
        let skipped = pending.partition_point(|batch| batch.offsets().end <= needed_from);
        pending.drain(..skipped);
        let Some(first) = pending.front() else { return self.read_next_piece(log) };

        // The log may start inside a batch, which it then has whole.
        let first_offset = first.offsets().start;
        let restart_at = self.start.min(first_offset);
        let ends_below_start = log.end < restart_at;
        let starts_inside_batch = log.is_empty() && first_offset < log.end;
        if ends_below_start || starts_inside_batch {
            return self.enter(LoadState::Appending { pending }, Action::RestartLog(restart_at));
        }
        self.append_pending(pending, log)
    }

    /// Returns the batches of a piece, with an empty one at the end of each gap.
    fn with_gaps_ended(
        &self,
        piece: &Piece,
        entries: Vec<Entry>,
        log: &LocalLog,
    ) -> VecDeque<RestoredBatch> {
        let copy = self.source.copy;
        let remote_epoch = match copy.remote.unwrap_or_default().records {
            Some(records) => records.last_epoch,
            None => LeaderEpoch(0),
        };
        let mut last_epoch = log.last_epoch.max(remote_epoch);
        let mut end = copy.offsets_of(piece).start;
        let mut batches = VecDeque::new();
        for entry in entries {
            let header = entry.batch_header();
            batches.extend(self.end_of_gap(end..header.base_offset, last_epoch));
            batches.push_back(RestoredBatch::Copied(entry));
            end = header.next_offset();
            last_epoch = header.leader_epoch;
        }
        batches.extend(self.end_of_gap(end..piece.end, last_epoch));
        batches
    }

    /// Returns the empty batch for offsets that have no batch, unless only compaction caused that.
    fn end_of_gap(
        &self,
        offsets: Range<Offset>,
        leader_epoch: LeaderEpoch,
    ) -> Option<RestoredBatch> {
        let is_gap = self.decisions.overlaps_gap(&offsets);
        is_gap.then(|| RestoredBatch::Empty { offset: offsets.end.plus(-1), leader_epoch })
    }

    /// With gaps, each append ends before a marker, whose result depends on the log up to there.
    fn append_pending(&mut self, mut pending: VecDeque<RestoredBatch>, log: &LocalLog) -> Action {
        let Some(first) = pending.pop_front() else {
            return self.enter(LoadState::BetweenPieces, Action::ReleasePiece);
        };
        if first.offsets().start < log.end {
            return Action::RejectOutOfOrder { log_end: log.end };
        }
        let mut count = pending.len();
        if self.decisions.has_gaps() {
            count = pending.iter().take_while(|batch| batch.copied_marker().is_none()).count();
        }
        let mut batches = vec![self.abort_across_gap(first, log)];
        batches.extend(pending.drain(..count));
        self.enter(LoadState::Appending { pending }, Action::Append(batches))
    }

    /// Turns a marker into an abort if its transaction began before a gap. The gap may have had
    /// that transaction's own abort marker, and this one is then of a later transaction.
    fn abort_across_gap(&self, batch: RestoredBatch, log: &LocalLog) -> RestoredBatch {
        let RestoredBatch::Copied(entry) = &batch else { return batch };
        let Some(marker) = batch.copied_marker() else { return batch };
        let header = entry.batch_header();
        let is_ended = |open: &&OpenTransaction| open.producer.id == header.producer_id;
        let Some(&open) = log.open_transactions.iter().find(is_ended) else { return batch };
        if !self.decisions.spans_gap(open, header.base_offset) {
            return batch;
        }
        RestoredBatch::Marker {
            offset: header.base_offset,
            leader_epoch: header.leader_epoch,
            producer: ProducerIdAndEpoch { id: header.producer_id, epoch: header.producer_epoch },
            marker: EndTxnMarker { result: TransactionResult::Abort, ..marker },
            time_ms: header.max_timestamp,
        }
    }

    fn advance_log_start(&mut self, log: &LocalLog) -> Action {
        if log.end < self.source.copy.end {
            Action::RejectOutOfOrder { log_end: log.end }
        } else if log.start < self.start {
            self.enter(LoadState::AdvancingLogStart, Action::AdvanceLogStart(self.start))
        } else {
            self.end_transactions(log)
        }
    }

    /// Every replica would write the same markers, in an epoch that no leader has had.
    fn end_transactions(&mut self, log: &LocalLog) -> Action {
        let LoadSource { copy, leader_epoch, time_ms } = self.source;
        let leader_epoch = LeaderEpoch(leader_epoch.0.saturating_add(LeaderEpoch::JUMP) - 1);
        // The other transactions are those of this cluster's clients.
        let restored = log.open_transactions.iter().filter(|open| open.first_offset < copy.end);
        let mut markers = Vec::new();
        for (&open, offset) in restored.zip(log.end.0..) {
            let result = if self.decisions.spans_gap(open, copy.end) {
                TransactionResult::Abort
            } else {
                self.decisions.outcome(open)
            };
            markers.push(RestoredBatch::Marker {
                offset: Offset(offset),
                leader_epoch,
                producer: open.producer,
                marker: EndTxnMarker { result, coordinator_epoch: LeaderEpoch::NONE },
                time_ms,
            });
        }
        if markers.is_empty() {
            return Action::Lead { copy_end: copy.end };
        }
        self.enter(LoadState::EndingTransactions, Action::Append(markers))
    }

    fn enter(&mut self, state: LoadState, action: Action) -> Action {
        self.state = state;
        action
    }
}

impl LocalLog {
    fn is_empty(&self) -> bool {
        self.start == self.end
    }
}

impl RestoredBatch {
    fn offsets(&self) -> Range<Offset> {
        match self {
            RestoredBatch::Copied(entry) => {
                let header = entry.batch_header();
                header.base_offset..header.next_offset()
            }
            RestoredBatch::Empty { offset, .. } | RestoredBatch::Marker { offset, .. } => {
                *offset..offset.plus(1)
            }
        }
    }

    fn copied_marker(&self) -> Option<EndTxnMarker> {
        match self {
            RestoredBatch::Copied(entry) => EndTxnMarker::in_batch(entry),
            RestoredBatch::Empty { .. } | RestoredBatch::Marker { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests;
