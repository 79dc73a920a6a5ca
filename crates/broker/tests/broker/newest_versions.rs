//! Tests the request versions of Kafka 4.4 that the codec lacks, byte by byte.

use bytes::Bytes;
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{
    ApiKey,
    kafka_protocol::messages::{ConsumerGroupHeartbeatRequest, FindCoordinatorRequest},
};
use tidelog_types::ErrorCode;

use crate::{
    alter_configs::{BROKER, SET, alter},
    groups::group,
    harness::{BrokerTest, resolve, text},
    three_broker_cluster::wait_until,
    transactional_offsets::{broker_with_topic, offset_once_stable},
    transactional_producer::{Producer, V2, retry, transactional_id},
};

/// The versions that only this file tests.
pub const VERSIONS: [(ApiKey, i16); 4] = [
    (ApiKey::ApiVersions, 5),
    (ApiKey::DeleteGroups, 3),
    (ApiKey::DescribeLogDirs, 5),
    (ApiKey::TxnOffsetCommit, 6),
];
const NULL: &[u8] = &[0];
const NO_TAGS: &[u8] = &[0];
const ONE_ITEM: &[u8] = &[2];
const ZERO: &[u8] = &[0; 4];

#[test]
fn a_client_that_means_another_node_or_cluster_must_bootstrap_again() {
    let test = BrokerTest::new();
    let own = compact(&test.metadata(12).cluster_id.expect("an id"));
    let software = [compact("librdkafka"), compact("3")].concat();
    let accepted = call(&test, ApiKey::ApiVersions, 4, &[&software]);
    for (cluster_id, node_id, expected) in [
        (NULL, -1_i32, ErrorCode::None),
        (&own[..], 1, ErrorCode::None),
        (&own[..], 2, ErrorCode::RebootstrapRequired),
        (&compact("other")[..], 1, ErrorCode::RebootstrapRequired),
        (&own[..], -1, ErrorCode::InvalidRequest),
        (NULL, 1, ErrorCode::InvalidRequest),
    ] {
        let fields = [&software[..], cluster_id, &node_id.to_be_bytes()];
        let response = call(&test, ApiKey::ApiVersions, 5, &fields);
        assert_eq!(code_at(&response, 0), expected, "{cluster_id:?} {node_id}");
        assert_eq!(response.len() == accepted.len(), expected == ErrorCode::None);
    }
}

#[test]
fn describe_log_dirs_says_whether_the_node_is_cordoned() {
    let test = BrokerTest::new();
    for (dirs, is_cordoned) in [("*", 1), ("", 0)] {
        assert_eq!(alter(&test, BROKER, "1", &[("cordoned.log.dirs", SET, Some(dirs))]).0, 0);
        let [older, newer] = [4, 5].map(|it| call(&test, ApiKey::DescribeLogDirs, it, &[NULL]));
        assert_eq!(newer[older.len() - 2..], [is_cordoned, 0, 0], "before two tag sections");
    }
}

#[test]
fn deleted_groups_have_null_messages_and_their_results_are_audited() {
    let test =
        BrokerTest::with(&[("audit.log.enable", "true"), ("offsets.topic.num.partitions", "1")]);
    let find = FindCoordinatorRequest::default().with_key(text("a"));
    retry(|| (test.call(3, &find).error_code, ()));
    let [a, b] = ["a", "b"].map(compact);
    let result = [&ErrorCode::GroupIdNotFound.code().to_be_bytes()[..], NULL, NO_TAGS].concat();
    let expected = [ZERO, &[3], &a, &result, &b, &result, NO_TAGS].concat();
    wait_until("both groups are not found", || {
        call(&test, ApiKey::DeleteGroups, 3, &[&[3], &a, &b]) == expected
    });
    let lines = test.audit.as_ref().expect("an audit log").0.lock().expect("a lock");
    let (_, last) = lines.last().expect("a line");
    assert!(last.contains("delete group b") && last.contains("GROUP_ID_NOT_FOUND"), "{last}");
}

