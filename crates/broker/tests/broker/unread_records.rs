//! Tests the warning before unread records are deleted, and the entries of what groups have missed.

use tidelog_protocol::{
    extensions::loss::{GroupLosses, ListedLoss, LossRequest, TAG, decode, encode},
    kafka_protocol::messages::{
        ConsumerGroupHeartbeatRequest, DeleteGroupsRequest, DescribeClusterRequest,
        OffsetFetchRequest, ShareFetchRequest, ShareGroupHeartbeatRequest,
        offset_fetch_request::OffsetFetchRequestTopic,
        share_fetch_request::{AcknowledgementBatch, FetchTopic},
    },
};

use crate::{
    admin_apis::delete_records,
    groups::{self, commit_codes, find_coordinator, group, until, wait_until_loaded},
    harness::{BrokerTest, text},
    record_helpers::{Fetch, batch, produce},
    three_broker_cluster::wait_until,
    transactional_producer::{Producer, V1, aborts_once_stable},
};

const NOTHING: [&str; 0] = [];
const HOUR_MS: i64 = 3_600_000;
const NAMED: &[(&str, &str)] = &[("retention.groups", "group")];

/// Starts a broker whose topic has ten records.
fn start(configs: &[(&str, &str)]) -> BrokerTest {
    let test = BrokerTest::with(&[
        ("offsets.topic.num.partitions", "1"),
        ("group.initial.rebalance.delay.ms", "0"),
    ]);
    find_coordinator(&test);
    wait_until_loaded(&test);
    test.create_topic("topic", 2, configs);
    produce(&test, "topic", batch(&["a"; 10]));
    test
}

