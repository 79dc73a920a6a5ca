//! Tests of TxnOffsetCommit, and of OffsetFetch while offsets are pending.

use tidelog_net::request_handler_trait::CloseReason;
use tidelog_protocol::kafka_protocol::messages::{
    AddOffsetsToTxnRequest, FindCoordinatorRequest, OffsetFetchRequest, TopicName,
    TxnOffsetCommitRequest,
    offset_fetch_request::OffsetFetchRequestTopic,
    txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
};
use tidelog_types::ErrorCode;

use crate::{
    cluster_membership_apis::disk_with,
    groups::{self, group},
    harness::{BrokerTest, resolve, text},
    three_broker_cluster::{start_three_nodes_with, voters, wait_until},
    transactional_producer::{
        Producer, V1, V2, find_coordinator, retry, transactional_id, watermarks,
    },
    transactional_writes::delete_topic,
};

const SETTINGS: &[(&str, &str)] = &[
    ("transaction.state.log.num.partitions", "1"),
    ("offsets.topic.num.partitions", "2"),
    ("group.initial.rebalance.delay.ms", "0"),
];
/// The first version of TxnOffsetCommit that needs no AddOffsetsToTxn.
const ADDS_PARTITION: i16 = 5;
const UNSTABLE: Fetched = (ErrorCode::UnstableOffsetCommit, -1);

/// A partition's error code and offset in an OffsetFetch response.
type Fetched = (ErrorCode, i64);

#[test]
fn offsets_follow_the_outcome_of_their_transaction_in_every_version() {
    let test = broker_with_topic();
    let mut committed = -1;
    for version in 0..=ADDS_PARTITION {
        let mut producer = Producer::init(&test, if version < ADDS_PARTITION { V1 } else { V2 });
        for is_commit in [true, false] {
            if version < ADDS_PARTITION {
                add_offsets(&test, &producer);
            }
            commit(&test, version, &producer, committed + 1);
            commit(&test, version, &producer, committed + 2);
            assert_eq!(fetch(&test, true), UNSTABLE, "version {version}");
            assert_eq!(fetch(&test, false), (ErrorCode::None, committed), "version {version}");
            if is_commit {
                producer.commit();
                committed += 2;
            } else {
                producer.abort();
            }
            assert_eq!(offset_once_stable(&test), committed, "version {version}");
        }
    }
}

#[test]
fn a_delayed_commit_does_not_replace_the_offsets_of_the_next_transaction() {
    let mut test = broker_with_topic();
    test.connection_id += 1;
    let mut producer = Producer::init(&test, V1);
    add_offsets(&test, &producer);
    commit(&test, 3, &producer, 10);
    producer.commit();
    add_offsets(&test, &producer);
    commit(&test, 3, &producer, 20);
    let delayed = resolve(test.send_on_older_connection(3, &request(&producer, 10)));
    producer.commit();
    assert_eq!((offset_once_stable(&test), delayed), (20, Err(CloseReason::Superseded)));
}

/// Each commit is sent while the previous transaction's marker may still be in flight.
#[test]
fn version_2_transactions_follow_one_another() {
    let test = broker_with_topic();
    let mut producer = Producer::init(&test, V2);
    for offset in 1..=10 {
        commit(&test, ADDS_PARTITION, &producer, offset);
        if offset < 10 { producer.commit() } else { producer.abort() }
    }
    assert_eq!(offset_once_stable(&test), 9);
}

/// No marker would follow these offsets, so the partition would stay unstable (KIP-890).
#[test]
fn a_commit_outside_its_transaction_is_rejected() {
    let test = broker_with_topic();
    let mut producer = Producer::init(&test, V1);
    add_offsets(&test, &producer);
    commit(&test, 4, &producer, 1);
    producer.abort();
    assert_eq!(offset_once_stable(&test), -1);
    for (version, expected) in
        [(3, ErrorCode::InvalidTxnState), (4, ErrorCode::TransactionAbortable)]
    {
        assert_eq!(final_codes(&test, version, &request(&producer, 2)), [expected]);
    }
    assert_eq!(fetch(&test, true), (ErrorCode::None, -1));
}

#[test]
fn a_new_instance_aborts_the_pending_offsets_and_fences_the_old_one() {
    for (version, protocol) in [(3, V1), (ADDS_PARTITION, V2)] {
        let test = broker_with_topic();
        let zombie = Producer::init(&test, protocol);
        if version < ADDS_PARTITION {
            add_offsets(&test, &zombie);
        }
        commit(&test, version, &zombie, 1);
        Producer::init(&test, protocol);
        // The second group is in the other shard, where only the coordinator can fence the zombie.
        for group_id in ["group", "group1"] {
            let request = request(&zombie, 2).with_group_id(group(group_id));
            assert_eq!(final_codes(&test, version, &request), [ErrorCode::InvalidProducerEpoch]);
        }
        assert_eq!(offset_once_stable(&test), -1);
    }
}

