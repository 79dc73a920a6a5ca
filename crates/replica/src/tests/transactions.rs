//! Tests of a replica's transactions: the aborts of a fetch, snapshots, and unknown outcomes.

use std::collections::BTreeMap;

use tidelog_types::{
    BatchHeader, LeaderEpoch, Offset, ProducerEpoch, ProducerId,
    batch_header::{CONTROL_BIT, TRANSACTIONAL_BIT},
    mirror::{CutOver, MirrorPhase, PartitionMirror},
    transaction_messages::{
        EndTxnMarker,
        TransactionResult::{self, Abort, Commit},
    },
};

use super::batch;
use crate::{
    AppendVerdict, PartitionSnapshot, ProducerState, RecoveredLog, Replica, ScannedBatches,
    StableRange, UnknownTransactions, producer_state::EXPIRATION_MS,
};

/// A producer's batch, or its marker if there is a result.
type Write = (i64, Option<TransactionResult>);

/// Two aborts within a long transaction that is aborted too, a commit, and an open transaction.
const WRITES: [Write; 9] = [
    (1, None),
    (2, None),
    (2, Some(Abort)),
    (2, None),
    (2, Some(Abort)),
    (1, Some(Abort)),
    (2, None),
    (2, Some(Commit)),
    (3, None),
];

pub(super) fn header(
    offset: i64,
    (producer_id, result): Write,
) -> (BatchHeader, Option<EndTxnMarker>) {
    let header = BatchHeader {
        attributes: TRANSACTIONAL_BIT | if result.is_some() { CONTROL_BIT } else { 0 },
        producer_id: ProducerId(producer_id),
        producer_epoch: ProducerEpoch(0),
        base_sequence: if result.is_some() { -1 } else { 0 },
        ..batch(Offset(offset), 1, LeaderEpoch(0))
    };
    (header, result.map(|result| EndTxnMarker { result, coordinator_epoch: LeaderEpoch(7) }))
}

fn replayed(writes: &[Write]) -> PartitionSnapshot {
    let mut state = PartitionSnapshot::default();
    for (batch, marker) in (0..).zip(writes).map(|(offset, write)| header(offset, *write)) {
        state.producers.replay(&batch, marker, 0);
        state.transactions.replay(&batch, marker);
    }
    state
}

/// Returns a follower that has recovered [`WRITES`], of which one batch may be unreadable.
fn recovered(log: RecoveredLog, damaged: Option<i64>) -> Replica<u64, ()> {
    let end = Offset(WRITES.len() as i64);
    let from = log.log_start_offset;
    let mut replica =
        Replica::restore(RecoveredLog { log_end_offset: end, high_watermark: end, ..log });
    let readable = (0..).zip(WRITES).filter(|(offset, _)| Some(*offset) != damaged);
    let scanned: Vec<_> = readable.map(|(offset, write)| header(offset, write)).collect();
    let batches: Vec<_> = scanned.iter().map(|(batch, _)| *batch).collect();
    let markers: BTreeMap<_, _> = scanned
        .iter()
        .filter_map(|(batch, marker)| Some((batch.base_offset, (*marker)?)))
        .collect();
    let damaged_below = damaged.map(|offset| Offset(offset + 1));
    let holes_below = Offset::ZERO;
    let scanned =
        ScannedBatches { batches: &batches, markers: &markers, holes_below, damaged_below };
    replica.replay_all(scanned, from, 0);
    let _ = replica.follow(LeaderEpoch(1));
    replica
}

/// Returns the end of a range and the first offsets of its aborts.
fn summary(range: &StableRange) -> (i64, Vec<i64>) {
    (range.end_offset.0, range.aborts.iter().map(|abort| abort.first_offset.0).collect())
}

#[test]
fn a_fetch_lists_the_aborts_that_overlap_it_and_ends_early_if_they_are_too_many() {
    let transactions = replayed(&WRITES).transactions;
    for (from, upper, aborts_max, expected) in [
        (0, 8, 9, (8, vec![1, 3, 0])),
        (0, 1, 9, (1, vec![0])),
        (3, 8, 9, (8, vec![3, 0])),
        (5, 8, 9, (8, vec![0])),
        (6, 8, 9, (8, vec![])),
        (3, 3, 9, (3, vec![])),
        (0, 8, 1, (3, vec![1, 0])),
        (3, 8, 1, (5, vec![3, 0])),
        (0, 2, 2, (2, vec![1, 0])),
    ] {
        let range = transactions.stable_range(Offset(from), Offset(upper), aborts_max);
        assert_eq!(summary(&range), expected, "{from}..{upper}, {aborts_max}");
    }
}

