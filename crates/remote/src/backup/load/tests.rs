//! Tests what a load appends to a model of a log, and that any leader can continue it.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use proptest::prelude::*;
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, ProducerId,
    batch_header::{CONTROL_BIT, TRANSACTIONAL_BIT},
    transaction_messages::TransactionResult::{Abort, Commit},
};

use super::*;
use crate::backup::examples::{EPOCH, copy, open, piece, producer, tiered_backup};

const POINT_MS: i64 = 500;
const BATCH_MS: i64 = 77;
const COORDINATOR_EPOCH: LeaderEpoch = LeaderEpoch(9);

/// A partition of a point.
#[derive(Debug, Default)]
struct Backup {
    copy: LogCopy,
    /// The batches outside of the gap.
    batches: Vec<Entry>,
    gap: Range<Offset>,
    /// The producer whose open transaction was decided to commit.
    committing: Option<i64>,
}

/// A replica's log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Log {
    start: Offset,
    batches: Vec<RestoredBatch>,
}

impl RestoreDecisions for &Backup {
    fn has_gaps(&self) -> bool {
        !self.gap.is_empty()
    }

    fn overlaps_gap(&self, offsets: &Range<Offset>) -> bool {
        self.gap.start.max(offsets.start) < self.gap.end.min(offsets.end)
    }

    fn spans_gap(&self, open: OpenTransaction, marker: Offset) -> bool {
        self.has_gaps() && open.first_offset < self.gap.start && self.gap.start < marker
    }

    fn outcome(&self, open: OpenTransaction) -> TransactionResult {
        if self.committing == Some(open.producer.id.0) { Commit } else { Abort }
    }
}

impl Backup {
    fn new(copy: LogCopy, batches: &[Entry]) -> Backup {
        Backup { copy, batches: batches.to_vec(), ..Backup::default() }
    }

    fn with_gap(self, gap: Range<i64>) -> Backup {
        Backup { gap: Offset(gap.start)..Offset(gap.end), ..self }
    }

    fn new_load(&self) -> PartitionLoad<'_, &Backup> {
        let source = LoadSource { copy: &self.copy, leader_epoch: EPOCH, time_ms: POINT_MS };
        PartitionLoad::new(source, self)
    }

    /// Performs at most `limit` actions of one load, and returns them.
    fn load_partly(&self, log: &mut Log, limit: usize) -> Vec<Action> {
        let mut load = self.new_load();
        let mut actions = Vec::new();
        let mut event = Event::Started;
        while actions.len() < limit {
            let action = load.on_event(event, &log.facts());
            actions.push(action.clone());
            event = Event::Done;
            match action {
                Action::ReadPiece(piece) => event = Event::PieceRead(self.batches_of(&piece)),
                Action::RestartLog(start) => *log = Log { start, batches: Vec::new() },
                Action::Append(batches) => log.batches.extend(batches),
                Action::AdvanceLogStart(start) => log.start = start,
                Action::ReleasePiece => {}
                Action::Lead { .. } | Action::RejectOutOfOrder { .. } => break,
            }
        }
        actions
    }

    fn load(&self, log: &mut Log) -> Vec<Action> {
        self.load_partly(log, 200)
    }

    fn loaded_batches(&self) -> Vec<RestoredBatch> {
        let mut log = Log::default();
        assert_eq!(self.load(&mut log).last(), Some(&Action::Lead { copy_end: self.copy.end }));
        log.batches
    }

    /// The first piece also has the batches below the copy's start.
    fn batches_of(&self, piece: &Piece) -> Vec<Entry> {
        let is_in_piece = |entry: &&Entry| {
            let last = entry.batch_header().next_offset().plus(-1);
            self.copy.pieces_from(last).first() == Some(piece)
        };
        self.batches.iter().filter(is_in_piece).cloned().collect()
    }
}

impl Log {
    fn with(start: i64, batches: &[Entry]) -> Log {
        Log { start: Offset(start), batches: copied(batches) }
    }

