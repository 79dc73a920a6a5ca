//! The requests and responses of consumer groups (KIP-848) and share groups (KIP-932), which Kafka
//! calls modern groups.

use std::{borrow::Cow, collections::BTreeSet, sync::Arc, time::Duration};

use tidelog_types::{ErrorCode, LeaderEpoch, Offset, TopicId, TopicIdPartition};

pub use crate::group::modern::describe::ModernGroupSnapshot;
use crate::record::modern::{MemberSubscription, ResolvedPattern};

/// The member epoch with which a member joins or rejoins.
pub const JOIN_EPOCH: i32 = 0;
/// The member epoch with which a member leaves.
pub const LEAVE_EPOCH: i32 = -1;
/// The member epoch with which a static member leaves but keeps its partitions.
pub const STATIC_LEAVE_EPOCH: i32 = -2;

/// A set of partitions of any topics.
pub type Partitions = BTreeSet<TopicIdPartition>;

/// The kinds of group whose coordinator computes the assignment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum GroupKind {
    /// Each partition has at most one member.
    Consumer,
    /// Members share partitions.
    Share,
}

/// An error code, and a message for the client's user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupError {
    /// Kafka's error code.
    pub code: ErrorCode,
    /// What is wrong, and what to do about it.
    pub message: String,
}

/// A ConsumerGroupHeartbeat or ShareGroupHeartbeat request. `None` stands for an unchanged value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberHeartbeat {
    /// The group id.
    pub group_id: String,
    /// The member id.
    pub member_id: String,
    /// The member's epoch, or one of [`JOIN_EPOCH`], [`LEAVE_EPOCH`] and [`STATIC_LEAVE_EPOCH`].
    pub member_epoch: i32,
    /// The instance id, if the member is static.
    pub instance_id: Option<String>,
    /// The member's `client.rack`.
    pub rack_id: Option<String>,
    /// The member's `client.id`.
    pub client_id: String,
    /// The client's address in Kafka's format: `/127.0.0.1`.
    pub client_host: String,
    /// How long the member may take to revoke partitions, in milliseconds.
    pub rebalance_timeout_ms: Option<i32>,
    /// The topics that the member subscribes to by name.
    pub topics: Option<Vec<String>>,
    /// The member's pattern and the topics that match it. An empty pattern drops the previous one.
    pub pattern: Option<(String, ResolvedPattern)>,
    /// The assignor that the member prefers.
    pub assignor: Option<String>,
    /// The partitions that the member owns.
    pub owned: Option<Partitions>,
}

/// The response to a [`MemberHeartbeat`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeartbeatResult {
    /// The member's epoch from now on.
    pub member_epoch: i32,
    /// The member's partitions, unless it already knows them.
    pub assignment: Option<Partitions>,
    /// The longest heartbeat interval that the group allows.
    pub interval_max: Duration,
    /// Whether the member expects more partitions soon.
    pub is_waiting: bool,
    /// A pattern that the caller must resolve again with this member's rights.
    pub stale_pattern: Option<Arc<str>>,
}

/// A member of a [`ModernGroupSnapshot`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DescribedModernMember<'a> {
    /// The member id.
    pub member_id: &'a str,
    /// The member's epoch.
    pub member_epoch: i32,
    /// What the member has reported about itself.
    pub subscription: &'a MemberSubscription,
    /// The partitions that the member owns, including those that it is revoking.
    pub owned: Cow<'a, Partitions>,
    /// The partitions that the member will own.
    pub target: &'a Partitions,
}

/// An administrator's request for the offsets of a share group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShareOffsetsRequest {
    /// DescribeShareGroupOffsets.
    Describe,
    /// AlterShareGroupOffsets, with the new start offsets. It creates a missing group.
    /// Each comes with its partition's current leader epoch.
    Alter(Vec<(TopicIdPartition, Offset, LeaderEpoch)>),
    /// DeleteShareGroupOffsets.
    Delete(BTreeSet<TopicId>),
}

/// A share group's progress in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareOffset {
    /// The first offset that is not finished, or `None` before the first fetch.
    pub start_offset: Option<Offset>,
    /// The number of finished offsets after it.
    pub finished_count: i64,
}

impl GroupKind {
    /// Returns the group type and protocol type that ListGroups reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            GroupKind::Consumer => "consumer",
            GroupKind::Share => "share",
        }
    }
}

impl GroupError {
    /// Creates an error with its own message.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> GroupError {
        GroupError { code, message: message.into() }
    }

    pub(crate) fn group_is_full(group_type: &str, size_max: usize) -> GroupError {
        let key = format!("group.{group_type}.max.size");
        let message = format!("The group has reached {size_max} members. Raise {key} for more.");
        GroupError::new(ErrorCode::GroupMaxSizeReached, message)
    }

    pub(crate) fn unreleased_instance(holder: &str) -> GroupError {
        let message = format!(
            "Member {holder} still uses this group.instance.id. Stop it, or wait until its session \
             has ended."
        );
        GroupError::new(ErrorCode::UnreleasedInstanceId, message)
    }
}

impl From<ErrorCode> for GroupError {
    fn from(code: ErrorCode) -> GroupError {
        GroupError::new(code, code.text())
    }
}

/// Groups sorted partitions by topic.
pub fn by_topic<'a>(
    partitions: impl IntoIterator<Item = &'a TopicIdPartition>,
) -> Vec<(TopicId, Vec<i32>)> {
    let mut topics: Vec<(TopicId, Vec<i32>)> = Vec::new();
    for id in partitions {
        match topics.last_mut() {
            Some((topic_id, indexes)) if *topic_id == id.topic_id => indexes.push(id.partition),
            _ => topics.push((id.topic_id, vec![id.partition])),
        }
    }
    topics
}
