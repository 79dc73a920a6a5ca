//! Tests that abandoned groups and transactional ids neither lock out nor hide those in use.

use tidelog_net::Transport;
use tidelog_protocol::{
    extensions::{node_report::NodeReport, problem_kinds::ProblemKind},
    kafka_protocol::messages::{
        AlterShareGroupOffsetsRequest, DescribeClusterRequest, DescribeGroupsRequest,
        FindCoordinatorRequest, InitProducerIdRequest, ListGroupsRequest,
        alter_share_group_offsets_request::{
            AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
        },
    },
};
use tidelog_types::Principal;

use crate::{
    groups::{commit, commit_codes, find_coordinator, group, join, sync, until, wait_until_loaded},
    harness::{BrokerTest, text},
    record_helpers::{batch, produce},
    transactional_producer::{self, Producer, V1},
};

const GROUP_MEMORY: &str = "group.memory.max.bytes";
const TRANSACTION_MEMORY: &str = "transaction.memory.max.bytes";
const MIB: &str = "1048576";
const REJECTED: i16 = 15;

/// Starts a broker whose topic has two records, of which "group" has read the first.
fn start(settings: &[(&str, &str)]) -> BrokerTest {
    let test = BrokerTest::with(&[&[("group.initial.rebalance.delay.ms", "0")], settings].concat());
    find_coordinator(&test);
    wait_until_loaded(&test);
    test.create_topic("topic", 1, &[]);
    produce(&test, "topic", batch(&["a", "b"]));
    assert_eq!(commit_codes(&test, &commit(-1, "", &[("topic", 1)])), [0]);
    test
}

fn new_group(test: &BrokerTest, number: i32) -> i16 {
    let id = group(&format!("{number:020000}"));
    commit_codes(test, &commit(-1, "", &[("topic", 0)]).with_group_id(id))[0]
}

fn new_transactional_id(test: &BrokerTest, number: i32) -> i16 {
    let id = text(&format!("{number:020000}"));
    let request = InitProducerIdRequest::default().with_transactional_id(Some(id.into()));
    test.call(4, &request.with_transaction_timeout_ms(60_000)).error_code
}

/// Joins "group" as its only member, which owns partition 0 of "topic".
fn start_consumer(test: &BrokerTest) {
    let joined = test.call(3, &join("").with_session_timeout_ms(1_800_000));
    assert_eq!(joined.error_code, 0);
    let mut request = sync(&joined);
    let assignment = b"\0\0\0\0\0\x01\0\x05topic\0\0\0\x01\0\0\0\0\0\0\0\0";
    request.assignments[0].assignment = assignment.to_vec().into();
    assert_eq!(test.call(5, &request).error_code, 0);
}

/// Makes the group coordinator take its periodic measurements, and returns the node's report.
fn next_report(test: &BrokerTest) -> NodeReport {
    test.advance_ms(5_000);
    wait_until_loaded(test);
    // Polling any faster could move the clock past the consumer's session.
    std::thread::sleep(std::time::Duration::from_millis(60));
    report(test)
}

fn report(test: &BrokerTest) -> NodeReport {
    let fields = NodeReport::request_fields();
    let request = DescribeClusterRequest::default().with_unknown_tagged_fields(fields);
    NodeReport::from_tagged_fields(&test.call(1, &request).unknown_tagged_fields).expect("a report")
}

#[test]
fn a_new_group_that_alone_exceeds_the_limit_is_reported() {
    let test = start(&[(GROUP_MEMORY, MIB)]);
    let mut request = join("").with_group_id(group("large"));
    request.protocols[0].metadata = vec![0; 1_000_000].into();
    assert_eq!(test.call(3, &request).error_code, REJECTED);
    let problems = Vec::from_iter(report(&test).problems.iter().map(|problem| problem.kind));
    assert_eq!(problems, [ProblemKind::GroupMemory]);
}

/// A lowered limit leaves the coordinators with as much excess as a failover does.
#[test]
fn far_above_the_dynamic_limits_only_new_groups_and_transactional_ids_are_rejected() {
    let test = start(&[]);
    transactional_producer::find_coordinator(&test);
    Producer::init(&test, V1);
    let create = |number| [new_group(&test, number), new_transactional_id(&test, number)];
    let set_limits = |bytes| {
        let keys = [GROUP_MEMORY, TRANSACTION_MEMORY];
        assert_eq!(keys.map(|key| test.set_on_all_brokers(key, bytes)), [0, 0]);
    };
    assert!((0..100).all(|number| create(number) == [0, 0]));
    set_limits(MIB);
    let problems = Vec::from_iter(report(&test).problems.iter().map(|problem| problem.kind));
    assert_eq!(problems, [ProblemKind::GroupMemory, ProblemKind::TransactionMemory]);
    assert_eq!(create(100), [REJECTED; 2]);
    start_consumer(&test);
    let mut producer = Producer::init(&test, V1);
    producer.write(&test, "topic", 0);
    producer.commit();
    set_limits("2600000");
    assert_eq!(create(100), [0, 0]);
    assert_eq!(report(&test).problems, []);
}