    fn facts(&self) -> LocalLog {
        let mut facts = LocalLog {
            start: self.start,
            end: self.start,
            last_epoch: LeaderEpoch::NONE,
            open_transactions: Vec::new(),
        };
        for batch in &self.batches {
            facts.end = batch.offsets().end;
            let transactions = &mut facts.open_transactions;
            match batch {
                RestoredBatch::Copied(entry) => {
                    let header = entry.batch_header();
                    let id = header.producer_id;
                    facts.last_epoch = header.leader_epoch;
                    if header.is_control() {
                        transactions.retain(|open| open.producer.id != id);
                    } else if header.is_transactional()
                        && transactions.iter().all(|open| open.producer.id != id)
                    {
                        transactions.push(open(id.0, header.base_offset.0));
                    }
                }
                RestoredBatch::Marker { producer, .. } => {
                    transactions.retain(|open| open.producer != *producer);
                }
                RestoredBatch::Empty { .. } => {}
            }
        }
        facts
    }
}

fn entry(offsets: Range<i64>, attributes: i16, producer_id: i64, records: Vec<u8>) -> Entry {
    let header = BatchHeader {
        base_offset: Offset(offsets.start),
        last_offset_delta: (offsets.end - offsets.start - 1) as i32,
        leader_epoch: EPOCH,
        attributes,
        max_timestamp: BATCH_MS,
        producer_id: ProducerId(producer_id),
        producer_epoch: producer(producer_id).epoch,
        ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
    };
    Entry { header: header.encode(), records: Bytes::from(records) }
}

fn batch(offsets: Range<i64>) -> Entry {
    entry(offsets, 0, -1, Vec::new())
}

fn transactional(offset: i64, producer_id: i64) -> Entry {
    entry(offset..offset + 1, TRANSACTIONAL_BIT, producer_id, Vec::new())
}

fn commit_marker(offset: i64, producer_id: i64) -> Entry {
    let marker = EndTxnMarker { result: Commit, coordinator_epoch: COORDINATOR_EPOCH };
    let record = [&[32, 0, 0, 0, 8][..], &marker.key(), &[12], &marker.value(), &[0]].concat();
    entry(offset..offset + 1, TRANSACTIONAL_BIT | CONTROL_BIT, producer_id, record)
}

fn copied(batches: &[Entry]) -> Vec<RestoredBatch> {
    batches.iter().cloned().map(RestoredBatch::Copied).collect()
}

fn append(batches: &[Entry]) -> Action {
    Action::Append(copied(batches))
}

fn lead(copy_end: i64) -> Action {
    Action::Lead { copy_end: Offset(copy_end) }
}

fn empty(offset: i64, leader_epoch: i32) -> RestoredBatch {
    RestoredBatch::Empty { offset: Offset(offset), leader_epoch: LeaderEpoch(leader_epoch) }
}

/// Returns a marker that follows the point's batches.
fn final_marker(offset: i64, producer_id: i64, result: TransactionResult) -> RestoredBatch {
    RestoredBatch::Marker {
        offset: Offset(offset),
        leader_epoch: LeaderEpoch(1_000_003),
        producer: producer(producer_id),
        marker: EndTxnMarker { result, coordinator_epoch: LeaderEpoch::NONE },
        time_ms: POINT_MS,
    }
}

#[test]
fn a_load_appends_each_piece_and_only_then_leads() {
    let batches = [batch(0..2), batch(2..4), batch(6..8)]; // compaction has removed 4 and 5
    let expected = [
        Action::ReadPiece(piece(4)),
        append(&batches[..2]),
        Action::ReleasePiece,
        Action::ReadPiece(piece(8)),
        append(&batches[2..]),
        Action::ReleasePiece,
        lead(8),
    ];
    assert_eq!(Backup::new(copy(0, &[4, 8]), &batches).load(&mut Log::default()), expected);
}

#[test]
fn a_new_leader_continues_at_the_end_of_its_own_log() {
    let batches = [batch(0..4), batch(4..6), batch(6..8)];
    let backup = Backup::new(copy(0, &[4, 8]), &batches);
    let expected =
        [Action::ReadPiece(piece(8)), append(&batches[2..]), Action::ReleasePiece, lead(8)];
    assert_eq!(backup.load(&mut Log::with(0, &batches[..2])), expected);
}

#[test]
fn a_piece_without_a_needed_batch_is_skipped() {
    let batches = [batch(0..2), batch(4..8)];
    let actions = Backup::new(copy(0, &[4, 8]), &batches).load(&mut Log::with(0, &batches[..1]));
    assert_eq!(actions[..2], [Action::ReadPiece(piece(4)), Action::ReadPiece(piece(8))]);
}

