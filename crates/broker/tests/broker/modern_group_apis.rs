//! Checks that the responses of consumer groups and share groups decode in each version.

use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest,
    DeleteShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequest, GroupId,
    ShareAcknowledgeRequest, ShareFetchRequest, ShareGroupDescribeRequest,
    ShareGroupHeartbeatRequest,
    describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup,
};
use tidelog_protocol::ApiKey;
use tidelog_types::ErrorCode;

use crate::harness::{BrokerTest, text};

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