#[test]
fn one_user_leaves_room_for_the_groups_and_transactional_ids_of_another() {
    let mut test = start(&[(GROUP_MEMORY, MIB), (TRANSACTION_MEMORY, MIB)]);
    transactional_producer::find_coordinator(&test);
    for create in [new_group, new_transactional_id] {
        test.transport = Transport::Tls { certificate: Some(Principal::user("a")) };
        assert!((0..52).any(|number| create(&test, number) == REJECTED));
        next_report(&test);
        assert_eq!(create(&test, 100), REJECTED);
        test.transport = Transport::Tls { certificate: Some(Principal::user("b")) };
        assert_eq!(create(&test, 100), 0);
    }
}

#[test]
fn finished_transactional_ids_make_room_and_a_quiet_producer_keeps_its_id() {
    let test = start(&[(TRANSACTION_MEMORY, MIB)]);
    transactional_producer::find_coordinator(&test);
    let mut quiet = Producer::init(&test, V1);
    let init = |checkpoint: i32| {
        let id = text(&format!("{}-0-{checkpoint}", "sink".repeat(2_000)));
        let request = InitProducerIdRequest::default().with_transactional_id(Some(id.into()));
        test.call(4, &request.with_transaction_timeout_ms(60_000)).error_code
    };
    let refused = (0..200).find(|checkpoint| init(*checkpoint) == REJECTED).expect("a full node");
    assert_eq!(test.metric("tidelog_transaction_evictions_total"), 0.0);

    test.advance_ms(16 * 60_000);
    until("a new id fits", || init(refused) == 0);
    assert!(test.metric("tidelog_transaction_evictions_total") > 0.0);
    until("the node reports no problem", || report(&test).problems.is_empty());
    quiet.write(&test, "topic", 0);
    quiet.commit();
}

/// Creates a share group without members, which has read nothing of "topic".
fn new_share_group(test: &BrokerTest, id: &str) -> i16 {
    let topic = AlterShareGroupOffsetsRequestTopic::default()
        .with_topic_name(text("topic").into())
        .with_partitions(vec![AlterShareGroupOffsetsRequestPartition::default()]);
    let request = AlterShareGroupOffsetsRequest::default().with_group_id(group(id));
    test.call(0, &request.with_topics(vec![topic])).error_code
}

#[test]
fn the_longest_idle_share_groups_make_room_with_a_note_unless_they_are_named() {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let _timers = runtime.enter();
    let test = start(&[(GROUP_MEMORY, MIB), ("offsets.retention.minutes", "1")]);
    test.create_topic("other", 1, &[("retention.groups", "named")]);
    assert_eq!(["named", "oldest"].map(|id| new_share_group(&test, id)), [0, 0]);
    let exists = |id: &str| {
        let groups = test.call(4, &ListGroupsRequest::default()).groups;
        groups.iter().any(|listed| listed.group_id == group(id))
    };
    test.advance_ms(120_000);
    next_report(&test);
    assert!(exists("oldest"), "memory is not short");

    for number in 0..120 {
        new_share_group(&test, &format!("workers-{number}"));
    }
    until("the oldest group has a note", || {
        let problems = next_report(&test).problems;
        problems.iter().any(|problem| problem.kind == ProblemKind::IdleGroupLoss)
    });
    assert_eq!(["named", "oldest"].map(exists), [true, false]);
    test.advance_ms(60_000);
    until("a new group fits", || new_share_group(&test, "new") == 0);
    assert!(exists("named"));
}

#[test]
fn a_stuck_group_is_reported_and_has_a_series_beside_larger_lags() {
    for (series_max, expected) in [("1", &["group"][..]), ("0", &[])] {
        let test = start(&[("group.lag.metrics.max", series_max)]);
        assert_eq!(new_group(&test, 0), 0);
        start_consumer(&test);
        until("the group is stalled", || !next_report(&test).stalled_groups.is_empty());
        let families = test.registry.gather();
        let lags = families.iter().filter(|family| family.name() == "tidelog_group_lag_records");
        let groups = lags.flat_map(|it| it.get_metric()).map(|it| it.get_label()[0].value());
        assert!(groups.eq(expected.iter().copied()));
    }
}

#[test]
fn one_request_finds_and_describes_twenty_thousand_groups() {
    let test = start(&[]);
    let ids = || (0..20_000).map(|number| text(&format!("{number:060}")));
    let find = FindCoordinatorRequest::default().with_coordinator_keys(ids().collect());
    assert_eq!(test.call(4, &find).coordinators.len(), 20_000);
    let describe = DescribeGroupsRequest::default().with_groups(ids().map(Into::into).collect());
    let groups = test.call(5, &describe).groups;
    assert_eq!(groups.iter().filter(|group| group.error_code == 0).count(), 20_000);
}