#[test]
fn a_load_overwrites_no_live_record_and_ends_no_live_transaction() {
    let backup = Backup::new(copy(0, &[4]), &[batch(0..4)]);
    for start in [0, 5] {
        let mut log = Log::with(start, &[batch(0..4), transactional(4, 1), batch(5..9)]);
        assert_eq!(backup.load(&mut log), [lead(4)]);
    }
}

#[test]
fn a_log_starts_where_its_copy_does_and_has_its_first_batch_whole() {
    let restart = |offset| Action::RestartLog(Offset(offset));
    let advance = |offset| Action::AdvanceLogStart(Offset(offset));
    for (copy_start, log_start, first, before, after) in [
        (4, 0, 4, Some(restart(4)), None),
        (4, 4, 4, None, None),
        (3, 0, 4, Some(restart(3)), None), // compaction has removed the first batch
        (3, 3, 4, None, None),
        (5, 0, 4, Some(restart(4)), Some(advance(5))),
        (5, 4, 4, None, Some(advance(5))),
        (5, 5, 4, Some(restart(4)), Some(advance(5))),
        (4, 6, 4, Some(restart(4)), Some(advance(6))), // retention has raised the log's start
    ] {
        let batches = [batch(0..2), batch(first..8)];
        let mut expected = vec![Action::ReadPiece(piece(8))];
        expected.extend(before);
        expected.extend([append(&batches[1..]), Action::ReleasePiece]);
        expected.extend(after);
        expected.push(lead(8));
        let backup = Backup::new(copy(copy_start, &[8]), &batches);
        assert_eq!(
            backup.load(&mut Log::with(log_start, &[])),
            expected,
            "{copy_start} {log_start}"
        );
    }
}

#[test]
fn a_copy_without_batches_keeps_its_offsets() {
    let backup = Backup::new(copy(7, &[]), &[]);
    assert_eq!(backup.load(&mut Log::default()), [Action::RestartLog(Offset(7)), lead(7)]);
    assert_eq!(backup.load(&mut Log::with(7, &[])), [lead(7)]);
}

#[test]
fn batches_that_overlap_the_log_or_end_below_the_copy_are_an_error() {
    let rejected = |end| Some(Action::RejectOutOfOrder { log_end: Offset(end) });
    let overlapping = Backup::new(copy(0, &[8]), &[batch(2..8)]);
    assert_eq!(overlapping.load(&mut Log::with(0, &[batch(0..3)])).pop(), rejected(3));
    let short = Backup::new(copy(0, &[8]), &[batch(0..7)]);
    assert_eq!(short.load(&mut Log::default()).pop(), rejected(7));
}

#[test]
fn an_empty_batch_ends_each_gap_so_that_the_log_keeps_its_end_offset() {
    let whole = |offsets| RestoredBatch::Copied(batch(offsets));
    for (ends, gap, expected) in [
        (&[9][..], 0..3, vec![empty(2, 0), whole(3..6), whole(6..9)]),
        (&[9], 3..6, vec![whole(0..3), empty(5, 4), whole(6..9)]),
        (&[9], 6..9, vec![whole(0..3), whole(3..6), empty(8, 4)]),
        (&[3, 6, 9], 3..6, vec![whole(0..3), empty(5, 4), whole(6..9)]),
    ] {
        let intact = [0, 3, 6].into_iter().filter(|base| !gap.contains(base));
        let batches = Vec::from_iter(intact.map(|base| batch(base..base + 3)));
        assert_eq!(Backup::new(copy(0, ends), &batches).with_gap(gap).loaded_batches(), expected);
    }
}

#[test]
fn a_gap_that_follows_the_remote_log_has_its_leader_epoch() {
    let backup = Backup::new(tiered_backup(0, 6..9).copy, &[]).with_gap(6..9);
    assert_eq!(backup.loaded_batches(), [empty(8, 4)]);
}

