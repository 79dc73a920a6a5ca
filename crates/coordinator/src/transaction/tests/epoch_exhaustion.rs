//! The rotation of a producer id whose epochs are exhausted.

use super::*;

/// Returns a shard where the last epoch's transaction has timed out and its markers are written.
fn timed_out(version: TransactionVersion) -> ShardTest {
    let mut test = ShardTest::in_state(Ongoing, LAST_EPOCH, version);
    test.advance(TIMEOUT);
    assert_eq!(test.effects, [markers(producer(i16::MAX), Abort, V2, position(1, 2), &[0])]);
    test.write_markers();
    test
}

/// KAFKA-19367.
#[test]
fn init_producer_id_in_the_last_epoch_rotates_the_producer_id() {
    for expected in [None, Some(producer(LAST_EPOCH))] {
        let mut test = ShardTest::at_epoch(LAST_EPOCH);
        assert_eq!(test.send(init(expected)), Some(granted(rotated(0))));

        let mut test = ShardTest::in_state(Ongoing, LAST_EPOCH, V2);
        assert_eq!(test.send(init(expected)), None);
        assert_eq!(test.effects, [markers(producer(i16::MAX), Abort, V2, position(1, 2), &[0])]);
        assert_eq!(test.write_markers(), [granted(rotated(0))]);
    }
}

/// KAFKA-20090.
#[test]
fn after_a_timeout_in_the_last_epoch_the_producer_gets_a_new_id() {
    let last = producer(LAST_EPOCH);
    let requests: [TransactionRequest; 3] =
        [init(None).into(), init(Some(last)).into(), end(last, Abort, V2).into()];
    for request in requests {
        for version in [V1, V2] {
            let mut test = timed_out(version);
            assert_eq!(test.send(request.clone()), Some(granted(rotated(0))), "{request:?}");
            assert_eq!(test.send(add(rotated(0), &[0], version)), Some(added(Ok(position(1, 5)))));
        }
    }
}

#[test]
fn no_producer_can_use_the_epoch_of_the_last_marker() {
    let (mut test, forged) = (timed_out(V2), producer(i16::MAX));
    assert_eq!(test.send(add(forged, &[0], V2)), Some(added(Err(ProducerFenced))));
    assert_eq!(test.send(end(forged, Abort, V2)), Some(refused(ProducerFenced)));
    assert_eq!(test.send(init(Some(forged))), Some(refused(ProducerFenced)));
}

/// KAFKA-20310 and KAFKA-20357.
#[test]
fn a_retry_after_a_rotation_survives_failover() {
    let last = producer(LAST_EPOCH);
    let other_id = ProducerId(9);
    let retried_init = InitProducerId { unused_producer_id: other_id, ..init(Some(last)) };
    let retried = |result| EndTxn { unused_producer_id: Some(other_id), ..end(last, result, V2) };
    let ongoing = || ShardTest::in_state(Ongoing, LAST_EPOCH, V2);
    let cases: [(_, TransactionRequest, TransactionRequest); 5] = [
        (ShardTest::at_epoch(LAST_EPOCH), init(Some(last)).into(), retried_init.clone().into()),
        (timed_out(V1), init(Some(last)).into(), retried_init.into()),
        (timed_out(V2), end(last, Abort, V2).into(), retried(Abort).into()),
        (ongoing(), end(last, Abort, V2).into(), retried(Abort).into()),
        (ongoing(), end(last, Commit, V2).into(), retried(Commit).into()),
    ];
    for (mut test, request, retry) in cases {
        assert_eq!(test.send(request), Some(granted(rotated(0))));
        for _ in 0..2 {
            test.effects.clear();
            test.fail_over();
            if !test.effects.is_empty() {
                assert_eq!(test.effects[0].producer, producer(i16::MAX));
                test.write_markers();
            }
            assert_eq!(test.send(retry.clone()), Some(granted(rotated(0))), "{retry:?}");
        }
    }
}

#[test]
fn the_bump_to_the_last_epoch_can_be_retried() {
    let mut test = ShardTest::at_epoch(LAST_EPOCH - 1);
    for _ in 0..2 {
        let response = test.send(init(Some(producer(LAST_EPOCH - 1))));
        assert_eq!(response, Some(granted(producer(LAST_EPOCH))));
    }
}

#[test]
fn a_rotation_without_an_unused_id_is_retriable() {
    let mut test = ShardTest::in_state(Ongoing, LAST_EPOCH, V2);
    let request = EndTxn { unused_producer_id: None, ..end(producer(LAST_EPOCH), Commit, V2) };
    assert_eq!(test.send(request), Some(refused(ErrorCode::CoordinatorNotAvailable)));
    assert_eq!((test.describe().state, test.notices), (Ongoing, vec![]));
}
