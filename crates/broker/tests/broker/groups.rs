//! Tests of consumer groups: finding the coordinator, joining, committing offsets and surviving a
//! power loss.

use std::time::{Duration, Instant};

use tidelog_journal::env::mem::MemFileSystem;
use tidelog_net::Handled;
use tidelog_protocol::{
    ApiKey,
    kafka_protocol::messages::{
        DeleteGroupsRequest, DeleteTopicsRequest, DescribeGroupsRequest, DescribeGroupsResponse,
        FindCoordinatorRequest, GroupId, HeartbeatRequest, JoinGroupRequest, JoinGroupResponse,
        LeaveGroupRequest, ListGroupsRequest, OffsetCommitRequest, OffsetDeleteRequest,
        OffsetFetchRequest, OffsetFetchResponse, SyncGroupRequest, SyncGroupResponse, TopicName,
        join_group_request::JoinGroupRequestProtocol,
        leave_group_request::MemberIdentity,
        offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
        offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopic},
        offset_fetch_response::OffsetFetchResponseTopics,
        sync_group_request::SyncGroupRequestAssignment,
    },
};

use crate::{
    admin_apis::delete_records,
    alter_configs::{TOPIC, described},
    harness::{BrokerTest, decode, is_pending, resolve, text},
    record_helpers::{batch, produce},
};

/// The timeout for any wait in a test.
const TIMEOUT: Duration = Duration::from_secs(20);

const NONE: i16 = 0;
const COORDINATOR_NOT_AVAILABLE: i16 = 15;
const NOT_COORDINATOR: i16 = 16;
const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
const ILLEGAL_GENERATION: i16 = 22;
const MEMBER_ID_REQUIRED: i16 = 79;
const NON_EMPTY_GROUP: i16 = 68;
const REBALANCE_IN_PROGRESS: i16 = 27;
const UNKNOWN_MEMBER_ID: i16 = 25;
const GROUP_ID_NOT_FOUND: i16 = 69;

/// Starts a broker with the offsets topic created and no initial rebalance delay.
pub fn with_groups() -> BrokerTest {
    let test = BrokerTest::with(&[("group.initial.rebalance.delay.ms", "0")]);
    assert_eq!(find_coordinator(&test), (NONE, 1));
    assert_eq!(fetch(&test, "nobody").0, NONE, "whoever is named as the coordinator answers");
    test
}

pub fn until(what: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "not in {TIMEOUT:?}: {what}");
        std::thread::yield_now();
    }
}

/// Waits until no shard reports that it is loading.
pub fn wait_until_loaded(test: &BrokerTest) {
    const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;
    let list = || test.call(4, &ListGroupsRequest::default()).error_code;
    until("all shards are loaded", || list() != COORDINATOR_LOAD_IN_PROGRESS);
}

pub fn find_coordinator(test: &BrokerTest) -> (i16, i32) {
    let request = FindCoordinatorRequest::default().with_coordinator_keys(vec![text("group")]);
    let found = test.call(4, &request).coordinators.remove(0);
    (found.error_code, found.node_id.0)
}

pub fn group(id: &str) -> GroupId {
    GroupId(text(id))
}

pub fn join(member_id: &str) -> JoinGroupRequest {
    let protocol = JoinGroupRequestProtocol::default()
        .with_name(text("range"))
        .with_metadata(vec![1, 2, 3].into());
    JoinGroupRequest::default()
        .with_group_id(group("group"))
        .with_session_timeout_ms(30_000)
        .with_rebalance_timeout_ms(30_000)
        .with_member_id(text(member_id))
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol])
}

pub fn sync(joined: &JoinGroupResponse) -> SyncGroupRequest {
    let assigned = SyncGroupRequestAssignment::default()
        .with_member_id(joined.member_id.clone())
        .with_assignment(vec![9, 9].into());
    SyncGroupRequest::default()
        .with_group_id(group("group"))
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id.clone())
        .with_protocol_type(Some(text("consumer")))
        .with_protocol_name(Some(text("range")))
        .with_assignments(vec![assigned])
}

