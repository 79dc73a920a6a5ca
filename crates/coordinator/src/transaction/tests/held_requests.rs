//! Requests that wait for the markers of the previous transaction.

use super::*;
use crate::MemoryGrowth;
use crate::transaction::shard::{HELD_MAX, HELD_PER_ID_MAX, HOLD_TIMEOUT};

#[test]
fn the_next_add_shares_a_plan_with_the_complete_record() {
    for (version, epoch, next) in
        [(V1, 5, producer(5)), (V2, 5, producer(6)), (V2, LAST_EPOCH, rotated(0))]
    {
        let mut test = ShardTest::in_state(PrepareCommit, epoch, version);
        assert_eq!(test.send(add(next, &[1], version)), None);
        let plan = test.plan(&written(&test.effects[0]));
        let records = plan.events.iter().filter_map(TransactionEvent::record);
        let states: Vec<_> = records.map(|record| record.value.as_ref().unwrap().state).collect();
        assert_eq!((states, plan.growth), (vec![CompleteCommit, Ongoing], MemoryGrowth::default()));
        assert_eq!(test.write_markers(), [added(Ok(position(1, 4)))]);
        assert_eq!(test.describe().partitions, [partition(1)]);
    }
}

#[test]
fn a_request_stays_held_if_an_earlier_one_decides_another_transaction() {
    let mut test = ShardTest::in_state(PrepareCommit, 5, V2);
    test.send(add(producer(6), &[1], V2));
    test.send(init(None));
    test.send(add(producer(6), &[2], V2));
    assert_eq!(test.write_markers(), [added(Ok(position(1, 4)))]);
    assert_eq!(test.effects, [markers(producer(7), Abort, V2, position(1, 5), &[1])]);
    assert_eq!(test.write_markers(), [granted(producer(8)), added(Err(ProducerFenced))]);
}

#[test]
fn a_held_request_gets_concurrent_transactions_after_a_second() {
    let mut test = ShardTest::in_state(PrepareAbort, 5, V1);
    let before = test.shard.clone();
    test.send(add(producer(5), &[1], V1));
    test.send(init(None));
    test.advance(HOLD_TIMEOUT - Duration::from_millis(1));
    assert_eq!(test.take_responses(), []);
    test.advance(Duration::from_millis(1));
    let expected = [added(Err(ConcurrentTransactions)), refused(ConcurrentTransactions)];
    assert_eq!(test.take_responses(), expected);
    assert_eq!(test.shard, before);
}

#[test]
fn held_requests_are_bounded_for_each_id_and_for_the_shard() {
    let mut test = ShardTest::new();
    let full_ids = HELD_MAX / HELD_PER_ID_MAX;
    for number in 0..=full_ids {
        let transactional_id = format!("id-{number}");
        let init = InitProducerId { transactional_id: transactional_id.clone(), ..init(None) };
        test.send(init.clone());
        test.send(AddPartitions { transactional_id, ..add(rotated(0), &[0], V1) });
        for _ in 0..if number < full_ids { HELD_PER_ID_MAX } else { 0 } {
            assert_eq!(test.send(init.clone()), None);
        }
        assert_eq!(test.send(init), Some(refused(ConcurrentTransactions)));
        // A request that can't be held still fences the producer.
        assert_eq!(test.effects.len(), number + 1);
    }
}

#[test]
fn a_report_for_other_markers_completes_nothing() {
    let mut test = ShardTest::in_state(PrepareCommit, 5, V1);
    let first = test.effects[0].clone();
    test.write_markers();
    test.send(add(producer(5), &[0], V1));
    test.send(end(producer(5), Abort, V1));
    let of_old_coordinator = test.effects[0].clone();
    test.fail_over();
    let unknown = WriteMarkers { transactional_id: "unknown".into(), ..first.clone() };
    let earlier = WriteMarkers { prepared_at: position(2, 2), ..first.clone() };
    for markers in [first, earlier, of_old_coordinator, unknown] {
        assert_eq!(test.send(written(&markers)), Some(TransactionResponse::Done));
        assert_eq!(test.describe().state, PrepareAbort);
    }
}
