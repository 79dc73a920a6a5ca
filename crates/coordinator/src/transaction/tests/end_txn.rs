//! EndTxn in every state, in both protocol versions.

use super::*;
use crate::transaction::request::ConnectionNumber;

/// The epoch in the response, or its error. `None` if the request is held.
type Outcome = Option<Result<i16, ErrorCode>>;

const HELD: Outcome = None;
const FENCED: Outcome = Some(Err(ProducerFenced));
const INVALID: Outcome = Some(Err(InvalidTxnState));

fn ok(epoch: i16) -> Outcome {
    Some(Ok(epoch))
}

/// A producer in epoch 5 reaches each state in version `before`. The columns are a commit and an
/// abort in epoch 5, then both in epoch 6, sent in `version`.
fn check_table(
    before: TransactionVersion,
    version: TransactionVersion,
    table: &[(TransactionState, [Outcome; 4])],
) {
    for (state, outcomes) in table {
        let columns = [(5, Commit), (5, Abort), (6, Commit), (6, Abort)];
        for ((epoch, result), outcome) in columns.into_iter().zip(outcomes) {
            let mut test = ShardTest::in_state(*state, 5, before);
            let response = test.send(end(producer(epoch), result, version));
            let expected = outcome.map(|epoch| TransactionResponse::Producer(epoch.map(producer)));
            assert_eq!(response, expected, "{result:?} in epoch {epoch} and state {state:?}");
        }
    }
}

#[test]
fn version_1_keeps_the_epoch_and_accepts_repeats() {
    let table = [
        (Empty, [INVALID, INVALID, FENCED, FENCED]),
        (Ongoing, [ok(5), ok(5), FENCED, FENCED]),
        (PrepareCommit, [HELD, HELD, FENCED, FENCED]),
        (PrepareAbort, [HELD, HELD, FENCED, FENCED]),
        (CompleteCommit, [ok(5), INVALID, FENCED, FENCED]),
        (CompleteAbort, [INVALID, ok(5), FENCED, FENCED]),
    ];
    check_table(V1, V1, &table);
}

#[test]
fn version_2_bumps_the_epoch_and_recognizes_retries_by_it() {
    let table = [
        (Empty, [INVALID, ok(6), FENCED, FENCED]),
        (Ongoing, [ok(6), ok(6), FENCED, FENCED]),
        (PrepareCommit, [HELD; 4]),
        (PrepareAbort, [HELD; 4]),
        (CompleteCommit, [ok(6), INVALID, INVALID, ok(7)]),
        (CompleteAbort, [FENCED, ok(6), INVALID, ok(7)]),
    ];
    check_table(V2, V2, &table);
}

#[test]
fn a_producer_can_switch_to_version_2() {
    let table = [
        (Ongoing, [ok(6), ok(6), FENCED, FENCED]),
        (PrepareCommit, [HELD; 4]),
        (CompleteCommit, [INVALID, ok(6), FENCED, FENCED]),
        (CompleteAbort, [INVALID, ok(6), FENCED, FENCED]),
    ];
    check_table(V1, V2, &table);
}

#[test]
fn a_producer_can_switch_to_version_1() {
    let table = [
        (Ongoing, [ok(5), ok(5), FENCED, FENCED]),
        (PrepareCommit, [HELD, FENCED, HELD, HELD]),
        (PrepareAbort, [FENCED, FENCED, HELD, HELD]),
        (CompleteCommit, [ok(6), FENCED, ok(6), INVALID]),
        (CompleteAbort, [FENCED, FENCED, INVALID, ok(6)]),
    ];
    check_table(V2, V1, &table);
}