pub fn commit(generation: i32, member_id: &str, offsets: &[(&str, i64)]) -> OffsetCommitRequest {
    let topic = |(topic, offset): &(&str, i64)| {
        let partition = OffsetCommitRequestPartition::default().with_committed_offset(*offset);
        OffsetCommitRequestTopic::default()
            .with_name(TopicName(text(topic)))
            .with_partitions(vec![partition])
    };
    OffsetCommitRequest::default()
        .with_group_id(group("group"))
        .with_generation_id_or_member_epoch(generation)
        .with_member_id(text(member_id))
        .with_topics(offsets.iter().map(topic).collect())
}

pub fn commit_codes(test: &BrokerTest, request: &OffsetCommitRequest) -> Vec<i16> {
    let response = test.call(8, request);
    response.topics.iter().map(|topic| topic.partitions[0].error_code).collect()
}

/// Builds an OffsetFetch request for all offsets of a group.
fn offsets_request(id: &str) -> OffsetFetchRequest {
    let wanted = OffsetFetchRequestGroup::default().with_group_id(group(id)).with_topics(None);
    OffsetFetchRequest::default().with_groups(vec![wanted])
}

/// Returns the group's error code and its offsets by topic from an OffsetFetch response.
fn offsets_in(response: &OffsetFetchResponse) -> (i16, Vec<(String, i64)>) {
    let group = &response.groups[0];
    let topics = group.topics.iter();
    let offset = |topic: &OffsetFetchResponseTopics| {
        (topic.name.to_string(), topic.partitions[0].committed_offset)
    };
    (group.error_code, topics.map(offset).collect())
}

fn fetch(test: &BrokerTest, id: &str) -> (i16, Vec<(String, i64)>) {
    offsets_in(&test.call(8, &offsets_request(id)))
}

/// Creates a stable group with one member.
fn stable(test: &BrokerTest) -> (JoinGroupResponse, SyncGroupResponse) {
    let joined = test.call(3, &join(""));
    assert_eq!(joined.error_code, NONE);
    let synced = test.call(5, &sync(&joined));
    (joined, synced)
}

#[test]
pub fn find_coordinator_creates_the_offsets_topic() {
    let test = BrokerTest::new();
    let unknown = test.call(3, &join(""));
    assert_eq!(unknown.error_code, NOT_COORDINATOR, "there is no topic yet");
    assert_eq!(find_coordinator(&test), (NONE, 1));
    let metadata = test.metadata(12);
    let topic = metadata.topics.iter().find(|t| t.is_internal).expect("an internal topic");
    assert_eq!(topic.name.as_ref().map(|name| name.as_str()), Some("__consumer_offsets"));
    assert_eq!(topic.partitions.len(), 50);
}

#[test]
fn clients_can_neither_write_to_nor_delete_from_internal_topics() {
    const INVALID_TOPIC_EXCEPTION: i16 = 17;
    let (test, name) = (with_groups(), "__consumer_offsets");
    assert_eq!(produce(&test, name, batch(&["forged"])).0, INVALID_TOPIC_EXCEPTION);
    assert_eq!(delete_records(&test, name, 0).0, INVALID_TOPIC_EXCEPTION);
    assert_eq!(fetch(&test, "group").0, NONE, "it serves others");
}

#[test]
fn the_offsets_topic_is_created_with_the_configured_settings() {
    let test = BrokerTest::with(&[
        ("offsets.topic.num.partitions", "3"),
        ("offsets.topic.segment.bytes", "1048576"),
    ]);
    assert_eq!(find_coordinator(&test), (NONE, 1));
    assert_eq!(test.metadata(12).topics[0].partitions.len(), 3);
    for (key, value) in [
        ("cleanup.policy", "compact"),
        ("segment.bytes", "1048576"),
        ("compression.type", "producer"),
    ] {
        let config = described(&test, TOPIC, "__consumer_offsets", key);
        assert_eq!(config.map(|(value, ..)| value).as_deref(), Some(value), "{key}");
    }
}

