//! Tests the warning before unread records are deleted, and the entries of what groups have missed.

use tidelog_protocol::{
    extensions::loss::{GroupLosses, LossRequest, TAG, decode, encode},
    kafka_protocol::messages::{
        DescribeClusterRequest, ShareFetchRequest, ShareGroupHeartbeatRequest,
        share_fetch_request::FetchTopic,
    },
};

use crate::{
    admin_apis::delete_records,
    groups::{self, commit_codes, find_coordinator, group, join, until, wait_until_loaded},
    harness::{BrokerTest, text},
    record_helpers::{Fetch, batch, produce},
    three_broker_cluster::wait_until,
    transactional_producer::{Producer, V1, aborts_once_stable},
};

const NOTHING: [&str; 0] = [];
const HOUR_MS: i64 = 3_600_000;

/// Starts a broker whose topic has ten records.
fn start(configs: &[(&str, &str)]) -> BrokerTest {
    let test = BrokerTest::with(&[
        ("offsets.topic.num.partitions", "1"),
        ("group.initial.rebalance.delay.ms", "0"),
    ]);
    find_coordinator(&test);
    wait_until_loaded(&test);
    test.create_topic("topic", 1, configs);
    produce(&test, "topic", batch(&["a"; 10]));
    test
}

fn commit(test: &BrokerTest, offset: i64) {
    assert_eq!(commit_codes(test, &groups::commit(-1, "", &[("topic", offset)])), [0]);
}

fn trim(test: &BrokerTest, offset: i64) {
    assert_eq!(delete_records(test, "topic", offset), (0, offset));
}

pub fn send(test: &BrokerTest, request: &LossRequest) -> bytes::Bytes {
    let fields = [(TAG, encode(request))].into();
    let request = DescribeClusterRequest::default().with_unknown_tagged_fields(fields);
    test.call(1, &request).unknown_tagged_fields[&TAG].clone()
}

fn losses(test: &BrokerTest) -> GroupLosses {
    decode(&send(test, &LossRequest::OfGroup("group".to_owned()))).expect("a valid response")
}

/// Runs two checks, since one may have begun already, and waits until their entries are stored.
fn check(test: &BrokerTest) -> GroupLosses {
    let checks = || test.metric("tidelog_group_unread_checks_total");
    for _ in 0..2 {
        wait_until_loaded(test);
        let before = checks();
        test.advance_ms(5_000);
        wait_until_loaded(test);
        until("a check has run", || checks() > before);
        until("all is stored", || losses(test).recorded.iter().all(|it| it.id.is_some()));
    }
    losses(test)
}

/// A queued repair shows only once it is stored, so this waits until the other entries are gone.
#[track_caller]
fn assert_entries(test: &BrokerTest, expected: &[&str]) {
    let entries = |losses: GroupLosses| {
        let recorded = losses.recorded.into_iter();
        Vec::from_iter(recorded.map(|it| format!("{} {}", it.kind, it.show_offsets())))
    };
    if entries(check(test)) != expected {
        let found = entries(check(test));
        wait_until(&format!("{found:?} become {expected:?}"), || entries(losses(test)) == expected);
    }
}

#[test]
fn a_stopped_groups_note_outlasts_a_restart_and_becomes_a_problem_with_its_next_commit() {
    let test = start(&[]);
    commit(&test, 3);
    Fetch::default().call(&test); // another group
    test.advance_ms(HOUR_MS);
    trim(&test, 4);
    assert_entries(&test, &["deleted_unread_idle 3 to 3"]);
    let id = check(&test).recorded.remove(0).id;
    send(&test, &LossRequest::Acknowledge(Vec::from_iter(id)));
    trim(&test, 8);
    assert_entries(&test, &["deleted_unread_idle 4 to 7"]);
    let test = test.restart();
    wait_until_loaded(&test);
    commit(&test, 10);
    assert_entries(&test, &["deleted_unread 4 to 7"]);
}

#[test]
fn a_commit_before_the_next_check_hides_no_loss_and_a_late_one_is_none() {
    let lost = &["deleted_unread 3 to 7"][..];
    for (steps, expected) in [
        ("trim commit", lost),
        ("fetch trim fetch commit", lost),
        ("fetch trim check commit", &NOTHING),
        ("commit trim", &NOTHING),
        ("trim commit restart", lost),
        ("fetch trim commit restart", &NOTHING),
        ("commit trim restart", &NOTHING),
        ("fetch commit rewind trim", &["deleted_unread_idle 3 to 7"]),
        // Like sarama, this member never fetches the deleted offsets.
        ("fetch trim join", &["deleted_unread_idle 3 to 7"]),
    ] {
        let mut test = start(&[]);
        commit(&test, 3);
        for step in steps.split(' ') {
            match step {
                "fetch" => drop(Fetch { offset: 3, ..Fetch::default() }.call(&test)),
                "rewind" => commit(&test, 3),
                "restart" => test = test.restart(),
                "trim" => trim(&test, 8),
                "check" => assert_entries(&test, &NOTHING),
                "join" => drop(test.call(3, &join("").with_session_timeout_ms(1_800_000))),
                _ => commit(&test, 10),
            }
        }
        assert_entries(&test, expected);
    }
}

