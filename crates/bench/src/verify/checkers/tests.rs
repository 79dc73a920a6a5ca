//! Checker tests: each anomaly is planted in a small history and paired with a valid history.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use super::{AckGap, AnomalyKind, Findings, check, longest_ack_gap, longest_lag};
use crate::verify::history::{
    GroupOffsets, HighWatermark, History, OffsetCommit, OffsetFetch, PartitionHistory, ReadHistory,
    Reader, RecordId, SendOutcome, SentBatch, Span, StableOffset, Transaction, TransactionOutcome,
    Write,
};

const ALONG: Reader = Reader::Tailing(0);
const LAST: Reader = Reader::Final;

fn send(producer: u32, numbers: Range<i64>, outcome: SendOutcome) -> SentBatch {
    let count = u32::try_from(numbers.end - numbers.start).expect("a small batch");
    let (number, is_retried) = (numbers.start, false);
    SentBatch { producer, number, count, outcome, is_retried, start_ns: 0, end_ns: 0 }
}

fn ok(producer: u32, numbers: Range<i64>, offset: i64) -> SentBatch {
    send(producer, numbers, SendOutcome::Ok { base_offset: Some(offset) })
}

fn read(reader: Reader, spans: &[(i64, u32, Range<i64>)]) -> ReadHistory {
    let mut reading = ReadHistory::new(reader);
    for (offset, producer, numbers) in spans {
        let count = u32::try_from(numbers.end - numbers.start).expect("a small span");
        let (offset, number, producer) = (*offset, numbers.start, *producer);
        reading.spans.push(Span { offset, number, producer, count });
    }
    reading
}

fn with_high_watermarks(connections_and_offsets: &[(u32, i64)]) -> ReadHistory {
    let mut reading = ReadHistory::new(ALONG);
    for &(connection, offset) in connections_and_offsets {
        reading.high_watermark(HighWatermark { connection, offset, requested_ns: 0 });
    }
    reading
}

fn check_history(idempotent: bool, sends: &[SentBatch], readings: &[ReadHistory]) -> Findings {
    let (sends, readings, groups) = (sends.to_vec(), readings.to_vec(), Vec::new());
    check_partition(idempotent, PartitionHistory { sends, readings, groups })
}

fn check_partition(idempotent: bool, partition: PartitionHistory) -> Findings {
    let partitions = BTreeMap::from([(0, partition)]);
    check(&History { idempotent, partitions, ..History::default() })
}

fn counts(findings: &Findings) -> Vec<(AnomalyKind, u64)> {
    findings.anomalies.iter().map(|(kind, found)| (*kind, found.count)).collect()
}