#[test]
fn a_client_rejoins_with_its_assigned_member_id_and_becomes_the_leader() {
    let test = with_groups();
    let first = test.call(9, &join(""));
    assert_eq!((first.error_code, first.generation_id), (MEMBER_ID_REQUIRED, -1));
    assert!(first.member_id.starts_with("test-"), "{:?}", first.member_id);
    assert_eq!((first.protocol_type, first.protocol_name), (None, None));
    let joined = test.call(9, &join(&first.member_id));
    assert_eq!((joined.error_code, joined.generation_id), (NONE, 1));
    assert_eq!((&joined.leader, &joined.member_id), (&first.member_id, &first.member_id));
    assert_eq!(joined.protocol_name, Some(text("range")));
    assert_eq!(joined.members[0].metadata, vec![1, 2, 3]);
    let synced = test.call(5, &sync(&joined));
    assert_eq!((synced.error_code, &synced.assignment[..]), (NONE, &[9, 9][..]));
}

#[test]
fn an_old_version_gets_an_empty_protocol_name_instead_of_null() {
    let test = with_groups();
    let refused = test.call(4, &join(""));
    assert_eq!((refused.error_code, refused.protocol_name), (MEMBER_ID_REQUIRED, Some(text(""))));
}

#[test]
fn a_member_is_notified_of_a_rebalance_and_waits_for_the_others() {
    let test = with_groups();
    let (first, _) = stable(&test);
    let mut second = test.send(3, &join(""));
    until("the first hears of it", || heartbeat(&test, &first) == REBALANCE_IN_PROGRESS);
    assert!(is_pending(&mut second), "the first has not joined again");
    let again = test.call(3, &join(&first.member_id));
    assert_eq!((again.generation_id, again.members.len()), (2, 2));
    let second = resolve(second).expect("the connection stays").expect("a response");
    let second = decode::<JoinGroupRequest>(3, second);
    assert_eq!((second.generation_id, second.members.len()), (2, 0), "only the leader is told");
}

fn heartbeat(test: &BrokerTest, joined: &JoinGroupResponse) -> i16 {
    let request = HeartbeatRequest::default()
        .with_group_id(group("group"))
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id.clone());
    test.call(3, &request).error_code
}

#[test]
fn members_and_offsets_are_the_same_after_a_power_loss() {
    let test = with_groups();
    test.create_topic("topic", 1, &[]);
    let (member, _) = stable(&test);
    let codes = commit_codes(&test, &commit(1, &member.member_id, &[("topic", 42)]));
    assert_eq!(codes, [NONE]);
    let before = describe(&test);
    for seed in 0..3 {
        let test = test.after_power_loss(seed);
        wait_until_loaded(&test);
        assert_eq!(fetch(&test, "group"), (NONE, vec![("topic".to_owned(), 42)]));
        assert_eq!(describe(&test), before, "the group is what it was");
        assert_eq!(heartbeat(&test, &member), NONE, "its member lives on");
        let codes = commit_codes(&test, &commit(1, &member.member_id, &[("topic", 43)]));
        assert_eq!(codes, [NONE]);
    }
}

fn describe(test: &BrokerTest) -> DescribeGroupsResponse {
    test.call(5, &DescribeGroupsRequest::default().with_groups(vec![group("group")]))
}

