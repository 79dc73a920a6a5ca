//! InitProducerId, adding and verifying partitions, and their limits.

use super::*;
use crate::MemoryGrowth;

#[test]
fn invalid_requests_change_nothing() {
    use ErrorCode::{InvalidRequest, InvalidTransactionTimeout};
    let init_with = |id: &str, timeout_ms| {
        InitProducerId { transactional_id: id.into(), timeout_ms, ..init(None) }.into()
    };
    let add_to = |id: &str| {
        AddPartitions { transactional_id: id.into(), ..add(producer(5), &[0], V1) }.into()
    };
    let end_of =
        |id: &str| EndTxn { transactional_id: id.into(), ..end(producer(5), Abort, V2) }.into();
    let cases: [(TransactionRequest, _); 10] = [
        (init_with("", 1), refused(InvalidRequest)),
        (init_with(&"x".repeat(32_768), 1), refused(InvalidRequest)),
        (init_with(ID, 0), refused(InvalidTransactionTimeout)),
        (init_with(ID, -1), refused(InvalidTransactionTimeout)),
        (init_with("new", 900_001), refused(InvalidTransactionTimeout)),
        (add_to(""), added(Err(InvalidRequest))),
        (add_to("unknown"), added(Err(InvalidProducerIdMapping))),
        (end_of(""), refused(InvalidRequest)),
        (end_of("unknown"), refused(InvalidProducerIdMapping)),
        (end(rotated(5), Abort, V2).into(), refused(InvalidProducerIdMapping)),
    ];
    for (request, response) in cases {
        let replies = vec![(RequestId(0), response)];
        let expected = TransactionPlan { replies, ..TransactionPlan::default() };
        assert_eq!(ShardTest::at_epoch(5).plan(&request), expected, "{request:?}");
    }
}

#[test]
fn init_producer_id_bumps_the_epoch_once_for_each_recovery() {
    let mut test = ShardTest::new();
    for (expected, response) in [
        // A producer whose id has expired gets a new producer id, and may retry.
        (Some(producer(3)), granted(rotated(0))),
        (Some(producer(3)), granted(rotated(0))),
        (Some(rotated(0)), granted(rotated(1))),
        (Some(rotated(0)), granted(rotated(1))),
        (Some(producer(1)), refused(ProducerFenced)),
        (Some(rotated(2)), refused(ProducerFenced)),
        // A new instance fences both epochs of the old one.
        (None, granted(rotated(2))),
        (Some(rotated(0)), refused(ProducerFenced)),
        (Some(rotated(1)), refused(ProducerFenced)),
    ] {
        assert_eq!(test.send(init(expected)), Some(response), "{expected:?}");
        test.fail_over();
    }
}

#[test]
fn init_producer_id_aborts_the_ongoing_transaction_first() {
    for version in [V1, V2] {
        for (expected, epoch) in [(None, 7), (Some(producer(5)), 6)] {
            let mut test = ShardTest::in_state(Ongoing, 5, version);
            assert_eq!(test.send(init(expected)), None);
            assert_eq!(test.effects, [markers(producer(6), Abort, V2, position(1, 2), &[0])]);
            let fenced =
                TransactionNotice::Fenced { transactional_id: ID.into(), producer: producer(5) };
            assert_eq!(test.notices, [fenced]);
            assert_eq!(test.write_markers(), [granted(producer(epoch))]);
            assert_eq!(test.send(end(producer(5), Commit, version)), Some(refused(ProducerFenced)));
        }
    }
}

#[test]
fn a_fenced_producer_cannot_recover_before_the_new_instance_retries() {
    let mut test = ShardTest::in_state(Ongoing, 5, V2);
    test.send(init(None));
    test.fail_over();
    test.write_markers();
    assert_eq!(test.send(init(Some(producer(5)))), Some(refused(ProducerFenced)));
    assert_eq!(test.send(end(producer(5), Abort, V2)), Some(refused(ProducerFenced)));
}

