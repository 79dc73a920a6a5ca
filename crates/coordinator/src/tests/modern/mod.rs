//! The test harness for consumer groups and share groups: a cluster with one topic, and clients.

mod added_partitions;
mod consumer_groups;
mod first_records;
mod migration;
mod positions;
mod random_histories;
mod running_reset;
mod share_groups;

use tidelog_types::{TopicIdPartition, group_config::GroupConfig};

use super::described::DescribedModernGroup;
use super::*;
use crate::ClusterMetadata;
use crate::modern_request::{
    GroupKind, HeartbeatResult, LEAVE_EPOCH, MemberHeartbeat, Partitions, STATIC_LEAVE_EPOCH,
};

const TOPIC: &str = "orders";
const TOPIC_ID: TopicId = Uuid([9; 16]);
const MODERN_SESSION: Duration = Duration::from_secs(45);

/// A cluster whose topic has this many partitions, or doesn't exist with 0.
pub(super) struct OneTopic(pub(super) i32);

impl ClusterMetadata for OneTopic {
    fn version(&self) -> u64 {
        self.0.unsigned_abs().into()
    }

    fn topic(&self, name: &str) -> Option<(TopicId, i32)> {
        (name == TOPIC && self.0 > 0).then_some((TOPIC_ID, self.0))
    }

    fn topic_name(&self, topic_id: TopicId) -> Option<&str> {
        (topic_id == TOPIC_ID && self.0 > 0).then_some(TOPIC)
    }

    fn is_held_for(&self, topic: &str, _: &str) -> bool {
        topic == "held"
    }

    fn group_config(&self, _: &str) -> GroupConfig {
        GroupConfig::default()
    }
}

fn with_partitions(count: i32) -> GroupTest {
    let mut test = GroupTest::new();
    test.set_partitions(count);
    test
}

fn id(partition: i32) -> TopicIdPartition {
    TopicIdPartition { topic_id: TOPIC_ID, partition }
}

fn commit_of(partition: i32, offset: i64) -> CommitOffsets {
    let mut request = non_member_commit(GROUP, TOPIC, partition, offset);
    request.offsets[0].topic_id = TOPIC_ID;
    request
}

fn numbers(partitions: &Partitions) -> Vec<i32> {
    partitions.iter().map(|id| id.partition).collect()
}

/// Builds a heartbeat with all fields.
pub(super) fn full(member_id: &str, member_epoch: i32, owned: &[i32]) -> MemberHeartbeat {
    MemberHeartbeat {
        group_id: GROUP.into(),
        member_id: member_id.into(),
        member_epoch,
        rebalance_timeout_ms: Some(60_000),
        topics: Some(vec![TOPIC.into()]),
        owned: Some(owned.iter().copied().map(id).collect()),
        ..MemberHeartbeat::default()
    }
}

fn of_instance(member_id: &str, member_epoch: i32) -> MemberHeartbeat {
    MemberHeartbeat { instance_id: Some("instance".into()), ..full(member_id, member_epoch, &[]) }
}

/// Encodes the partitions as in a classic subscription or assignment.
fn classic_partitions(partitions: &[i32]) -> Vec<u8> {
    let count = partitions.len() as i32;
    let numbers = [count].into_iter().chain(partitions.iter().copied()).flat_map(i32::to_be_bytes);
    b"\0\0\0\x01\0\x06orders".iter().copied().chain(numbers).collect()
}

fn classic_assignment(partitions: &[i32]) -> Bytes {
    [&[0, 0][..], &classic_partitions(partitions), &[0; 4]].concat().into()
}

/// Builds the JoinGroup of a consumer that still owns these partitions.
fn classic_join(member_id: &str, owned: &[i32]) -> JoinGroup {
    let subscription =
        [b"\0\x01\0\0\0\x01\0\x06orders\0\0\0\0", &classic_partitions(owned)[..]].concat();
    JoinGroup { protocols: vec![("range".into(), subscription.into())], ..dynamic(member_id) }
}

/// Keeps the last record of each key, unless it is a tombstone.
pub(super) fn compacted(log: &[Event]) -> Vec<Event> {
    let mut seen = std::collections::BTreeSet::new();
    let is_kept = |event: &&Event| {
        let Event::Record(record) = event else { return true };
        let (key, value) = record.encode();
        seen.insert(key) && value.is_some()
    };
    let kept: Vec<Event> = log.iter().rev().filter(is_kept).cloned().collect();
    kept.into_iter().rev().collect()
}

impl GroupTest {
    fn set_partitions(&mut self, count: i32) {
        self.partitions = count;
        self.shard.set_metadata(Arc::new(OneTopic(count)));
    }

    fn send_heartbeat(
        &mut self,
        kind: GroupKind,
        request: MemberHeartbeat,
    ) -> Result<HeartbeatResult, ErrorCode> {
        // This is longer than a small group's pause between assignments.
        self.advance(Duration::from_millis(1));
        match self.call(GroupRequest::MemberHeartbeat(kind, Box::new(request))) {
            GroupResponse::MemberHeartbeat(result) => result.map_err(|error| error.code),
            other => panic!("not of a heartbeat: {other:?}"),
        }
    }

    /// Sends a consumer's heartbeat, and returns its epoch and partitions.
    fn beat(&mut self, request: MemberHeartbeat) -> Result<(i32, Vec<i32>), ErrorCode> {
        let result = self.send_heartbeat(GroupKind::Consumer, request)?;
        Ok((result.member_epoch, numbers(&result.assignment.unwrap_or_default())))
    }

    fn consumer_group(&mut self) -> Option<DescribedModernGroup> {
        match self.call(GroupRequest::DescribeModern(GroupKind::Consumer, GROUP.into())) {
            GroupResponse::DescribeModern(snapshot) => {
                snapshot.ok().map(DescribedModernGroup::from)
            }
            other => panic!("not described: {other:?}"),
        }
    }

    fn commit_as(&mut self, member_id: &str, epoch: i32, partition: i32) -> ErrorCode {
        let request = commit_of(partition, 7);
        self.commit(CommitOffsets { member_id: member_id.into(), generation_id: epoch, ..request })
            [0]
    }

    /// Returns the coordinator that takes over with this log.
    fn successor(&self, log: &[Event]) -> GroupTest {
        let mut next = with_partitions(self.partitions);
        next.log = log.to_vec();
        next.restart();
        next
    }
}