#[test]
fn an_unacknowledged_commit_survives_a_power_loss_entirely_or_not_at_all() {
    let test = with_groups();
    test.create_topic("topic", 1, &[]);
    for offset in 1..=20 {
        assert_eq!(commit_codes(&test, &commit(-1, "", &[("topic", offset)])), [NONE]);
        // don't wait for the response
        drop(test.send(8, &commit(-1, "", &[("topic", offset + 1)])));
        let after = test.after_power_loss(u64::try_from(offset).expect("small"));
        wait_until_loaded(&after);
        let (_, offsets) = fetch(&after, "group");
        assert!([offset, offset + 1].contains(&offsets[0].1), "{offsets:?} after {offset}");
    }
}

#[test]
fn an_offset_is_synced_before_its_commit_is_acknowledged() {
    let test = with_groups();
    test.create_topic("topic", 1, &[]);
    for offset in 0..50 {
        let before = test.fs.syncs();
        assert_eq!(commit_codes(&test, &commit(-1, "", &[("topic", offset)])), [NONE]);
        assert!(test.fs.syncs() > before, "offset {offset} was answered before a sync");
    }
}

#[test]
fn a_full_disk_rejects_commits_keeps_members_and_defers_offset_deletion() {
    let fs = MemFileSystem::new();
    let settings = [("group.initial.rebalance.delay.ms", "0"), ("log.segment.bytes", "1000000")];
    let test = BrokerTest::start(fs.clone(), &settings);
    assert_eq!(find_coordinator(&test), (NONE, 1));
    wait_until_loaded(&test);
    for name in ["topic", "gone"] {
        test.create_topic(name, 1, &[]);
    }
    let (member, _) = stable(&test);
    let send =
        |offsets: &[(&str, i64)]| commit_codes(&test, &commit(1, &member.member_id, offsets))[0];
    assert_eq!(send(&[("topic", 1), ("gone", 7)]), NONE);
    fs.set_capacity(8 << 20);
    let value = "x".repeat(100_000);
    until("the disk is full", || {
        produce(&test, "topic", batch(&[&value]));
        send(&[("topic", 2)]) == COORDINATOR_NOT_AVAILABLE
    });
    // The first write that fails may make the coordinator load its partition again.
    until("the coordinator serves", || heartbeat(&test, &member) == NONE);
    let lost = test.metric("tidelog_group_coordinator_lost_total");
    for offset in 3..10 {
        assert_eq!(send(&[("topic", offset)]), COORDINATOR_NOT_AVAILABLE);
    }
    let lost_since = test.metric("tidelog_group_coordinator_lost_total") - lost;
    assert_eq!(lost_since, 0.0, "what the log would not take is not planned");
    assert_eq!(heartbeat(&test, &member), NONE, "its member lives on");
    let delete = DeleteTopicsRequest::default().with_timeout_ms(10_000);
    test.call(4, &delete.with_topic_names(vec![TopicName(text("gone"))]));
    test.create_topic("gone", 1, &[]);
    until("the new topic has no offset, though no tombstone can be written", || {
        let (code, offsets) = fetch(&test, "group");
        assert!(offsets.iter().all(|(topic, _)| topic != "gone"), "{offsets:?}");
        code == NONE
    });
    fs.set_capacity(u64::MAX);
    until("there is room again", || send(&[("topic", 3)]) == NONE);
    assert_eq!(heartbeat(&test, &member), NONE, "nobody had to join again");
    let kept = (NONE, vec![("topic".to_owned(), 3)]);
    until("the deleted topic is forgotten", || fetch(&test, "group") == kept);
}