#[test]
fn the_next_marker_of_a_transaction_that_is_open_at_a_gap_aborts() {
    let batches = [
        transactional(0, 1),
        transactional(2, 2),
        commit_marker(3, 2),
        commit_marker(4, 1),
        commit_marker(5, 3),
    ];
    let mut expected = copied(&batches);
    expected[3] = RestoredBatch::Marker {
        offset: Offset(4),
        leader_epoch: EPOCH,
        producer: producer(1),
        marker: EndTxnMarker { result: Abort, coordinator_epoch: COORDINATOR_EPOCH },
        time_ms: BATCH_MS,
    };
    expected.insert(1, empty(1, 4));
    assert_eq!(Backup::new(copy(0, &[6]), &batches).with_gap(1..2).loaded_batches(), expected);
}

#[test]
fn only_a_partition_with_gaps_splits_its_appends_at_markers() {
    let batches = [transactional(0, 1), batch(1..2), commit_marker(2, 1), batch(3..4)];
    let whole = Backup::new(copy(0, &[4]), &batches);
    assert_eq!(whole.load(&mut Log::default())[1], append(&batches));
    let actions = whole.with_gap(8..9).load(&mut Log::default());
    assert_eq!(actions[1..3], [append(&batches[..2]), append(&batches[2..])]);
}

#[test]
fn an_open_transaction_commits_only_if_it_was_decided_and_spans_no_gap() {
    let batches = [transactional(0, 1), transactional(2, 2)];
    for (committing, gap, results) in [
        (1, 0..0, [Commit, Abort]),
        (2, 0..0, [Abort, Commit]),
        (1, 1..2, [Abort, Abort]),
        (2, 1..2, [Abort, Commit]),
    ] {
        let backup = Backup::new(copy(0, &[3]), &batches).with_gap(gap);
        let loaded = Backup { committing: Some(committing), ..backup }.loaded_batches();
        let markers = [final_marker(3, 1, results[0]), final_marker(4, 2, results[1])];
        assert_eq!(loaded[loaded.len() - 2..], markers);
    }
}

#[test]
fn an_action_that_would_destroy_records_fails_the_assertion() {
    let backup = Backup::new(copy(0, &[8]), &[]);
    let with_records = |end| Log::with(2, &[batch(2..end)]);
    for (action, log, is_allowed) in [
        (Action::RestartLog(Offset(5)), with_records(5), true),
        (Action::RestartLog(Offset(4)), with_records(5), false),
        (Action::RestartLog(Offset(4)), Log::with(5, &[]), true),
        (append(&[batch(5..6)]), with_records(5), true),
        (append(&[batch(4..6)]), with_records(5), false),
        (Action::AdvanceLogStart(Offset(8)), with_records(12), true),
        (Action::AdvanceLogStart(Offset(9)), with_records(12), false),
        (lead(8), with_records(8), true),
        (lead(8), with_records(7), false),
    ] {
        let check = || backup.new_load().check_invariants(&action, &log.facts());
        assert_eq!(catch_unwind(AssertUnwindSafe(check)).is_ok(), is_allowed, "{action:?} {log:?}");
    }
}

proptest! {
    /// Each leader dies after some actions, and its successor lacks some of the last batches.
    #[test]
    fn every_sequence_of_leaders_loads_the_same_log(
        kinds in prop::collection::vec((0..5_i64, any::<bool>()), 1..20),
        gap in (0..20_i64, 0..4_i64),
        leaders in prop::collection::vec((1..8_usize, 0..3_usize), 0..10),
    ) {
        let gap = gap.0..gap.0 + gap.1;
        let mut batches = Vec::new();
        let mut ends = Vec::new();
        for (offset, &(kind, ends_piece)) in (0..).zip(&kinds) {
            if !gap.contains(&offset) {
                batches.push(match kind {
                    0 => batch(offset..offset + 1),
                    1 | 2 => transactional(offset, kind),
                    _ => commit_marker(offset, kind - 2),
                });
            }
            if ends_piece || offset + 1 == kinds.len() as i64 {
                ends.push(offset + 1);
            }
        }
        let backup = Backup::new(copy(0, &ends), &batches).with_gap(gap);
        let backup = Backup { committing: Some(1), ..backup };
        let mut log = Log::default();
        for (actions, lost) in leaders {
            backup.load_partly(&mut log, actions);
            log.batches.truncate(log.batches.len().saturating_sub(lost));
        }
        prop_assert_eq!(backup.load(&mut log).pop(), Some(lead(kinds.len() as i64)));
        prop_assert_eq!(log.facts().open_transactions, []);
        prop_assert_eq!(log.batches, backup.loaded_batches());
    }
}
