//! Tests that a producer is acknowledged only once its records are synced.

use std::{env, process::Command};

use tidelog_journal::error::EXIT_CODE;
use tidelog_net::Handled;

use crate::{
    harness::{BrokerTest, is_pending, resolve},
    record_helpers::{Fetch, batch, batches, idempotent, produce, produce_request, produced},
    topics::delete,
};

/// Starts a broker whose topic has one record, and holds back all further syncs.
pub fn with_held_syncs() -> BrokerTest {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    assert_eq!(produce(&test, "topic", batch(&["synced"])), (0, 0));
    test.syncs.hold();
    test
}

/// Produces a record, and waits until it is written and its sync is blocked.
pub fn send_held(test: &BrokerTest, acks: i16) -> Handled {
    let sent = test.send(9, &produce_request("topic", acks, &[(0, batch(&["held"]))]));
    test.syncs.until_held();
    sent
}

#[test]
fn acks_1_waits_for_the_sync_as_acks_all_does_and_acks_0_gets_no_response() {
    for acks in [-1, 1] {
        let test = with_held_syncs();
        let mut written = send_held(&test, acks);
        let silent = test.send(9, &produce_request("topic", 0, &[(0, batch(&["silent"]))]));
        assert_eq!(resolve(silent), Ok(None));
        let mut queued = test.send(9, &produce_request("topic", acks, &[(0, batch(&["queued"]))]));
        assert!(is_pending(&mut written) && is_pending(&mut queued), "acks={acks}");
        test.syncs.release();
        assert_eq!([written, queued].map(produced), [(0, 1), (0, 3)], "acks={acks}");
        assert_eq!(batches(&Fetch::default().call(&test)), [(0, 1), (1, 1), (2, 1), (3, 1)]);
    }
}

#[test]
fn a_sync_acknowledges_only_the_records_that_it_covers() {
    for acks in [-1, 1] {
        let test = with_held_syncs();
        let written = send_held(&test, acks);
        let mut queued = test.send(9, &produce_request("topic", acks, &[(0, batch(&["queued"]))]));
        test.syncs.release_one();
        assert_eq!(produced(written), (0, 1), "acks={acks}");
        test.syncs.until_held();
        assert!(is_pending(&mut queued), "acks={acks}");
        assert_eq!(batches(&Fetch::default().call(&test)), [(0, 1), (1, 1)], "acks={acks}");
        test.syncs.release();
        assert_eq!(produced(queued), (0, 2), "acks={acks}");
    }
}

#[test]
fn a_duplicate_batch_is_acknowledged_only_when_its_original_is_synced() {
    let once = |acks, timeout_ms| {
        let records = idempotent(1000, 0, 0, &["once"]);
        produce_request("topic", acks, &[(0, records)]).with_timeout_ms(timeout_ms)
    };
    for (original, timeout_ms) in [("waits", 10_000), ("has timed out", 0), ("is gone", 10_000)] {
        let test = with_held_syncs();
        let sent = test.send(9, &once(-1, timeout_ms));
        test.syncs.until_held();
        let waiting = match original {
            "waits" => Some(sent),
            "is gone" => None, // the connection closed and dropped the pending response
            _ => {
                assert_eq!(produced(sent), (7, -1));
                None
            }
        };
        let mut repeated = [-1, 1].map(|acks| test.send(9, &once(acks, 10_000)));
        assert!(repeated.iter_mut().all(is_pending), "the original {original}");
        test.syncs.release();
        for answer in repeated.into_iter().chain(waiting) {
            assert_eq!(produced(answer), (0, 1), "the original {original}");
        }
        assert_eq!(batches(&Fetch::default().call(&test)), [(0, 1), (1, 1)], "{original}");
    }
}

/// As in Kafka, the client retries after a timeout and then gets its records' offset.
#[test]
fn an_unsynced_batch_times_out_and_is_stored_once_after_a_retry() {
    let test = BrokerTest::new();
    test.create_topic("topic", 2, &[]);
    let [old, new] = [1000, 2000].map(|producer| idempotent(producer, 0, 0, &["once"]));
    assert_eq!(produce(&test, "topic", old.clone()), (0, 0));
    test.syncs.hold();
    let request = produce_request("topic", -1, &[(0, old), (1, new)]);
    let send = |timeout_ms| {
        let response = test.call(9, &request.clone().with_timeout_ms(timeout_ms));
        let results = response.responses[0].partition_responses.iter();
        results.map(|a| (a.index, a.error_code, a.base_offset)).collect::<Vec<_>>()
    };
    assert_eq!(send(0), [(0, 0, 0), (1, 7, -1)]);
    test.syncs.until_held();
    test.syncs.release();
    assert_eq!(send(10_000), [(0, 0, 0), (1, 0, 0)]);
    let mut wanted = Fetch::default().request();
    wanted.topics[0].partitions[0].partition = 1;
    let found = test.call(12, &wanted).responses.remove(0).partitions.remove(0);
    assert_eq!(batches(&found), [(0, 1)]);
}

#[test]
fn records_whose_topic_is_deleted_before_their_sync_are_not_acknowledged() {
    let test = with_held_syncs();
    let sent = [-1, 1].map(|acks| send_held(&test, acks));
    assert_eq!(delete(&test, "topic"), 0);
    assert_eq!(sent.map(produced), [(6, -1); 2]);
    test.syncs.release();
}

/// A broker may lose a partition while a batch waits for its sync, and get it back immediately.
#[test]
fn batches_after_one_that_failed_before_its_sync_are_not_appended_before_it() {
    let test = with_held_syncs();
    let send = |sequence| {
        let batch = idempotent(1000, 0, sequence, &["value"]);
        test.send(9, &produce_request("topic", -1, &[(0, batch)]))
    };
    let first = send(0);
    test.syncs.until_held();
    let deleted = delete(&test, "topic");
    test.syncs.release();
    assert_eq!((deleted, produced(first)), (0, (6, -1)));
    test.create_topic("topic", 1, &[]);
    assert_eq!(produced(send(1)), (6, -1), "it was on its way");
    assert_eq!([0, 1].map(|sequence| produced(send(sequence))), [(0, 0), (0, 1)]);
}

#[test]
fn a_sync_that_fails_ends_the_process_and_acknowledges_nothing() {
    const IS_TO_FAIL: &str = "TIDELOG_TEST_FAILED_SYNC";
    if env::var_os(IS_TO_FAIL).is_some() {
        let test = with_held_syncs();
        let mut sent = [-1, 1].map(|acks| send_held(&test, acks));
        assert!(sent.iter_mut().all(is_pending));
        test.syncs.fail();
        panic!("answered {:?}", sent.map(produced));
    }
    let mut again = Command::new(env::current_exe().expect("this test"));
    let name = "acks_wait_for_sync::a_sync_that_fails_ends_the_process_and_acknowledges_nothing";
    let ended = again.args(["--exact", name]).env(IS_TO_FAIL, "1").output().expect("it runs");
    assert_eq!(ended.status.code(), Some(EXIT_CODE), "{ended:?}");
}