#[test]
fn at_the_group_memory_limit_existing_members_stay_and_new_groups_are_rejected() {
    const MEMORY_BYTES: f64 = (1 << 20) as f64;
    let delay = ("group.initial.rebalance.delay.ms", "0");
    let test = BrokerTest::with(&[delay, ("group.memory.max.bytes", "1048576")]);
    assert_eq!(find_coordinator(&test), (NONE, 1));
    wait_until_loaded(&test);
    test.create_topic("topic", 1, &[]);
    let (member, _) = stable(&test);
    let mut others = 0;
    let newcomer = |number: i32| {
        let mut request = join("").with_group_id(group(&format!("group-{number}")));
        request.protocols[0].metadata = vec![7; 100_000].into();
        test.call(3, &request)
    };
    while newcomer(others).error_code == NONE {
        others += 1;
        assert!(others < 20, "nothing holds them back");
    }
    assert_eq!(others, 9, "the last tenth is not theirs");
    assert_eq!(newcomer(others).error_code, COORDINATOR_NOT_AVAILABLE);
    assert_eq!(commit_codes(&test, &commit(1, &member.member_id, &[("topic", 1)])), [NONE]);
    assert_eq!(heartbeat(&test, &member), NONE);
    assert_eq!(test.call(3, &join(&member.member_id)).generation_id, 2);
    assert_eq!(test.metric("tidelog_group_memory_refusals_total"), 2.0);
    until("memory is weighed", || test.metric("tidelog_group_memory_bytes") > 0.8 * MEMORY_BYTES);
    let first = group("group-0");
    let member_id =
        test.call(5, &DescribeGroupsRequest::default().with_groups(vec![first.clone()]));
    let member_id = member_id.groups[0].members[0].member_id.clone();
    let leaving = MemberIdentity::default().with_member_id(member_id);
    let leave = LeaveGroupRequest::default().with_group_id(first).with_members(vec![leaving]);
    assert_eq!(test.call(5, &leave).error_code, NONE);
    assert_eq!(newcomer(others).error_code, NONE, "there is room again");
}

#[test]
fn an_unknown_partition_fails_without_affecting_the_others() {
    let test = with_groups();
    test.create_topic("topic", 1, &[]);
    let codes = commit_codes(&test, &commit(-1, "", &[("nothing", 1), ("topic", 2)]));
    assert_eq!(codes, [UNKNOWN_TOPIC_OR_PARTITION, NONE]);
    let mut request = commit(-1, "", &[("topic", 3)]);
    request.topics[0].partitions[0].partition_index = 1;
    assert_eq!(commit_codes(&test, &request), [UNKNOWN_TOPIC_OR_PARTITION]);
    assert_eq!(fetch(&test, "group"), (NONE, vec![("topic".to_owned(), 2)]));
}

#[test]
fn an_offset_is_not_visible_before_its_sync() {
    let test = with_groups();
    test.create_topic("topic", 1, &[]);
    let commit = |offset| test.send(8, &commit(-1, "", &[("topic", offset)]));
    let fetch_offsets = || test.send(8, &offsets_request("group"));
    test.syncs.hold();
    let first = commit(1);
    test.syncs.until_held();
    let mut first = [first, fetch_offsets()];
    let mut second = [commit(2), fetch_offsets()];
    // One thread handles all shards in order, so the earlier requests are planned once this
    // returns. This group is in another partition.
    assert_eq!(fetch(&test, "other"), (NONE, vec![]));
    assert!(first.iter_mut().chain(&mut second).all(is_pending));
    test.syncs.release_one();
    assert_eq!(commit_code_and_offset(first), (NONE, 1));
    test.syncs.until_held();
    assert!(second.iter_mut().all(is_pending), "they wait for the next sync");
    test.syncs.release();
    assert_eq!(commit_code_and_offset(second), (NONE, 2));
}

/// Returns the error code of an OffsetCommit response, and the offset in the OffsetFetch response
/// after it.
fn commit_code_and_offset(results: [Handled; 2]) -> (i16, i64) {
    let [committed, fetched] =
        results.map(|handled| resolve(handled).expect("the connection stays").expect("a response"));
    let committed = decode::<OffsetCommitRequest>(8, committed);
    let (_, offsets) = offsets_in(&decode::<OffsetFetchRequest>(8, fetched));
    (committed.topics[0].partitions[0].error_code, offsets[0].1)
}