#[test]
fn the_last_stable_offset_passes_a_transaction_when_the_high_watermark_passes_its_marker() {
    let transactions = replayed(&WRITES).transactions;
    let stable = (0..=9).map(|offset| transactions.last_stable_offset(Offset(offset)).0);
    assert_eq!(stable.collect::<Vec<_>>(), [0, 0, 0, 0, 0, 0, 6, 6, 8, 8]);
}

#[test]
fn a_producer_with_an_open_transaction_is_neither_evicted_nor_expired() {
    let mut producers = ProducerState::default();
    for (offset, write) in
        (0..).zip([(1, None), (2, None), (3, None), (2, Some(Commit)), (4, None)])
    {
        let (batch, marker) = header(offset, write);
        producers.replay(&batch, marker, offset);
    }
    let ids = |producers: &ProducerState| -> Vec<i64> {
        producers.active(2 * EXPIRATION_MS).map(|producer| producer.producer_id.0).collect()
    };
    assert_eq!(producers.evict(EXPIRATION_MS / 2), 1);
    assert_eq!((producers.len(), ids(&producers)), (3, vec![1, 3, 4]));
    let (batch, marker) = header(5, (3, Some(Abort)));
    producers.replay(&batch, marker, 5);
    assert_eq!((producers.expire(2 * EXPIRATION_MS), ids(&producers)), (1, vec![1, 4]));
}

#[test]
fn a_producer_of_which_only_a_marker_remains_continues_its_sequence() {
    let producers = replayed(&[(1, Some(Commit))]).producers;
    let next = BatchHeader { base_sequence: 7, ..header(1, (1, None)).0 };
    assert_eq!(producers.check(&next, 0), Ok(AppendVerdict::Append));
}

#[test]
fn a_snapshot_with_transactions_has_version_2_and_restores_them() {
    for len in 0..=WRITES.len() {
        let state = replayed(&WRITES[..len]);
        let bytes = state.encode();
        assert_eq!(bytes[5], if len == 0 { 1 } else { 2 });
        assert_eq!(PartitionSnapshot::decode(&bytes), Ok(state), "{len} batches");
    }
}

#[test]
fn version_2_matches_the_documented_layout() {
    let long = |value: i64| value.to_be_bytes();
    let body = [
        &[0, 0, 0, 0, 0, 0, 0, 1][..], // no leader epoch, one producer
        &long(9),
        &[0, 0],
        &long(0),
        &[1, 0, 0, 0, 0, 0, 0, 0, 0], // one batch: sequence 0, delta 0, offset 2, timestamp 0
        &[long(2), long(0)].concat(),
        &[1, 0, 0, 0, 7], // a marker: coordinator epoch 7, offset 1, timestamp 0
        &[long(1), long(0)].concat(),
        &long(3),
        &[&[0, 0, 0, 1][..], &long(9), &[0, 0], &long(2)].concat(), // open
        &[&[0, 0, 0, 1][..], &long(0), &long(1)].concat(),          // ended
        &[&[0, 0, 0, 1][..], &long(9), &long(0), &long(1), &long(2)].concat(), // aborted
        &[0, 0, 0, 0],                                              // no file of aborts
    ]
    .concat();
    assert_eq!(replayed(&[(9, None), (9, Some(Abort)), (9, None)]).encode()[10..], body);
}

#[test]
fn damage_stops_compaction_and_the_reads_whose_outcome_it_may_hide() {
    let read = |replica: &Replica<u64, ()>, from| {
        replica.stable_range(Offset(from), Offset(9)).map(|range| summary(&range))
    };
    // The lost batch is the abort marker at offset 2.
    let mut replica = recovered(RecoveredLog::default(), Some(2));
    assert_eq!(read(&replica, 1), Err(UnknownTransactions));
    assert_eq!(read(&replica, 3), Ok((8, vec![1, 0])));
    assert_eq!((replica.compactable_end_offset(), replica.snapshot(0)), (Offset::ZERO, None));
    let _ = replica.on_durable_log_start(Offset(3));
    assert_eq!(replica.compactable_end_offset(), Offset(8));
    // No transaction is open before offset 6. Its own batch may become readable again.
    let replica = recovered(RecoveredLog::default(), Some(6));
    assert_eq!(read(&replica, 0), Ok((6, vec![1, 3, 0])));
    assert_eq!((read(&replica, 6), read(&replica, 7)), (Err(UnknownTransactions), Ok((8, vec![]))));
}