pub fn commit(test: &BrokerTest, offset: i64) {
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

/// Returns the offsets of all entries.
pub fn recorded_offsets(test: &BrokerTest) -> Vec<(i64, i64)> {
    let list: Vec<ListedLoss> = decode(&send(test, &LossRequest::List)).expect("a valid response");
    list.into_iter().flat_map(|entry| entry.offsets).collect()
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
fn a_stopped_groups_note_grows_only_when_it_returns_and_stays_a_note() {
    let test = start(&[]);
    commit(&test, 3);
    for offset in [4, 8] {
        trim(&test, offset);
        assert_entries(&test, &["deleted_unread_idle 3 to 3"]);
    }
    let test = test.restart();
    wait_until_loaded(&test);
    commit(&test, 10);
    assert_entries(&test, &["deleted_unread_idle 3 to 7"]);
    test.advance_ms(7 * 24 * HOUR_MS);
    assert_entries(&test, &NOTHING);
}

#[test]
fn each_remedy_ends_a_note_until_the_group_misses_records_after_another_commit() {
    for remedy in ["acknowledge", "reset", "delete"] {
        let test = start(&[]);
        commit(&test, 3);
        trim(&test, 4);
        let ids = Vec::from_iter(check(&test).recorded.remove(0).id);
        match remedy {
            "acknowledge" => drop(send(&test, &LossRequest::Acknowledge(ids))),
            "reset" => {
                commit(&test, 6);
                send(
                    &test,
                    &LossRequest::EndNotes { group: "group".into(), topic: "topic".into() },
                );
            }
            _ => {
                drop(test.call(
                    2,
                    &DeleteGroupsRequest::default().with_groups_names(vec![group("group")]),
                ))
            }
        }
        trim(&test, 6);
        assert_entries(&test, &NOTHING);
        commit(&test, 7);
        trim(&test, 9);
        assert_entries(&test, &["deleted_unread_idle 7 to 8"]);
    }
}

#[test]
fn abandoned_groups_are_counted_and_leave_room_for_a_group_in_use() {
    let test = start(&[]);
    for number in 0..300 {
        let request = groups::commit(-1, "", &[("topic", 1)]);
        assert_eq!(commit_codes(&test, &request.with_group_id(group(&format!("a{number}")))), [0]);
    }
    commit(&test, 3);
    let list_after_trim = |offset| {
        trim(&test, offset);
        check(&test);
        let list = || decode::<Vec<ListedLoss>>(&send(&test, &LossRequest::List)).unwrap();
        until("all is stored", || list().iter().all(|it| it.id.is_some()));
        list()
    };
    let first = list_after_trim(4);
    let refused = first.iter().find(|it| it.group().is_none()).map(|it| it.count);
    assert_eq!((first.len(), refused), (201, Some(101)));
    assert_eq!(list_after_trim(8), first);
    commit(&test, 10);
    assert_entries(&test, &["deleted_unread_idle 3 to 7"]);
}

#[test]
fn a_named_group_loses_exactly_what_is_deleted_before_its_commit() {
    let lost = &["deleted_unread 3 to 7"][..];
    for (steps, expected) in [
        ("trim commit", lost),
        ("fetch trim commit", lost),
        ("commit trim", &NOTHING),
        ("trim commit restart", lost),
        ("commit trim restart", &NOTHING),
        ("restart trim commit", lost),
    ] {
        let mut test = start(NAMED);
        commit(&test, 3);
        for step in steps.split(' ') {
            match step {
                "fetch" => drop(Fetch { offset: 3, ..Fetch::default() }.call(&test)),
                "restart" => {
                    test = test.restart();
                    wait_until_loaded(&test);
                }
                "trim" => trim(&test, 8),
                _ => commit(&test, 10),
            }
        }
        assert_entries(&test, expected);
    }
}

#[test]
fn only_a_named_group_starts_and_resumes_at_the_log_start_and_a_listing_shows_its_commit() {
    for (configs, first, expected) in [(NAMED, [0, 0], [8, 0]), (&[], [-1, -1], [3, -1])] {
        let test = start(configs);
        let topic = OffsetFetchRequestTopic::default().with_name(text("topic").into());
        let both = Some(vec![topic.with_partition_indexes(vec![0, 1])]);
        let offsets = |topics| {
            let request = OffsetFetchRequest::default().with_group_id(group("group"));
            let topic = test.call(7, &request.with_topics(topics)).topics.remove(0);
            Vec::from_iter(topic.partitions.iter().map(|it| it.committed_offset))
        };
        assert_eq!(offsets(both.clone()), first);
        commit(&test, 3);
        trim(&test, 8);
        assert_eq!((offsets(both), offsets(None)), (expected.to_vec(), vec![3]));
    }
}

#[test]
fn deleted_markers_and_aborted_records_are_no_loss_even_after_a_restart() {
    for aborts in [false, true] {
        let test = start(NAMED);
        let mut producer = Producer::init(&test, V1);
        let first = producer.write(&test, "topic", 0);
        if aborts {
            producer.abort()
        } else {
            producer.commit()
        };
        aborts_once_stable(&test, "topic", first + 2);
        commit(&test, if aborts { first } else { first + 1 });
        trim(&test, first + 2);
        assert_entries(&test, &NOTHING);
        assert_entries(&test.restart(), &NOTHING);
    }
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
    assert_entries(&test, &["offset_expired 3 to 9"]);
    commit(&test, 3);
    assert_entries(&test, &NOTHING);
}

#[test]
fn an_offset_beyond_the_end_is_reported_until_the_group_goes_back() {
    for (configs, entry) in [(NAMED, "offset_invalid 10 to 14"), (&[], "offset_expired 10 to 14")] {
        let test = start(configs);
        commit(&test, 15);
        assert_entries(&test, &[entry]);
        produce(&test, "topic", batch(&["a"; 10]));
        commit(&test, 10);
        commit(&test, 20);
        assert_entries(&test, &NOTHING);
    }
}

#[test]
fn the_note_of_an_invalid_offset_grows_to_the_last_commit() {
    let test = start(&[]);
    commit(&test, 15);
    assert_entries(&test, &["offset_expired 10 to 14"]);
    commit(&test, 18);
    assert_entries(&test, &["offset_expired 10 to 17"]);
}

#[test]
fn the_loss_of_a_named_group_is_a_problem_at_once_even_without_an_offset() {
    let test = start(NAMED);
    trim(&test, 8);
    let stored = Vec::from_iter(losses(&test).recorded.into_iter().map(|it| it.id.is_some()));
    assert_eq!(stored, [true], "the entry precedes the deletion");
    assert_entries(&test, &["deleted_unread 0 to 7"]);
    commit(&test, 8);
    trim(&test, 9);
    assert_entries(&test, &["deleted_unread 0 to 8"]);
}

#[test]
fn deleting_a_named_group_right_after_its_first_commit_reports_no_committed_record() {
    let test = start(NAMED);
    assert_entries(&test, &NOTHING);
    commit(&test, 10);
    trim(&test, 10);
    test.call(2, &DeleteGroupsRequest::default().with_groups_names(vec![group("group")]));
    assert_entries(&test, &NOTHING);
}

#[test]
fn a_named_groups_commit_beyond_the_end_is_reported_before_the_next_check() {
    let test = start(NAMED);
    commit(&test, 3);
    commit(&test, 15);
    until("the entry exists", || !losses(&test).recorded.is_empty());
    assert_entries(&test, &["offset_invalid 3 to 14"]);
}

#[test]
fn the_entry_of_a_group_with_members_says_that_they_may_have_jumped() {
    let test = start(NAMED);
    commit(&test, 3);
    trim(&test, 4);
    assert!(!losses(&test).recorded[0].detail.contains("jumped"));
    let join = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group("group"))
        .with_member_id(text("member"))
        .with_rebalance_timeout_ms(60_000)
        .with_topic_partitions(Some(Vec::new()))
        .with_subscribed_topic_names(Some(vec![text("topic").into()]));
    assert_eq!(test.call(1, &join).error_code, 0);
    trim(&test, 5);
    let detail = losses(&test).recorded.remove(0).detail;
    assert!(detail.starts_with("2 offsets of topic-0") && detail.contains("jumped"), "{detail}");
}

#[test]
fn a_share_group_that_passes_deleted_records_has_an_entry() {
    let test = start(&[]);
    let fetch = join_share_group(&test);
    test.call(1, &fetch);
    assert_entries(&test, &NOTHING);
    produce(&test, "topic", batch(&["a"; 10]));
    trim(&test, 15);
    test.call(1, &fetch.with_share_session_epoch(1));
    assert_entries(&test, &["deleted_unread_idle 10 to 14"]);
}

#[test]
fn a_named_share_group_starts_at_the_log_start_and_loses_only_unfinished_records() {
    let test = start(NAMED);
    let mut fetch = join_share_group(&test).with_max_records(10).with_max_wait_ms(10_000);
    let response = test.call(1, &fetch);
    let acquired = &response.responses[0].partitions[0].acquired_records[0];
    assert_eq!((acquired.first_offset, acquired.last_offset), (0, 9));
    let accepted = AcknowledgementBatch::default()
        .with_first_offset(2)
        .with_last_offset(5)
        .with_acknowledge_types(vec![1]);
    fetch.topics[0].partitions[0].acknowledgement_batches.push(accepted);
    test.call(1, &fetch.with_share_session_epoch(1).with_max_wait_ms(0));
    trim(&test, 8);
    assert_eq!(losses(&test).recorded[0].offsets, [(0, 2), (6, 8)]);
}

/// Returns the member's first fetch.
fn join_share_group(test: &BrokerTest) -> ShareFetchRequest {
    let id =
        test.metadata(12).topics.into_iter().find(|it| !it.is_internal).expect("a topic").topic_id;
    let join = ShareGroupHeartbeatRequest::default()
        .with_group_id(group("group"))
        .with_member_id(text("member"))
        .with_subscribed_topic_names(Some(vec![text("topic").into()]));
    until("the member joins", || test.call(1, &join).error_code == 0);
    let topic = FetchTopic::default().with_topic_id(id).with_partitions(vec![Default::default()]);
    ShareFetchRequest::default()
        .with_group_id(Some(group("group")))
        .with_member_id(Some(text("member")))
        .with_max_records(1)
        .with_max_bytes(1000)
        .with_topics(vec![topic])
}
