//! Tests the rules of consumer groups and share groups that depend on a request's version or on the
//! broker, and that their responses decode in each version.

use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse, DeleteShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsRequest, FindCoordinatorRequest, GroupId, OffsetCommitRequest,
    ShareAcknowledgeRequest, ShareFetchRequest, ShareGroupDescribeRequest,
    ShareGroupHeartbeatRequest,
    describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup,
    offset_commit_request::OffsetCommitRequestTopic, share_fetch_request::FetchTopic,
};
use tidelog_protocol::ApiKey;
use tidelog_types::ErrorCode;

use crate::{
    harness::{BrokerTest, text},
    three_broker_cluster::wait_until,
};

/// Calls an API. The versions that the codec lacks are checked by stock clients.
pub fn check_api(test: &BrokerTest, key: ApiKey, version: i16) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    let _timers = runtime.enter();
    let group = |name| GroupId(text(name));
    let (code, expected) = match (key, version) {
        (ApiKey::ShareFetch | ApiKey::ShareAcknowledge, 2)
        | (ApiKey::DescribeShareGroupOffsets, 1) => return,
        (ApiKey::ConsumerGroupHeartbeat, _) => {
            let request = ConsumerGroupHeartbeatRequest::default()
                .with_group_id(group("consumers"))
                .with_member_id(text(if version == 0 { "" } else { "member" }))
                .with_rebalance_timeout_ms(1000)
                .with_subscribed_topic_names(Some(vec![text("topic").into()]))
                .with_topic_partitions(Some(Vec::new()));
            (test.call(version, &request).error_code, ErrorCode::None)
        }
        (ApiKey::ConsumerGroupDescribe, _) => {
            let request =
                ConsumerGroupDescribeRequest::default().with_group_ids(vec![group("consumers")]);
            let described = test.call(version, &request).groups.remove(0);
            assert_eq!(described.members.len(), 2, "one for each version of the heartbeat");
            (described.error_code, ErrorCode::None)
        }
        (ApiKey::ShareGroupHeartbeat, _) => {
            let request = ShareGroupHeartbeatRequest::default()
                .with_group_id(group("sharers"))
                .with_member_id(text("member"))
                .with_subscribed_topic_names(Some(vec![text("topic").into()]));
            (test.call(version, &request).error_code, ErrorCode::None)
        }
        (ApiKey::ShareGroupDescribe, _) => {
            let request =
                ShareGroupDescribeRequest::default().with_group_ids(vec![group("sharers")]);
            (test.call(version, &request).groups[0].error_code, ErrorCode::None)
        }
        (ApiKey::ShareFetch, _) => (
            test.call(version, &ShareFetchRequest::default()).error_code,
            ErrorCode::InvalidRequest,
        ),
        (ApiKey::ShareAcknowledge, _) => (
            test.call(version, &ShareAcknowledgeRequest::default()).error_code,
            ErrorCode::InvalidRequest,
        ),
        (ApiKey::DescribeShareGroupOffsets, _) => {
            let all = DescribeShareGroupOffsetsRequestGroup::default().with_topics(None);
            let request = DescribeShareGroupOffsetsRequest::default().with_groups(vec![all]);
            (test.call(version, &request).groups[0].error_code, ErrorCode::None)
        }
        (ApiKey::AlterShareGroupOffsets, _) => {
            let request = AlterShareGroupOffsetsRequest::default().with_group_id(group("sharers"));
            (test.call(version, &request).error_code, ErrorCode::NonEmptyGroup)
        }
        (ApiKey::DeleteShareGroupOffsets, _) => {
            let request = DeleteShareGroupOffsetsRequest::default().with_group_id(group("absent"));
            (test.call(version, &request).error_code, ErrorCode::GroupIdNotFound)
        }
        other => panic!("{other:?} is checked elsewhere"),
    };
    assert_eq!(code, expected.code(), "{key:?} v{version}");
}

fn join(test: &BrokerTest) -> ConsumerGroupHeartbeatResponse {
    let request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(GroupId(text("group")))
        .with_member_id(text("member"))
        .with_rebalance_timeout_ms(1000)
        .with_subscribed_topic_names(Some(vec![text("topic").into()]))
        .with_topic_partitions(Some(Vec::new()));
    test.call(1, &request)
}

#[test]
fn a_member_of_a_consumer_group_commits_only_with_version_9_or_later() {
    let test = BrokerTest::with(&[("offsets.topic.num.partitions", "1")]);
    test.create_topic("topic", 1, &[]);
    test.call(3, &FindCoordinatorRequest::default().with_key(text("group")));
    wait_until("the member joins", || join(&test).error_code == 0);
    let topic = OffsetCommitRequestTopic::default().with_name(text("topic").into());
    let request = OffsetCommitRequest::default()
        .with_group_id(GroupId(text("group")))
        .with_member_id(text("member"))
        .with_generation_id_or_member_epoch(2)
        .with_topics(vec![topic.with_partitions(vec![Default::default()])]);
    let codes =
        [8, 9].map(|version| test.call(version, &request).topics[0].partitions[0].error_code);
    assert_eq!(codes, [ErrorCode::UnsupportedVersion.code(), 0]);
}

#[test]
fn a_broker_without_the_consumer_protocol_refuses_its_members_but_describes_their_groups() {
    let test = BrokerTest::with(&[("offsets.topic.num.partitions", "1")]);
    test.call(3, &FindCoordinatorRequest::default().with_key(text("group")));
    wait_until("the member joins", || join(&test).error_code == 0);
    let protocols = ("group.coordinator.rebalance.protocols", "CLASSIC, share");
    let test = BrokerTest::start(test.stop(), &[protocols]);
    assert_eq!(join(&test).error_code, ErrorCode::UnsupportedVersion.code());
    let describe =
        ConsumerGroupDescribeRequest::default().with_group_ids(vec![text("group").into()]);
    wait_until("the group is described", || test.call(1, &describe).groups[0].error_code == 0);
}

#[test]
fn only_the_first_response_of_a_share_session_names_partitions_without_records() {
    let test = BrokerTest::with(&[("offsets.topic.num.partitions", "1")]);
    let id = uuid::Uuid::from_bytes(test.create_topic("topic", 1, &[]).0);
    test.call(3, &FindCoordinatorRequest::default().with_key(text("group")));
    let join = ShareGroupHeartbeatRequest::default()
        .with_group_id(GroupId(text("group")))
        .with_member_id(text("member"))
        .with_subscribed_topic_names(Some(vec![text("topic").into()]));
    wait_until("the member joins", || test.call(1, &join).error_code == 0);
    let topic = FetchTopic::default().with_topic_id(id).with_partitions(vec![Default::default()]);
    let request = ShareFetchRequest::default()
        .with_group_id(Some(GroupId(text("group"))))
        .with_member_id(Some(text("member")))
        .with_max_records(1)
        .with_topics(vec![topic]);
    let codes = [0, 1].map(|epoch| {
        let topics = test.call(1, &request.clone().with_share_session_epoch(epoch)).responses;
        Vec::from_iter(topics.iter().flat_map(|it| &it.partitions).map(|it| it.error_code))
    });
    assert_eq!(codes, [vec![0], vec![]]);
}