/// A test case: the expected anomalies, the sends, readings that show the anomalies, and valid
/// readings.
type Case = (&'static [(AnomalyKind, u64)], Vec<SentBatch>, Vec<ReadHistory>, Vec<ReadHistory>);

fn cases() -> Vec<Case> {
    let three = || vec![ok(1, 0..10, 0), ok(2, 0..5, 10), ok(1, 10..20, 15)];
    let whole = [(0, 1, 0..10), (10, 2, 0..5), (15, 1, 10..20)];
    let good = || vec![read(LAST, &whole)];
    let unknown = |numbers| send(3, numbers, SendOutcome::Unknown);
    let with = |sends: Vec<SentBatch>, one: SentBatch| [sends, vec![one]].concat();
    vec![
        (
            &[(AnomalyKind::LostWrite, 2)],
            three(),
            vec![read(LAST, &[(0, 1, 0..10), (10, 2, 0..2), (14, 2, 4..5), (15, 1, 10..20)])],
            good(),
        ),
        (&[(AnomalyKind::LostTail, 10)], three(), vec![read(LAST, &whole[..2])], good()),
        (
            &[(AnomalyKind::LostWrite, 4)],
            vec![send(1, 0..4, SendOutcome::Ok { base_offset: None })],
            vec![read(LAST, &[])],
            vec![read(LAST, &[(7, 1, 0..4)])],
        ),
        (
            &[(AnomalyKind::Vanished, 3)],
            with(three(), unknown(0..3)),
            vec![read(ALONG, &[&whole[..], &[(25, 3, 0..3)]].concat()), read(LAST, &whole)],
            vec![read(LAST, &[&whole[..], &[(25, 3, 0..3)]].concat())],
        ),
        (
            &[(AnomalyKind::InconsistentOffset, 2)],
            vec![unknown(0..4), send(4, 0..2, SendOutcome::Unknown)],
            vec![read(LAST, &[(0, 3, 0..4)]), read(LAST, &[(0, 4, 0..2)])],
            vec![read(LAST, &[(0, 3, 0..4), (4, 4, 0..2)])],
        ),
        (
            &[(AnomalyKind::Duplicate, 5)],
            three(),
            vec![read(LAST, &[&whole[..], &[(25, 2, 0..5)]].concat())],
            good(),
        ),
        (
            &[(AnomalyKind::WrongOffset, 5)],
            vec![ok(1, 0..10, 0), ok(2, 0..5, 11)],
            vec![read(LAST, &whole[..2])],
            vec![read(LAST, &[(0, 1, 0..10), (11, 2, 0..5)])],
        ),
        (
            &[(AnomalyKind::Reordered, 1)],
            vec![unknown(0..1), unknown(1..2)],
            vec![read(LAST, &[(0, 3, 1..2), (1, 3, 0..1)])],
            vec![read(LAST, &[(0, 3, 0..2)])],
        ),
        (
            &[(AnomalyKind::FailedWriteRead, 5)],
            with(three(), send(3, 0..5, SendOutcome::Fail)),
            vec![read(LAST, &[&whole[..], &[(25, 3, 0..5)]].concat())],
            good(),
        ),
        (
            &[(AnomalyKind::Unwritten, 1)],
            three(),
            vec![read(LAST, &[&whole[..], &[(25, 1, 20..21)]].concat())],
            good(),
        ),
        (
            &[(AnomalyKind::PollSkipped, 5)],
            three(),
            vec![read(ALONG, &[(0, 1, 0..10), (15, 1, 10..20)]), read(LAST, &whole)],
            vec![read(ALONG, &whole), read(LAST, &whole)],
        ),
        (
            &[(AnomalyKind::PollSkipped, 10)],
            three(),
            vec![read(ALONG, &whole[1..]), read(LAST, &whole)],
            good(),
        ),
        (
            &[(AnomalyKind::PollWentBack, 3)],
            three(),
            vec![read(ALONG, &[(0, 1, 0..10), (7, 1, 7..10), (10, 2, 0..5)]), read(LAST, &whole)],
            vec![read(ALONG, &whole[..2]), read(LAST, &whole)],
        ),
        (
            &[(AnomalyKind::HighWatermarkWentBack, 1)],
            vec![],
            vec![with_high_watermarks(&[(1, 5), (1, 4), (1, 6)])],
            // A new leader may not know the latest high watermark yet.
            vec![with_high_watermarks(&[(1, 5), (2, 4), (2, 6)])],
        ),
    ]
}

#[test]
fn every_planted_anomaly_is_found_and_its_clean_twin_passes() {
    for (expected, sends, bad, clean) in cases() {
        let findings = check_history(true, &sends, &bad);
        assert_eq!(counts(&findings), expected, "{findings:#?}");
        let findings = check_history(true, &sends, &clean);
        assert_eq!(findings, Findings::default(), "the twin of {expected:?}");
    }
}

/// A test case: commits as (offset, acknowledged, start, end), offset fetches as (offset, start,
/// end), and the expected anomaly.
type GroupCase = (Vec<(i64, bool, u64, u64)>, Vec<(Option<i64>, u64, u64)>, Option<AnomalyKind>);

fn group_cases() -> Vec<GroupCase> {
    let back = Some(AnomalyKind::CommittedOffsetWentBack);
    let never = Some(AnomalyKind::NeverCommitted);
    // Offset 5, then 8, each acknowledged.
    let two = || vec![(5, true, 10, 20), (8, true, 30, 40)];
    let and = |more| [two(), vec![more]].concat();
    vec![
        (two(), vec![(None, 0, 9), (Some(5), 21, 29), (Some(8), 41, 50)], None),
        // A commit that is in flight may or may not be visible yet.
        (two(), vec![(Some(5), 31, 35), (None, 1, 12)], None),
        (two(), vec![(Some(8), 31, 35)], None),
        (two(), vec![(Some(5), 39, 45)], None),
        (two(), vec![(Some(5), 41, 50)], back),
        (two(), vec![(None, 41, 50)], back),
        (vec![], vec![(None, 1, 2)], None),
        (two(), vec![(Some(6), 41, 50)], never),
        (two(), vec![(Some(8), 21, 29)], never),
        // An unacknowledged commit may take effect before or long after the client gave up on it.
        (and((9, false, 50, 60)), vec![(Some(8), 61, 70), (Some(9), 71, 80)], None),
        (vec![(5, false, 1, 5), (8, true, 30, 40)], vec![(Some(5), 41, 50)], None),
        // Once a fetch has returned an unacknowledged commit, the offset must not go back.
        (and((9, false, 50, 60)), vec![(Some(9), 61, 70), (Some(8), 71, 80)], back),
        // The same offset was committed again.
        (and((5, true, 50, 60)), vec![(Some(5), 61, 70)], None),
        // Concurrent commits may take effect in either order.
        (vec![(5, true, 10, 40), (8, true, 20, 30)], vec![(Some(5), 41, 50)], None),
        (vec![(5, true, 10, 40), (8, true, 20, 30)], vec![(Some(8), 41, 50)], None),
    ]
}

#[test]
fn an_offset_fetch_returns_the_last_committed_offset() {
    for (commits, fetches, expected) in group_cases() {
        let commit = |&(offset, is_acknowledged, start_ns, end_ns): &_| OffsetCommit {
            offset,
            is_acknowledged,
            start_ns,
            end_ns,
        };
        let fetch = |&(offset, start_ns, end_ns): &_| OffsetFetch { offset, start_ns, end_ns };
        let group = GroupOffsets {
            reader: ALONG,
            commits: commits.iter().map(commit).collect(),
            fetches: fetches.iter().map(fetch).collect(),
        };
        let partition = PartitionHistory { groups: vec![group], ..PartitionHistory::default() };
        let findings = check_partition(true, partition);
        let found: Vec<(AnomalyKind, u64)> = expected.into_iter().map(|kind| (kind, 1)).collect();
        assert_eq!(counts(&findings), found, "{commits:?}, {fetches:?}: {findings:#?}");
    }
}

/// A transaction: its producer, its outcome, the two-record batches it wrote as (partition,
/// number), and those it read as (partition, producer, number).
type TransactionSpec = (u32, TransactionOutcome, &'static [(i32, i64)], &'static [(i32, u32, i64)]);

/// A test case: the transactions, the uncommitted batches that the final reader also receives as
/// (partition, producer, number), and the expected anomalies.
type TransactionCase =
    (&'static [TransactionSpec], &'static [(i32, u32, i64)], &'static [(AnomalyKind, u64)]);

const TRANSACTION_CASES: &[TransactionCase] = {
    use TransactionOutcome::{Aborted, Committed, Unknown};
    &[
        // Each transaction, including the aborted one, reads only what was committed before it.
        (
            &[
                (1, Committed, &[(0, 0), (1, 0)], &[]),
                (2, Committed, &[(0, 0), (1, 0)], &[(0, 1, 0), (1, 1, 0)]),
                (1, Aborted, &[(0, 2), (1, 2)], &[(0, 2, 0), (1, 2, 0)]),
            ],
            &[],
            &[],
        ),
        // The transaction's outcome is unknown, so both commit and abort are valid.
        (&[(1, Unknown, &[(0, 0), (1, 0)], &[])], &[], &[]),
        (&[(1, Unknown, &[(0, 0), (1, 0)], &[])], &[(0, 1, 0), (1, 1, 0)], &[]),
        (
            &[(1, Unknown, &[(0, 0), (1, 0)], &[])],
            &[(1, 1, 0)],
            &[(AnomalyKind::CommittedInPart, 2)],
        ),
        (
            &[(1, Aborted, &[(0, 0), (1, 0)], &[])],
            &[(1, 1, 0)],
            &[(AnomalyKind::FailedWriteRead, 2)],
        ),
        (
            &[(1, Committed, &[(0, 0), (1, 0)], &[(1, 1, 0)])],
            &[],
            &[(AnomalyKind::PrecommittedRead, 2)],
        ),
        (
            &[(1, Committed, &[(0, 0)], &[(0, 2, 0)]), (2, Committed, &[(0, 0)], &[(0, 1, 0)])],
            &[],
            &[(AnomalyKind::CircularRead, 2)],
        ),
        // A cycle through three transactions, plus a fourth that only reads from the cycle.
        (
            &[
                (1, Committed, &[(0, 0)], &[(1, 3, 0)]),
                (2, Committed, &[(0, 0)], &[(0, 1, 0)]),
                (3, Committed, &[(1, 0)], &[(0, 2, 0)]),
                (4, Committed, &[(1, 0)], &[(0, 1, 0), (0, 2, 0)]),
            ],
            &[],
            &[(AnomalyKind::CircularRead, 3)],
        ),
    ]
};

#[test]
fn transactions_are_atomic_and_read_only_earlier_commits() {
    for (specs, extra_reads, expected) in TRANSACTION_CASES {
        let findings = check(&transactional(specs, extra_reads));
        assert_eq!(counts(&findings), *expected, "{specs:?}: {findings:#?}");
    }
}

/// Builds a history that is valid except for the anomalies that the arguments describe.
fn transactional(specs: &[TransactionSpec], extra_reads: &[(i32, u32, i64)]) -> History {
    let mut history = History { idempotent: true, ..History::default() };
    let mut ends = [0; 2];
    let mut place = |partition: i32, producer, number| {
        let offset = &mut ends[partition as usize];
        // A marker comes between two transactions.
        *offset += 3;
        Span { offset: *offset, number, producer, count: 2 }
    };
    let mut spans = BTreeMap::new();
    for (producer, _, writes, _) in specs {
        for (partition, number) in *writes {
            let span = place(*partition, *producer, *number);
            spans.insert((*partition, *producer, *number), span);
        }
    }
    for (producer, end, writes, reads) in specs {
        let numbers = |number| number..number + 2;
        for (partition, number) in *writes {
            let span = spans[&(*partition, *producer, *number)];
            let outcome = match end {
                TransactionOutcome::Committed => SendOutcome::Ok { base_offset: Some(span.offset) },
                TransactionOutcome::Aborted => SendOutcome::Fail,
                TransactionOutcome::Unknown => SendOutcome::Unknown,
            };
            let seen = history.partitions.entry(*partition).or_insert_with(|| PartitionHistory {
                readings: vec![ReadHistory::new(LAST)],
                ..PartitionHistory::default()
            });
            seen.sends.push(send(*producer, numbers(*number), outcome));
            if *end == TransactionOutcome::Committed
                || extra_reads.contains(&(*partition, *producer, *number))
            {
                seen.readings[0].spans.push(span);
            }
        }
        let write = |&(partition, number): &_| Write {
            partition,
            first: RecordId { producer: *producer, number },
            count: 2,
        };
        let read = |place: &(i32, u32, i64)| (place.0, spans[place]);
        let (writes, reads) = (writes.iter().map(write), reads.iter().map(read));
        let (end, writes, reads) = (*end, writes.collect(), reads.collect());
        history.transactions.push(Transaction { end, is_fenced: false, writes, reads });
    }
    history
}

#[test]
fn a_fenced_producer_must_not_commit() {
    use TransactionOutcome::{Aborted, Committed};
    for (end, expected) in [(Aborted, &[][..]), (Committed, &[(AnomalyKind::FencedCommit, 1)])] {
        let mut history = transactional(&[(1, end, &[(0, 0), (1, 0)], &[])], &[]);
        history.transactions[0].is_fenced = true;
        assert_eq!(counts(&check(&history)), expected, "{end:?}");
    }
}

#[test]
fn a_stable_offset_is_that_of_the_last_transaction_whose_records_are_committed() {
    use TransactionOutcome::{Aborted, Committed, Unknown};
    // Each case: the outcome of producer 1's second transaction, whether its records are visible
    // although no commit was acknowledged, and the only valid offset after it.
    for (end, is_visible, valid) in
        [(Committed, false, 4), (Aborted, false, 2), (Unknown, true, 4), (Unknown, false, 2)]
    {
        let specs: [TransactionSpec; 4] = [
            (0, Committed, &[(0, 6)], &[]),
            (1, Committed, &[(0, 0)], &[]),
            (1, end, &[(0, 2)], &[]),
            (1, Committed, &[(0, 4)], &[]),
        ];
        let visible: &[_] = if is_visible { &[(0, 1, 2)] } else { &[] };
        let mut history = transactional(&specs, visible);
        for (number, valid) in [(0, None), (4, Some(valid)), (6, Some(6))] {
            for offset in [None, Some(2), Some(4), Some(6), Some(8)] {
                let before = RecordId { producer: 1, number };
                history.stable_offsets = vec![StableOffset { before, offset }];
                let expected = (offset != valid).then_some((AnomalyKind::OffsetDisagrees, 1));
                let found = counts(&check(&history));
                assert_eq!(found, expected.as_slice(), "{end:?}, {offset:?} before {number}");
            }
        }
    }
}

#[test]
fn a_partition_without_a_final_read_is_ignored_for_atomicity() {
    let written = [(1, TransactionOutcome::Unknown, &[(0, 0), (1, 0)][..], &[][..])];
    let mut history = transactional(&written, &[(0, 1, 0)]);
    assert_eq!(counts(&check(&history)), [(AnomalyKind::CommittedInPart, 2)]);
    history.partitions.get_mut(&1).expect("written to").readings.clear();
    assert_eq!(counts(&check(&history)), []);
}

#[test]
fn a_long_chain_of_transactions_is_not_a_cycle() {
    let read = |number| (0, Span { offset: number, number, producer: 1, count: 1 });
    let transaction = |number| {
        let first = RecordId { producer: 1, number };
        let reads = if number > 0 { vec![read(number - 1)] } else { Vec::new() };
        let writes = vec![Write { partition: 0, first, count: 1 }];
        Transaction { end: TransactionOutcome::Committed, is_fenced: false, writes, reads }
    };
    let transactions = (0..200_000).map(transaction).collect();
    assert_eq!(check(&History { transactions, ..History::default() }), Findings::default());
}

#[test]
fn every_kind_of_anomaly_is_planted() {
    let of_groups = group_cases().into_iter().flat_map(|(.., found)| found);
    let of_transactions = TRANSACTION_CASES.iter().flat_map(|(.., found)| *found);
    let of_logs = cases().into_iter().flat_map(|case| case.0).map(|found| found.0);
    let of_transactions = of_transactions.map(|found| found.0);
    let with_own_tests = [AnomalyKind::FencedCommit, AnomalyKind::OffsetDisagrees];
    let planted: Vec<AnomalyKind> =
        of_logs.chain(of_groups).chain(of_transactions).chain(with_own_tests).collect();
    for kind in AnomalyKind::ALL {
        assert!(planted.contains(&kind), "{kind:?}");
    }
}

#[test]
fn a_record_that_no_producer_wrote_is_found() {
    let mut reading = read(LAST, &[(0, 1, 0..1)]);
    reading.foreign_offsets.push(1);
    let findings = check_history(true, &[ok(1, 0..1, 0)], &[reading]);
    assert_eq!(counts(&findings), [(AnomalyKind::Unwritten, 1)]);
}

#[test]
fn retries_without_idempotence_may_repeat_and_reorder_but_not_lose() {
    let retried = |send| SentBatch { is_retried: true, ..send };
    let sends = [retried(ok(1, 0..5, 10)), ok(1, 5..10, 5), ok(1, 10..15, 15)];
    let reading = read(LAST, &[(0, 1, 0..5), (5, 1, 5..10), (10, 1, 0..5)]);
    let findings = check_history(false, &sends, &[reading]);
    assert_eq!(counts(&findings), [(AnomalyKind::LostTail, 5)]);
    assert_eq!(findings.permitted.keys().collect::<Vec<_>>(), [&AnomalyKind::Duplicate]);

    // The first batch was rejected, and retried after the second.
    let sends = [retried(ok(1, 0..5, 5)), ok(1, 5..10, 0)];
    let findings = check_history(false, &sends, &[read(LAST, &[(0, 1, 5..10), (5, 1, 0..5)])]);
    assert_eq!(counts(&findings), []);
    assert_eq!(findings.permitted.keys().collect::<Vec<_>>(), [&AnomalyKind::Reordered]);
}

#[test]
fn a_batch_that_was_not_retried_must_appear_once_and_in_order() {
    // Two batches are duplicated, but only one of them was retried.
    let sends = [ok(1, 0..5, 0), SentBatch { is_retried: true, ..ok(1, 5..10, 5) }];
    let findings = check_history(false, &sends, &[read(LAST, &[(0, 1, 0..10), (10, 1, 0..10)])]);
    assert_eq!(counts(&findings), [(AnomalyKind::Duplicate, 5)]);
    assert_eq!(findings.permitted[&AnomalyKind::Duplicate].count, 5);

    let sends = [ok(1, 0..5, 5), SentBatch { is_retried: true, ..ok(1, 5..10, 0) }];
    let findings = check_history(false, &sends, &[read(LAST, &[(0, 1, 5..10), (5, 1, 0..5)])]);
    assert_eq!(counts(&findings), [(AnomalyKind::Reordered, 5)]);
}

#[test]
fn a_finding_names_partition_offset_key_and_number() {
    let findings =
        check_history(true, &[ok(3, 0..100, 0)], &[read(LAST, &[(0, 3, 0..35), (40, 3, 40..100)])]);
    let found = &findings.anomalies[&AnomalyKind::LostWrite];
    let expected = "partition 0, offset 35: key 3-3 number 2 and the 4 that follow it acknowledged \
                    but missing; the log ends at 100";
    assert_eq!((found.count, found.examples.as_slice()), (5, &[expected.to_owned()][..]));
}

#[test]
fn only_the_first_of_many_anomalies_are_listed() {
    let sends: Vec<SentBatch> =
        (0..1_000).map(|batch| ok(1, batch * 2..batch * 2 + 1, batch)).collect();
    let found = &check_history(true, &sends, &[read(LAST, &[])]).anomalies[&AnomalyKind::LostTail];
    assert_eq!((found.count, found.examples.len()), (1_000, super::EXAMPLES_MAX));
}

#[test]
fn the_longest_time_without_an_acknowledgement_is_measured() {
    let at = |seconds: u64, outcome| SentBatch {
        end_ns: seconds * 1_000_000_000,
        ..send(1, 0..1, outcome)
    };
    let acked = SendOutcome::Ok { base_offset: Some(0) };
    let sends = vec![at(9, acked), at(1, acked), at(5, SendOutcome::Unknown), at(3, acked)];
    let busy = PartitionHistory { sends, ..PartitionHistory::default() };
    let sends = vec![at(2, acked)];
    let silent = PartitionHistory { sends, ..PartitionHistory::default() };
    for (partitions, partition, after, length) in [
        (vec![(0, busy.clone())], 0, 3, 6),
        // A partition that stops acknowledging is not masked by the others.
        (vec![(0, busy), (1, silent)], 1, 2, 7),
    ] {
        let partitions = partitions.into_iter().collect();
        let history = History { idempotent: true, partitions, ..History::default() };
        let (after, length) = (Duration::from_secs(after), Duration::from_secs(length));
        assert_eq!(longest_ack_gap(&history), AckGap { partition, after, length });
    }
}

#[test]
fn reader_lag_runs_from_the_acknowledgement_until_the_high_watermark_shows_it() {
    // Records 0 to 4 are acknowledged after 10 ns, 5 to 9 after 30.
    let acked =
        |numbers: Range<i64>, end_ns| SentBatch { end_ns, ..ok(1, numbers.clone(), numbers.start) };
    let sends = vec![acked(5..10, 30), acked(0..5, 10)];
    // Each case: the fetch responses as (high watermark, request time), then the longest lag.
    for (responses, lag) in [
        (vec![(0, 9), (5, 12), (5, 29), (10, 90)], 0),
        (vec![(0, 9), (0, 25), (10, 90)], 15),
        (vec![(5, 12), (5, 70), (10, 90)], 40),
    ] {
        let mut reading = ReadHistory::new(ALONG);
        for (offset, requested_ns) in responses {
            reading.high_watermark(HighWatermark { connection: 1, offset, requested_ns });
        }
        let partition =
            PartitionHistory { sends: sends.clone(), readings: vec![reading], groups: Vec::new() };
        let partitions = BTreeMap::from([(0, partition)]);
        let history = History { idempotent: true, partitions, ..History::default() };
        assert_eq!(longest_lag(&history), Duration::from_nanos(lag));
    }
}