#[test]
fn an_unknown_member_cannot_commit_offsets() {
    let test = with_groups();
    test.create_topic("topic", 1, &[]);
    assert_eq!(commit_codes(&test, &commit(7, "who", &[("topic", 1)])), [ILLEGAL_GENERATION]);
}

#[test]
fn deleting_a_topic_deletes_its_offsets() {
    let test = with_groups();
    test.create_topic("kept", 1, &[]);
    test.create_topic("topic", 1, &[]);
    assert_eq!(commit_codes(&test, &commit(-1, "", &[("kept", 1), ("topic", 2)])), [NONE, NONE]);
    let delete = DeleteTopicsRequest::default().with_timeout_ms(10_000);
    let deleted = test.call(4, &delete.with_topic_names(vec![TopicName(text("topic"))]));
    assert_eq!(deleted.responses[0].error_code, NONE);
    let kept = (NONE, vec![("kept".to_owned(), 1)]);
    until("its offsets are forgotten", || fetch(&test, "group") == kept);
    let test = test.after_power_loss(1);
    wait_until_loaded(&test);
    assert_eq!(fetch(&test, "group").1[0], ("kept".to_owned(), 1));
}

#[test]
fn a_group_can_be_deleted_once_its_last_member_has_left() {
    let test = with_groups();
    let (member, _) = stable(&test);
    let delete = DeleteGroupsRequest::default().with_groups_names(vec![group("group")]);
    assert_eq!(test.call(2, &delete).results[0].error_code, NON_EMPTY_GROUP);
    let leaving = MemberIdentity::default().with_member_id(member.member_id.clone());
    let leave = LeaveGroupRequest::default().with_group_id(group("group"));
    let left = test.call(5, &leave.with_members(vec![leaving]));
    assert_eq!((left.error_code, left.members[0].error_code), (NONE, NONE));
    let listed = test.call(5, &ListGroupsRequest::default());
    let states: Vec<_> = listed.groups.iter().map(|g| (&*g.group_state, &*g.group_type)).collect();
    assert_eq!(states.len(), 1);
    assert_eq!(states[0].0, "Empty");
    assert_eq!(test.call(2, &delete).results[0].error_code, NONE);
    assert!(test.call(5, &ListGroupsRequest::default()).groups.is_empty());
    let described = describe(&test);
    assert_eq!(described.groups[0].group_state, text("Dead"));
}

#[test]
fn stopping_the_coordinator_fails_pending_requests_with_not_coordinator() {
    let test = with_groups();
    stable(&test);
    let waiting = test.send(3, &join(""));
    test.broker.stop_coordinators();
    let answer = resolve(waiting).expect("the connection stays").expect("a response");
    let answer = decode::<JoinGroupRequest>(3, answer);
    assert_eq!(answer.error_code, NOT_COORDINATOR);
    let late = test.call(3, &join(""));
    assert_eq!(late.error_code, NOT_COORDINATOR);
}