#[test]
fn a_decision_requests_a_marker_for_each_partition() {
    for (version, result, marker_epoch, notice) in [
        (V1, Commit, 5, TransactionNotice::Committed),
        (V1, Abort, 5, TransactionNotice::Aborted),
        (V2, Commit, 6, TransactionNotice::Committed),
        (V2, Abort, 6, TransactionNotice::Aborted),
    ] {
        let mut test = ShardTest::at_epoch(5);
        test.send(add(producer(5), &[2, 0, 2], version));
        test.send(add(producer(5), &[1, 0], version));
        test.send(end(producer(5), result, version));
        let expected = markers(producer(marker_epoch), result, version, position(1, 3), &[0, 1, 2]);
        assert_eq!(test.effects, [expected]);

        test.write_markers();
        test.send(end(producer(5), result, version));
        assert_eq!((test.log.len(), test.effects, test.notices), (5, vec![], vec![notice]));
    }
}

#[test]
fn an_abort_without_partitions_takes_one_record_and_no_marker() {
    let mut test = ShardTest::at_epoch(5);
    assert_eq!(test.send(end(producer(5), Abort, V2)), Some(granted(producer(6))));
    assert_eq!((test.describe().state, test.log.len(), test.effects), (CompleteAbort, 2, vec![]));
}

/// KAFKA-18464.
#[test]
fn an_empty_abort_right_after_a_commit_does_not_fence_the_producer() {
    for (epoch, next, after_abort) in
        [(5, producer(6), producer(7)), (LAST_EPOCH, rotated(0), rotated(1))]
    {
        let mut test = ShardTest::in_state(PrepareCommit, epoch, V2);
        assert_eq!(test.send(end(next, Abort, V2)), None);
        assert_eq!(test.write_markers(), [granted(after_abort)]);
    }
}

/// KAFKA-17754.
#[test]
fn a_delayed_end_txn_does_not_end_the_next_transaction_in_version_1() {
    let on = |number| Some(ConnectionNumber(number));
    let mut test = ShardTest::in_state(CompleteCommit, 5, V1);
    test.send(AddPartitions { connection: on(1), ..add(producer(5), &[0], V1) });
    // A retry on a new connection counts. A delayed add and a leader's verification don't undo it.
    test.send(AddPartitions { connection: on(2), ..add(producer(5), &[0], V1) });
    test.send(AddPartitions { connection: on(1), ..add(producer(5), &[1], V1) });
    test.send(verify(producer(5), &[0]));
    for (connection, expected, state) in [
        (on(1), TransactionResponse::StaleConnection, Ongoing),
        (on(2), granted(producer(5)), PrepareCommit),
    ] {
        let response = test.send(EndTxn { connection, ..end(producer(5), Commit, V1) });
        assert_eq!((response, test.describe().state), (Some(expected), state));
    }
}

/// KAFKA-17754.
#[test]
fn a_delayed_end_txn_does_not_end_the_next_transaction_in_version_2() {
    for result in [Commit, Abort] {
        let mut test = ShardTest::in_state(CompleteCommit, 5, V2);
        test.send(add(producer(6), &[0], V2));
        let response = test.send(end(producer(5), result, V2));
        assert_eq!((response, test.describe().state), (Some(refused(ProducerFenced)), Ongoing));
    }
}

/// FLINK-40689: the restored process knows only the producer id and epoch of its checkpoint.
#[test]
fn a_restored_process_can_repeat_a_version_2_commit() {
    for (epoch, next) in [(5, producer(6)), (LAST_EPOCH, rotated(0))] {
        for version in [V1, V2] {
            let mut test = ShardTest::in_state(PrepareCommit, epoch, V2);
            test.fail_over();
            assert_eq!(test.send(end(producer(epoch), Commit, version)), None);
            assert_eq!(test.write_markers(), [granted(next)]);
            test.fail_over();
            assert_eq!(test.send(end(producer(epoch), Commit, version)), Some(granted(next)));
        }
    }
}

#[test]
fn a_zombie_cannot_pass_off_the_next_instances_transaction_as_its_own() {
    for result in [Commit, Abort] {
        let mut test = ShardTest::at_epoch(5);
        test.send(init(None));
        test.send(add(producer(6), &[0], V1));
        test.send(end(producer(6), result, V1));
        test.write_markers();
        assert_eq!(test.send(end(producer(5), result, V2)), Some(refused(ProducerFenced)));
    }
}