#[test]
fn a_transaction_commits_offsets_by_topic_id_and_gets_the_groups_own_errors() {
    let test = broker_with_topic();
    let id = test.metadata(12).topics[0].topic_id.into_bytes();
    let mut producer = Producer::init(&test, V2);
    let join = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group("group"))
        .with_member_id(text("member"))
        .with_rebalance_timeout_ms(60_000)
        .with_subscribed_topic_names(Some(vec![text("topic").into()]))
        .with_topic_partitions(Some(Vec::new()));
    let epoch = retry(|| {
        let joined = test.call(1, &join);
        (joined.error_code, joined.member_epoch)
    });
    let name = compact("topic");
    let deleted = |expected| (6, &[7_u8; 16][..], "group", epoch, expected);
    let retries = [deleted(ErrorCode::UnknownTopicId); 20];
    for (version, topic, group_id, epoch, expected) in retries.into_iter().chain([
        deleted(ErrorCode::IllegalGeneration),
        (6, &id[..], "group", epoch, ErrorCode::None),
        deleted(ErrorCode::UnknownTopicId),
        (6, &id[..], "group", epoch + 1, ErrorCode::StaleMemberEpoch),
        (5, &name[..], "group", epoch + 1, ErrorCode::IllegalGeneration),
        (6, &id[..], "unknown", epoch, ErrorCode::GroupIdNotFound),
        (5, &name[..], "unknown", epoch, ErrorCode::IllegalGeneration),
    ]) {
        let ids = [compact(&transactional_id()), compact(group_id)].concat();
        let sender = [&producer.id.to_be_bytes()[..], &producer.epoch.to_be_bytes()].concat();
        let member = [&epoch.to_be_bytes()[..], &compact("member"), NULL].concat();
        let partition = [ONE_ITEM, topic, ONE_ITEM, ZERO].concat();
        let offset = [&7_i64.to_be_bytes()[..], &[0xff; 4], NULL, NO_TAGS, NO_TAGS].concat();
        let fields = [&ids[..], &sender, &member, &partition, &offset];
        let mut response = Bytes::new();
        wait_until("the coordinators respond", || {
            let handled = send(&test, ApiKey::TxnOffsetCommit, version, &fields);
            let closes = version == 6 && expected == ErrorCode::IllegalGeneration;
            assert_eq!(matches!(handled, Handled::ReplyAndClose(..)), closes);
            response = match handled {
                Handled::ReplyAndClose(outgoing, _) => outgoing.to_bytes().slice(9..),
                handled => resolve(handled).unwrap().expect("a response").slice(9..),
            };
            code_at(&response, 4 + partition.len()) != ErrorCode::CoordinatorLoadInProgress
        });
        let code = expected.code().to_be_bytes();
        assert_eq!(response, [ZERO, &partition, &code, &[0; 3]].concat(), "{expected:?}");
    }
    producer.commit();
    assert_eq!(offset_once_stable(&test), 7);
}

/// Sends a flexible request with these fields, and returns the body of its response.
fn call(test: &BrokerTest, api: ApiKey, version: i16, fields: &[&[u8]]) -> Bytes {
    let response = resolve(send(test, api, version, fields)).expect("the connection stays");
    let header_bytes = if api == ApiKey::ApiVersions { 8 } else { 9 };
    response.expect("a response").slice(header_bytes..)
}

fn send(test: &BrokerTest, api: ApiKey, version: i16, fields: &[&[u8]]) -> Handled {
    let header = [api.code(), version, 0, 42, -1].map(i16::to_be_bytes).concat();
    test.send_frame([&header[..], NO_TAGS, &fields.concat(), NO_TAGS].concat().into())
}

fn compact(text: &str) -> Vec<u8> {
    [&[u8::try_from(text.len() + 1).expect("a short text")], text.as_bytes()].concat()
}

fn code_at(body: &[u8], position: usize) -> ErrorCode {
    ErrorCode::from_wire(i16::from_be_bytes([body[position], body[position + 1]])).expect("a code")
}