#[test]
fn a_deleted_marker_is_no_loss_even_after_a_restart() {
    let test = start(&[]);
    let mut producer = Producer::init(&test, V1);
    let end = producer.write(&test, "topic", 0) + 2;
    producer.commit();
    aborts_once_stable(&test, "topic", end);
    commit(&test, end - 1);
    trim(&test, end);
    assert_entries(&test, &NOTHING);
    assert_entries(&test.restart(), &NOTHING);
}

#[test]
fn a_warning_comes_by_time_or_by_size_and_ends_when_the_group_has_read_the_records() {
    for (ms, bytes, expected) in [
        ("36000000", "-1", "in 1h 59m"),
        ("-1", "160", "after further"),
        ("360000000", "160", "sooner with more writes, because they take most of retention.bytes"),
    ] {
        let test = start(&[("retention.ms", ms), ("retention.bytes", bytes)]);
        commit(&test, 0);
        test.advance_ms(8 * HOUR_MS);
        let at_risk = check(&test).at_risk;
        assert!(at_risk.len() == 1 && at_risk[0].contains(expected), "{at_risk:?}");
        commit(&test, 10);
        assert_eq!(check(&test), GroupLosses::default());
    }
}

#[test]
fn an_offset_that_expires_before_its_records_is_noted_until_a_reset() {
    let test = start(&[("retention.ms", "-1")]);
    commit(&test, 3);
    test.advance_ms(8 * 24 * HOUR_MS);
    assert_entries(&test, &["offset_expired 3 to 9"]);
    commit(&test, 10);
    assert_entries(&test, &["offset_invalid 3 to 9"]);
    commit(&test, 3);
    assert_entries(&test, &NOTHING);
}

#[test]
fn an_expired_group_is_a_problem_from_its_return_unless_it_then_commits_an_unread_offset() {
    for (offset, expected) in [(5, &NOTHING[..]), (10, &["offset_invalid 3 to 9"][..])] {
        let test = start(&[("retention.ms", "-1")]);
        commit(&test, 3);
        test.advance_ms(8 * 24 * HOUR_MS);
        assert_entries(&test, &["offset_expired 3 to 9"]);
        let joined = test.call(3, &join("").with_session_timeout_ms(1_800_000));
        let mut sync = groups::sync(&joined);
        let partition_0 = b"\0\0\0\0\0\x01\0\x05topic\0\0\0\x01\0\0\0\0\0\0\0\0";
        sync.assignments[0].assignment = partition_0.to_vec().into();
        assert_eq!(test.call(5, &sync).error_code, 0);
        let recorded = check(&test).recorded;
        assert!(recorded.iter().any(|it| it.kind == "offset_invalid"), "{recorded:?}");
        let request = groups::commit(joined.generation_id, &joined.member_id, &[("topic", offset)]);
        assert_eq!(commit_codes(&test, &request), [0]);
        assert_entries(&test, expected);
    }
}

#[test]
fn the_loss_of_a_named_group_is_a_problem_at_once_even_without_an_offset() {
    let test = start(&[("retention.groups", "group")]);
    assert_entries(&test, &NOTHING);
    trim(&test, 8);
    assert_entries(&test, &["deleted_unread 0 to 7"]);
    commit(&test, 8);
    Fetch { offset: 8, ..Fetch::default() }.call(&test); // another group
    trim(&test, 9);
    assert_entries(&test, &["deleted_unread 0 to 8"]);
}

#[test]
fn a_share_group_that_passes_deleted_records_has_an_entry() {
    let test = start(&[]);
    let id = test.metadata(12).topics.into_iter().find(|it| !it.is_internal).unwrap().topic_id;
    let join = ShareGroupHeartbeatRequest::default()
        .with_group_id(group("group"))
        .with_member_id(text("member"))
        .with_subscribed_topic_names(Some(vec![text("topic").into()]));
    until("the member joins", || test.call(1, &join).error_code == 0);
    let topic = FetchTopic::default().with_topic_id(id).with_partitions(vec![Default::default()]);
    let fetch = ShareFetchRequest::default()
        .with_group_id(Some(group("group")))
        .with_member_id(Some(text("member")))
        .with_max_records(1)
        .with_max_bytes(1000)
        .with_topics(vec![topic]);
    test.call(1, &fetch);
    assert_entries(&test, &NOTHING);
    produce(&test, "topic", batch(&["a"; 10]));
    Fetch::default().call(&test); // another group
    trim(&test, 15);
    test.call(1, &fetch.with_share_session_epoch(1));
    assert_entries(&test, &["deleted_unread 10 to 14"]);
}