#[test]
fn a_zombies_init_producer_id_does_not_abort_the_current_transaction() {
    let mut test = ShardTest::in_state(Ongoing, 5, V1);
    assert_eq!(test.send(init(Some(producer(4)))), Some(refused(ProducerFenced)));
    assert_eq!(test.describe().state, Ongoing);
}

#[test]
fn adds_and_verifications_check_the_producer_and_the_state() {
    let at = |offset| Some(Ok(position(1, offset)));
    let (fenced, unmapped) = (Some(Err(ProducerFenced)), Some(Err(InvalidProducerIdMapping)));
    let missing = Some(Err(ErrorCode::TransactionAbortable));
    // The transaction has partition 0. `None` means that the request is held.
    for (state, sender, index, adding, verifying) in [
        (Empty, producer(5), 0, at(1), missing),
        (Ongoing, producer(5), 0, at(1), at(1)),
        (Ongoing, producer(5), 1, at(2), missing),
        (Ongoing, producer(4), 0, fenced, fenced),
        (Ongoing, producer(6), 0, fenced, fenced),
        (Ongoing, rotated(5), 0, unmapped, unmapped),
        (PrepareCommit, producer(5), 0, None, None),
        (PrepareAbort, producer(4), 0, None, fenced),
        (CompleteCommit, producer(5), 0, at(4), missing),
        (CompleteAbort, producer(5), 0, at(4), missing),
    ] {
        for (request, expected) in [
            (add(sender, &[index], V1), adding),
            (add(sender, &[index], V2), adding),
            (verify(sender, &[index]), verifying),
        ] {
            let response = ShardTest::in_state(state, 5, V1).send(request.clone());
            assert_eq!(response, expected.map(added), "{state:?} {request:?}");
        }
    }
}

#[test]
fn a_verification_has_a_result_for_each_partition() {
    let mut test = ShardTest::in_state(Ongoing, 5, V1);
    let expected = vec![Err(ErrorCode::TransactionAbortable), Ok(position(1, 1))];
    assert_eq!(test.send(verify(producer(5), &[1, 0])), Some(TransactionResponse::Added(expected)));
}

#[test]
fn a_transaction_stops_growing_while_its_largest_record_still_fits() {
    let mut test = ShardTest::at_epoch(LAST_EPOCH);
    test.shard.set_record_bytes_max(200);
    let too_large = Some(added(Err(ErrorCode::UnknownServerError)));
    let accepted =
        (0..100).position(|index| test.send(add(producer(LAST_EPOCH), &[index], V2)) == too_large);
    assert_eq!(accepted, Some(26));
    assert_eq!(test.send(end(producer(LAST_EPOCH), Commit, V2)), Some(granted(rotated(0))));
    let sizes = test.log.values().map(|(key, value)| key.len() + value.as_ref().unwrap().len());
    assert!(sizes.max() <= Some(200));
}

#[test]
fn only_new_ids_and_new_partitions_need_memory() {
    let new_id = ShardTest::new().plan(&init(None).into()).growth;
    let idle_bytes = ShardTest::at_epoch(5).shard.memory_bytes();
    assert_eq!(new_id, MemoryGrowth { bytes: idle_bytes, adds_entry: true, is_essential: false });

    for state in TransactionState::ALL {
        let test = ShardTest::in_state(state, 5, V1);
        let mut requests = vec![init(None).into(), end(producer(5), Commit, V1).into()];
        requests.push(end(producer(5), Abort, V2).into());
        requests.extend(test.effects.iter().map(written));
        for request in requests {
            assert_eq!(test.plan(&request).growth, MemoryGrowth::default(), "{request:?}");
        }
        assert_ne!(test.plan(&add(producer(5), &[1], V1).into()).growth.bytes, 0);
    }
    assert_eq!(ShardTest::in_state(CompleteCommit, 5, V1).shard.memory_bytes(), idle_bytes);
}