#[test]
fn the_member_and_each_partition_are_checked() {
    let test = broker_with_topic();
    let producer = Producer::init(&test, V2);
    commit(&test, ADDS_PARTITION, &producer, 1);
    let joined = test.call(3, &groups::join(""));
    let of_member = |member_id, generation_id| {
        request(&producer, 2).with_member_id(member_id).with_generation_id(generation_id)
    };
    let valid = of_member(joined.member_id.clone(), joined.generation_id);
    let mut mixed = valid.clone();
    mixed.topics.insert(0, mixed.topics[0].clone().with_name(TopicName(text("unknown"))));
    mixed.topics[1]
        .partitions
        .push(TxnOffsetCommitRequestPartition::default().with_partition_index(1));
    let unknown = ErrorCode::UnknownTopicOrPartition;
    for (request, expected) in [
        (of_member(joined.member_id, 0), &[ErrorCode::IllegalGeneration][..]),
        (of_member(text("zombie"), joined.generation_id), &[ErrorCode::UnknownMemberId]),
        (valid.clone().with_group_id(group("unknown")), &[ErrorCode::IllegalGeneration]),
        (valid.clone().with_group_id(group("")), &[ErrorCode::InvalidGroupId]),
        (valid, &[ErrorCode::None]),
        (mixed, &[unknown, ErrorCode::None, unknown]),
    ] {
        assert_eq!(final_codes(&test, ADDS_PARTITION, &request), expected, "{request:?}");
    }
}

#[test]
fn pending_offsets_and_their_order_survive_a_power_loss() {
    for (has_later_commit, expected) in [(false, 1), (true, 2)] {
        let test = broker_with_topic();
        let producer = Producer::init(&test, V2);
        commit(&test, ADDS_PARTITION, &producer, 1);
        if has_later_commit {
            let response = test.call(8, &groups::commit(-1, "", &[("topic", 2)]));
            assert_eq!(response.topics[0].partitions[0].error_code, 0);
        }
        let restarted = test.after_power_loss(1);
        assert_eq!(fetch(&restarted, true), UNSTABLE);
        producer.with_coordinator(&restarted).commit();
        assert_eq!(offset_once_stable(&restarted), expected);
        assert_eq!(fetch(&restarted.after_power_loss(2), true), (ErrorCode::None, expected));
    }
}

/// The first transaction creates its coordinator's topic, and a leader may learn of that after its
/// producer.
#[test]
fn before_the_first_transaction_its_writes_get_retriable_errors() {
    let disk = disk_with(&[("tidelog.metadata.version", 1)], Vec::new());
    let upgraded = BrokerTest::start(disk, SETTINGS);
    upgraded.create_topic("topic", 1, &[]);
    find_group_coordinator(&upgraded);
    assert_eq!(fetch(&upgraded, true), (ErrorCode::None, -1));
    let elsewhere = broker_with_topic();
    let early = Producer::init(&elsewhere, V2);
    let produced = early.produce(&upgraded, "topic", 0).0;
    let response = upgraded.call(ADDS_PARTITION, &request(&early, 1));
    assert_eq!(
        [produced, response.topics[0].partitions[0].error_code].map(error_code),
        [ErrorCode::NotEnoughReplicas, ErrorCode::CoordinatorLoadInProgress]
    );
    assert_eq!(watermarks(&upgraded, "topic"), (0, 0));
    assert_eq!(fetch(&upgraded, true), (ErrorCode::None, -1));

    let mut producer = Producer::init(&upgraded, V2);
    commit(&upgraded, ADDS_PARTITION, &producer, 2);
    producer.commit();
    assert_eq!(offset_once_stable(&upgraded), 2);
}

#[test]
fn a_restarted_group_coordinator_aborts_hanging_offsets() {
    assert_eq!(offset_once_stable(&with_hanging_offset().restart()), -1);
}

