//! Tests that a producer is acknowledged only once its records are synced.

use std::{env, process::Command};

use kafka_protocol::messages::{
    CreateTopicsRequest,
    create_topics_request::{CreatableReplicaAssignment, CreatableTopic},
};
use tidelog_journal::error::EXIT_CODE;
use tidelog_net::{Handled, request_handler_trait::Reply};

use crate::{
    admin_apis::{deleted, records_request},
    harness::{BrokerTest, is_pending, resolve, text},
    record_helpers::{Fetch, batch, batches, idempotent, produce, produce_request, produced},
    three_broker_cluster::{start_three_nodes_with, wait_until},
    topics::delete,
};

/// Starts a broker whose topic has one record, and holds back all further syncs.
pub fn with_held_syncs() -> BrokerTest {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    assert_eq!(produce(&test, "topic", batch(&["synced"])), (0, 0));
    test.syncs.hold_batches();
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
    let once = |acks| produce_request("topic", acks, &[(0, idempotent(1000, 0, 0, &["once"]))]);
    for original in ["waits", "is gone"] {
        let test = with_held_syncs();
        let sent = test.send(9, &once(-1));
        test.syncs.until_held();
        // A connection that closes or times out drops its pending response.
        let waiting = (original == "waits").then_some(sent);
        let mut repeated = [-1, 1].map(|acks| test.send(9, &once(acks)));
        assert!(repeated.iter_mut().all(is_pending), "the original {original}");
        test.syncs.release();
        for answer in repeated.into_iter().chain(waiting) {
            assert_eq!(produced(answer), (0, 1), "the original {original}");
        }
        assert_eq!(batches(&Fetch::default().call(&test)), [(0, 1), (1, 1)], "{original}");
    }
}

#[test]
fn a_timeout_does_not_limit_the_wait_for_the_leaders_own_sync() {
    let test = with_held_syncs();
    test.syncs.hold_checkpoints();
    let write = produce_request("topic", -1, &[(0, batch(&["held"]))]).with_timeout_ms(0);
    let mut written = test.send(9, &write);
    let mut trimmed = test.send(2, &records_request("topic", 1).with_timeout_ms(0));
    for handled in [&mut written, &mut trimmed] {
        let Handled::Reply(Reply::Pending(pending)) = handled else { panic!("it didn't wait") };
        assert!(pending.expire().is_pending());
    }
    test.syncs.release();
    assert_eq!((produced(written), deleted(trimmed)), ((0, 1), (0, 1)));
}

/// As in Kafka, the client retries after a timeout and then gets its records' offset.
#[test]
fn a_batch_that_awaits_a_follower_times_out_and_is_stored_once_after_a_retry() {
    let nodes = start_three_nodes_with(&[("replica.lag.time.max.ms", "60000")]);
    let (leader, follower) = (&nodes[0].test, &nodes[1].test);
    let replicas = CreatableReplicaAssignment::default().with_broker_ids(vec![1.into(), 2.into()]);
    let topic = CreatableTopic::default().with_name(text("topic").into());
    let topic =
        topic.with_num_partitions(-1).with_replication_factor(-1).with_assignments(vec![replicas]);
    let create = CreateTopicsRequest::default().with_topics(vec![topic]);
    wait_until("the topic", || [0, 36].contains(&leader.call(7, &create).topics[0].error_code));
    wait_until("a write", || produce(leader, "topic", idempotent(1, 0, 0, &["first"])).0 == 0);
    follower.syncs.hold();
    follower.syncs.hold_checkpoints();
    let write = produce_request("topic", -1, &[(0, idempotent(2, 0, 0, &["once"]))]);
    assert_eq!(produced(leader.send(9, &write.clone().with_timeout_ms(0))), (7, -1));
    assert_eq!(deleted(leader.send(2, &records_request("topic", 1).with_timeout_ms(0))), (7, -1));
    follower.syncs.release();
    assert_eq!(produced(leader.send(9, &write)), (0, 1));
    assert_eq!(batches(&Fetch { offset: 1, ..Fetch::default() }.call(leader)), [(1, 1)]);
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