#[test]
fn after_a_truncation_transactions_are_unknown_until_they_are_rebuilt() {
    let mut replica = recovered(RecoveredLog::default(), None);
    assert!(!replica.on_truncated(Offset(9), Offset(9)));
    assert!(replica.on_truncated(Offset(7), Offset(7)));
    assert_eq!(replica.stable_range(Offset(6), Offset(7)), Err(UnknownTransactions));
    assert_eq!((replica.compactable_end_offset(), replica.snapshot(0)), (Offset::ZERO, None));
}

#[test]
fn a_promoted_log_forgets_a_deleted_transaction_only_if_it_was_copied() {
    for (cut_over, open) in [(2, 0), (0, 1)] {
        let mut replica: Replica<u64, ()> = Replica::default();
        replica.on_restored(&header(0, (1, None)).0, None, 0);
        replica.on_restored(&batch(Offset(1), 1, LeaderEpoch(0)), None, 0);
        let cut_over = CutOver { offset: Offset(cut_over), leader_epoch: LeaderEpoch(0) };
        let phase = MirrorPhase::Promoted(cut_over);
        replica.set_mirror(PartitionMirror { first_epoch: LeaderEpoch(0), phase });
        let _ = replica.on_log_start(Offset(1));
        assert_eq!(replica.transactions().open().len(), open);
    }
}

#[test]
fn a_snapshot_from_before_the_log_start_leaves_no_transaction_open() {
    let snapshot = Some((Offset(4), replayed(&WRITES[..4])));
    let log = RecoveredLog { log_start_offset: Offset(6), snapshot, ..RecoveredLog::default() };
    let range = recovered(log, None).stable_range(Offset(6), Offset(9)).unwrap();
    assert_eq!(summary(&range), (8, vec![]));
}

#[test]
fn a_lost_marker_undoes_compaction_even_above_the_compacted_offsets() {
    let mut replica = recovered(RecoveredLog::default(), None);
    let _ = replica.follow(LeaderEpoch(1));
    let undoes = |replica: &Replica<u64, ()>, to, compacted_end| {
        replica.may_undo_compaction(Offset(to), Offset::ZERO..Offset(compacted_end))
    };
    assert!(!undoes(&replica, 3, 7), "a clean election loses nothing that is committed");
    replica.accept_loss(LeaderEpoch(1));
    for (to, compacted_end, expected) in [(3, 7, true), (7, 7, true), (9, 7, false), (7, 0, false)]
    {
        assert_eq!(undoes(&replica, to, compacted_end), expected, "{to} {compacted_end}");
    }
}

#[test]
fn an_abort_is_listed_from_memory_or_its_file_until_its_marker_is_deleted() {
    // The markers are at 2 and 4, which go to a file, and at 5.
    for (start, end, files, aborts) in [(4, 5, 1, vec![0]), (5, 8, 0, vec![0]), (6, 8, 0, vec![])] {
        let mut replica = recovered(RecoveredLog::default(), None);
        assert_eq!(replica.transactions().oldest_aborts(2, Offset(4)), None);
        let stored = replica.transactions().oldest_aborts(2, Offset(5)).unwrap();
        replica.on_aborts_stored(&stored);
        let range = replica.stable_range(Offset(start), Offset(9)).unwrap();
        assert_eq!((summary(&range), range.abort_files.len()), ((end, aborts), files));
        let _ = replica.on_durable_log_start(Offset(start));
        let kept = replica.transactions();
        assert_eq!(Vec::from_iter(kept.aborts()), range.aborts, "from {start}");
        assert_eq!(Vec::from_iter(kept.abort_files()), range.abort_files, "from {start}");
    }
}

#[test]
fn outcomes_are_known_again_behind_the_damage() {
    for (offset, is_known) in [(4, false), (5, true)] {
        let mut replica = recovered(RecoveredLog::default(), Some(4));
        assert_eq!(replica.transactions().is_known_from(Offset(offset)), is_known);
        let _ = replica.on_durable_log_start(Offset(offset));
        assert_eq!(replica.transactions().is_complete(), is_known);
    }
}

#[test]
fn only_a_complete_state_is_stored_in_a_snapshot() {
    let intact = || recovered(RecoveredLog::default(), None);
    let (offset, bytes) = intact().snapshot(0).expect("a snapshot");
    let stored = PartitionSnapshot::decode(&bytes).unwrap();
    assert_eq!((offset, stored.transactions), (Offset(9), replayed(&WRITES).transactions));

    let mut incomplete = [intact(), intact(), recovered(RecoveredLog::default(), Some(4))];
    incomplete[0].on_replay_failed();
    incomplete[1].mark_producer_history_lost(Offset(1), 0);
    assert_eq!(incomplete.map(|mut it| it.snapshot(0)), [None, None, None]);
}