#[test]
fn the_next_group_coordinator_gets_the_pending_offsets_and_their_marker() {
    let nodes = start_three_nodes_with(SETTINGS);
    wait_until("three vote", || nodes.iter().all(|node| voters(node) == 3));
    let node = |id: i32| nodes.iter().find(|node| node.id == id).expect("one of the nodes");
    nodes[0].test.create_topic("topic", 1, &[]);
    let producer = Producer::init(&node(find_coordinator(&nodes[0].test)).test, V2);
    let killed = node(find_group_coordinator(&nodes[0].test));
    commit(&killed.test, ADDS_PARTITION, &producer, 7);
    killed.kill();
    let survivor = &nodes.iter().find(|node| node.id != killed.id).expect("two survive").test;
    let coordinators = || [find_group_coordinator(survivor), find_coordinator(survivor)];
    wait_until("both coordinators are alive", || !coordinators().contains(&killed.id));
    let [groups, transactions] = coordinators().map(|id| &node(id).test);
    assert_eq!(fetch(groups, true), UNSTABLE);
    producer.with_coordinator(transactions).commit();
    assert_eq!(offset_once_stable(groups), 7);
}

#[test]
#[ignore = "waits for the periodic check for hanging transactions"]
fn hanging_offsets_are_aborted_without_an_election() {
    assert_eq!(offset_once_stable(&with_hanging_offset()), -1);
}

/// Returns a broker with a pending offset whose transaction its coordinator has lost.
fn with_hanging_offset() -> BrokerTest {
    let test = broker_with_topic();
    commit(&test, ADDS_PARTITION, &Producer::init(&test, V2), 1);
    assert_eq!(fetch(&test, true), UNSTABLE);
    delete_topic(&test, "__transaction_state");
    Producer::init(&test, V2);
    test
}

fn find_group_coordinator(test: &BrokerTest) -> i32 {
    let request = FindCoordinatorRequest::default().with_coordinator_keys(vec![text("group")]);
    retry(|| {
        let found = test.call(4, &request).coordinators.remove(0);
        (found.error_code, found.node_id.0)
    })
}

pub fn broker_with_topic() -> BrokerTest {
    let test = BrokerTest::with(SETTINGS);
    test.create_topic("topic", 1, &[]);
    test
}

fn add_offsets(coordinator: &BrokerTest, producer: &Producer<'_>) {
    let request = AddOffsetsToTxnRequest::default()
        .with_transactional_id(transactional_id())
        .with_producer_id(producer.id.into())
        .with_producer_epoch(producer.epoch)
        .with_group_id(group("group"));
    retry(|| (coordinator.call(3, &request).error_code, ()));
}

/// Builds a commit for partition 0 of `topic`.
fn request(producer: &Producer<'_>, offset: i64) -> TxnOffsetCommitRequest {
    let partition = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
    let topic = TxnOffsetCommitRequestTopic::default().with_name(TopicName(text("topic")));
    TxnOffsetCommitRequest::default()
        .with_transactional_id(transactional_id())
        .with_producer_id(producer.id.into())
        .with_producer_epoch(producer.epoch)
        .with_group_id(group("group"))
        .with_topics(vec![topic.with_partitions(vec![partition])])
}

#[track_caller]
fn commit(test: &BrokerTest, version: i16, producer: &Producer<'_>, offset: i64) {
    retry(|| {
        (test.call(version, &request(producer, offset)).topics[0].partitions[0].error_code, ())
    });
}

/// Repeats a commit while a coordinator is unavailable, and returns each partition's error code.
fn final_codes(
    test: &BrokerTest,
    version: i16,
    request: &TxnOffsetCommitRequest,
) -> Vec<ErrorCode> {
    let mut codes = Vec::new();
    wait_until("the coordinators respond", || {
        let topics = test.call(version, request).topics;
        let partitions = topics.iter().flat_map(|topic| &topic.partitions);
        codes = partitions.map(|partition| error_code(partition.error_code)).collect();
        !codes.contains(&ErrorCode::CoordinatorLoadInProgress)
    });
    codes
}

fn fetch(test: &BrokerTest, require_stable: bool) -> Fetched {
    let topic = OffsetFetchRequestTopic::default().with_name(TopicName(text("topic")));
    let request = OffsetFetchRequest::default()
        .with_group_id(group("group"))
        .with_topics(Some(vec![topic.with_partition_indexes(vec![0])]))
        .with_require_stable(require_stable);
    let response = retry(|| {
        let response = test.call(7, &request);
        (response.error_code, response)
    });
    let partition = &response.topics[0].partitions[0];
    (error_code(partition.error_code), partition.committed_offset)
}

pub fn offset_once_stable(test: &BrokerTest) -> i64 {
    retry(|| {
        let (code, offset) = fetch(test, true);
        (code.code(), offset)
    })
}

fn error_code(code: i16) -> ErrorCode {
    ErrorCode::from_wire(code).expect("a known code")
}
