//! Tests the time and memory of a consumer group with 1,000 members and 50,000 partitions.

#![expect(clippy::disallowed_types, reason = "this test measures time")]

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_coordinator::{
    ClusterMetadata, GroupRequest, GroupResponse, GroupSettings, GroupShard, Now, RequestId,
    modern_request::{GroupKind, MemberHeartbeat},
};
use tidelog_types::{TopicId, Uuid, group_config::GroupConfig};

/// A cluster in which each number is a topic with 1,000 partitions.
struct NumberedTopics;

impl ClusterMetadata for NumberedTopics {
    fn version(&self) -> u64 {
        1
    }

    fn topic(&self, name: &str) -> Option<(TopicId, i32)> {
        Some((Uuid([name.parse().ok()?; 16]), 1_000))
    }

    fn topic_name(&self, _: TopicId) -> Option<&str> {
        None
    }

    fn group_config(&self, _: &str) -> GroupConfig {
        GroupConfig::default()
    }
}

/// Lets a member join or rejoin at this second, and returns its number of partitions.
fn join(shard: &mut GroupShard, member: usize, second: u64) -> usize {
    let heartbeat = MemberHeartbeat {
        group_id: "large".to_owned(),
        member_id: format!("member-{member}"),
        rebalance_timeout_ms: Some(60_000),
        topics: Some((0..50).map(|topic| topic.to_string()).collect()),
        owned: Some(Default::default()),
        ..MemberHeartbeat::default()
    };
    let request = GroupRequest::MemberHeartbeat(GroupKind::Consumer, Box::new(heartbeat));
    let now = Now { elapsed: Duration::from_secs(second), wall_ms: 0, expiry_ms: 0 };
    let planned = shard.plan(RequestId(0), &request, now, Default::default());
    planned.events.iter().for_each(|event| shard.replay(event));
    match &planned.replies[0].1 {
        GroupResponse::MemberHeartbeat(Ok(result)) => result.assignment.iter().flatten().count(),
        other => panic!("not joined: {other:?}"),
    }
}

#[test]
fn a_thousand_members_get_equal_shares_of_fifty_thousand_partitions() {
    let mut shard = GroupShard::new(GroupSettings::default());
    shard.set_metadata(Arc::new(NumberedTopics));
    (0..999).for_each(|member| _ = join(&mut shard, member, 0));
    for (what, member, second) in [("spreading one member's partitions", 1, 1), ("a join", 999, 2)]
    {
        let began = Instant::now();
        join(&mut shard, member, second);
        eprintln!("{what} took {:?}", began.elapsed());
    }
    assert!((0..1_000).all(|member| join(&mut shard, member, 3) == 50));
    assert!(shard.memory_bytes() < 32 << 20, "{}", shard.memory_bytes());
}