/// Calls one group API in one version, as its clients do. In versions that identify topics by id,
/// the request lists no topic.
pub fn check_api(test: &BrokerTest, key: ApiKey, version: i16) {
    let topics: &[(&str, i64)] = if version < 10 { &[("topic", 5)] } else { &[] };
    let old = |code: i16, since: i16| if version < since { NONE } else { code };
    match key {
        ApiKey::OffsetCommit => {
            let mut request = commit(-1, "", topics);
            for topic in &mut request.topics {
                topic.partitions[0].committed_leader_epoch = -1;
            }
            let response = test.call(version, &request);
            assert!(response.topics.iter().all(|t| t.partitions[0].error_code == NONE));
        }
        ApiKey::OffsetFetch => offset_fetch(test, version),
        ApiKey::JoinGroup => {
            let rebalance_timeout_ms = if version == 0 { -1 } else { 30_000 };
            let request = join("").with_rebalance_timeout_ms(rebalance_timeout_ms);
            let request = request.with_group_id(group(&format!("joined in {version}")));
            let joined = test.call(version, &request);
            let generation = if version < 4 { 1 } else { -1 };
            let expected = (old(MEMBER_ID_REQUIRED, 4), generation);
            assert_eq!((joined.error_code, joined.generation_id), expected, "v{version}");
        }
        ApiKey::SyncGroup => {
            let mut request = sync(&JoinGroupResponse::default().with_member_id(text("who")));
            if version < 5 {
                (request.protocol_type, request.protocol_name) = (None, None);
            }
            assert_eq!(test.call(version, &request).error_code, UNKNOWN_MEMBER_ID, "v{version}");
        }
        ApiKey::Heartbeat => {
            let request = HeartbeatRequest::default().with_group_id(group("group"));
            assert_eq!(test.call(version, &request).error_code, UNKNOWN_MEMBER_ID, "v{version}");
        }
        ApiKey::LeaveGroup => {
            let request = LeaveGroupRequest::default().with_group_id(group("group"));
            let response = match version < 3 {
                true => test.call(version, &request.with_member_id(text("who"))),
                false => {
                    let who = MemberIdentity::default().with_member_id(text("who"));
                    test.call(version, &request.with_members(vec![who]))
                }
            };
            let code = response.members.first().map_or(response.error_code, |m| m.error_code);
            assert_eq!(code, UNKNOWN_MEMBER_ID, "v{version}");
        }
        ApiKey::DescribeGroups => {
            let request = DescribeGroupsRequest::default().with_groups(vec![group("nobody")]);
            let request = request.with_include_authorized_operations(version >= 3);
            let described = test.call(version, &request).groups.remove(0);
            assert_eq!(described.error_code, old(GROUP_ID_NOT_FOUND, 6), "v{version}");
            assert_eq!(described.group_state, text("Dead"), "v{version}");
        }
        ApiKey::ListGroups => {
            let response = test.call(version, &ListGroupsRequest::default());
            assert!(response.groups.iter().any(|g| *g.group_id.0 == *"group"), "v{version}");
        }
        ApiKey::DeleteGroups => {
            let request = DeleteGroupsRequest::default().with_groups_names(vec![group("nobody")]);
            assert_eq!(test.call(version, &request).results[0].error_code, GROUP_ID_NOT_FOUND);
        }
        ApiKey::OffsetDelete => {
            let partition = OffsetDeleteRequestPartition::default();
            let topic = OffsetDeleteRequestTopic::default().with_name(TopicName(text("topic")));
            let topic = topic.with_partitions(vec![partition]);
            let request = OffsetDeleteRequest::default().with_group_id(group("group"));
            let response = test.call(version, &request.with_topics(vec![topic]));
            assert_eq!((response.error_code, response.topics[0].partitions[0].error_code), (0, 0));
        }
        other => unreachable!("{other:?} is none of a group's"),
    }
}

fn offset_fetch(test: &BrokerTest, version: i16) {
    let offset = match version {
        ..8 => {
            let topic = OffsetFetchRequestTopic::default()
                .with_name(TopicName(text("topic")))
                .with_partition_indexes(vec![0]);
            let request = OffsetFetchRequest::default().with_group_id(group("group"));
            let response = test.call(version, &request.with_topics(Some(vec![topic])));
            response.topics[0].partitions[0].committed_offset
        }
        8.. => {
            let all = OffsetFetchRequestGroup::default().with_group_id(group("group"));
            let request = OffsetFetchRequest::default().with_groups(vec![all.with_topics(None)]);
            let response = test.call(version, &request);
            let topic = &response.groups[0].topics[0];
            assert_eq!(topic.topic_id.is_nil(), version < 10, "v{version}");
            assert_eq!(topic.name.is_empty(), version >= 10, "v{version}");
            topic.partitions[0].committed_offset
        }
    };
    assert_eq!(offset, 5, "v{version}");
}
