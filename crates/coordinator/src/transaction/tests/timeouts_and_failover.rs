//! Transaction timeouts, the expiration of ids, and what a new coordinator resumes.

use super::*;
use crate::transaction::shard::SWEPT_IDS_MAX;

const MILLISECOND: Duration = Duration::from_millis(1);
const DAY_MS: i64 = 24 * 60 * 60 * 1000;

/// KAFKA-8803.
#[test]
fn a_timeout_counts_from_the_first_add_whatever_the_wall_clock_does() {
    for shift_ms in [0, -DAY_MS, DAY_MS] {
        let mut test = ShardTest::in_state(Ongoing, 5, V1);
        test.shift_wall_clock(shift_ms);
        test.advance(TIMEOUT - MILLISECOND);
        assert_eq!(test.send(add(producer(5), &[1], V1)), Some(added(Ok(position(1, 2)))));
        test.advance(MILLISECOND);
        assert_eq!(test.effects, [markers(producer(6), Abort, V2, position(1, 3), &[0, 1])]);
        let (transactional_id, producer) = (ID.into(), producer(5));
        let notice = TransactionNotice::TimedOut { transactional_id, producer, timeout: TIMEOUT };
        assert_eq!(test.notices, [notice]);
        test.write_markers();
        assert_eq!(test.describe().state, CompleteAbort);
    }
}

/// KAFKA-20785.
#[test]
fn a_commit_after_a_timeout_gets_producer_fenced() {
    for version in [V1, V2] {
        for (epoch, next) in [(5, producer(6)), (LAST_EPOCH, rotated(0))] {
            let mut test = ShardTest::in_state(Ongoing, epoch, version);
            test.advance(TIMEOUT);
            test.write_markers();
            let response = test.send(end(producer(epoch), Commit, version));
            assert_eq!(response, Some(refused(ProducerFenced)));
            assert_eq!(test.send(init(Some(producer(epoch)))), Some(granted(next)));
        }
    }
}

#[test]
fn each_transaction_has_its_own_timeout_and_a_decided_one_has_none() {
    let mut test = ShardTest::in_state(PrepareCommit, 5, V1);
    test.advance(2 * TIMEOUT);
    test.send(add(producer(5), &[0], V1));
    test.write_markers();
    test.advance(TIMEOUT - MILLISECOND);
    assert_eq!((test.describe().state, test.notices), (Ongoing, vec![]));
}

#[test]
fn a_new_coordinator_starts_a_timeout_in_full() {
    let mut test = ShardTest::in_state(Ongoing, 5, V1);
    test.advance(TIMEOUT - MILLISECOND);
    test.fail_over();
    test.advance(TIMEOUT - MILLISECOND);
    assert_eq!(test.describe().state, Ongoing);
    test.advance(MILLISECOND);
    assert_eq!(test.describe().state, PrepareAbort);
}

#[test]
fn a_new_coordinator_requests_the_same_markers_in_its_own_epoch() {
    for (state, result, version, epoch) in
        [(PrepareCommit, Commit, V1, 5), (PrepareAbort, Abort, V2, 6)]
    {
        let mut test = ShardTest::in_state(state, 5, version);
        test.fail_over();
        let at = |position| markers(producer(epoch), result, version, position, &[0]);
        assert_eq!(test.effects, [at(position(1, 2)), at(position(2, 2))]);
        test.send(add(producer(epoch), &[0], version));
        assert_eq!(test.write_markers(), [added(Ok(position(2, 4)))]);
    }
}

/// Redpanda 6018.
#[test]
fn a_failover_between_two_adds_never_commits_half_a_transaction() {
    for (version, marker_epoch) in [(V1, 5), (V2, 6)] {
        // The first add is acknowledged only by a plan that logs it.
        let plan = ShardTest::at_epoch(5).plan(&add(producer(5), &[0], version).into());
        assert_eq!(plan.events.iter().filter_map(TransactionEvent::record).count(), 1);

        let mut test = ShardTest::in_state(Ongoing, 5, version);
        test.fail_over();
        test.send(add(producer(5), &[1], version));
        test.send(end(producer(5), Commit, version));
        let both = markers(producer(marker_epoch), Commit, version, position(2, 3), &[0, 1]);
        assert_eq!(test.effects, [both]);

        // If the first half was aborted meanwhile, the second can't start a transaction of its own.
        let mut test = ShardTest::in_state(Ongoing, 5, version);
        test.advance(TIMEOUT);
        test.fail_over();
        test.send(add(producer(5), &[1], version));
        assert_eq!(test.write_markers(), [added(Err(ProducerFenced))]);
    }
}

#[test]
fn only_ids_without_an_unfinished_transaction_expire() {
    let settings = TransactionSettings::default();
    let interval = settings.id_expiration_check_interval;
    for (state, remaining) in
        [(Empty, 0), (CompleteCommit, 0), (CompleteAbort, 0), (PrepareCommit, 1)]
    {
        let mut test = ShardTest::in_state(state, 5, V1);
        test.advance(settings.id_expiration - interval);
        assert_eq!(test.notices, []);
        test.advance(interval);
        assert_eq!(
            (test.shard.summary(test.now).ids, test.notices.len()),
            (remaining, 1 - remaining)
        );
        test.fail_over();
        assert_eq!(test.log.len(), remaining);
    }
}

#[test]
fn a_wall_clock_that_jumps_ahead_expires_no_id() {
    let mut test = ShardTest::at_epoch(5);
    test.now.wall_ms += 365 * DAY_MS;
    test.advance(TransactionSettings::default().id_expiration_check_interval);
    assert_eq!(test.describe().state, Empty);
}

#[test]
fn ids_expire_in_bounded_steps() {
    let mut test = ShardTest::new();
    for number in 0..=SWEPT_IDS_MAX {
        test.send(InitProducerId { transactional_id: number.to_string(), ..init(None) });
    }
    test.now.elapsed = test.shard.next_deadline().unwrap();
    test.shift_wall_clock(7 * DAY_MS);
    for remaining in [1, 0] {
        assert_eq!(test.shard.next_deadline(), Some(test.now.elapsed));
        test.apply(test.shard.plan_due(test.now, test.position));
        assert_eq!(test.shard.summary(test.now).ids, remaining);
    }
    assert!(test.shard.next_deadline() > Some(test.now.elapsed));
    assert_eq!(test.shard.memory_bytes(), 0);
}
