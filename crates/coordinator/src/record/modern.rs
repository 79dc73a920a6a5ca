//! The records of consumer groups and share groups. `modern_codec.rs` has their formats.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use tidelog_types::{TopicIdPartition, share_messages::ShareSnapshot};

use super::AssignmentNotes;
use crate::modern_request::Partitions;

/// One key of a modern group and its value. `None` is a tombstone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ModernRecord {
    /// The group's epoch. The group exists for as long as this record does.
    Epoch(Option<GroupEpoch>),
    /// A member, by its id. The member exists for as long as this record does.
    Member(Arc<str>, Option<Arc<MemberSubscription>>),
    /// The epoch of the target assignment, which follows the members' targets in the log.
    TargetEpoch(Option<TargetEpoch>),
    /// A member's part of the target assignment.
    Target(Arc<str>, Option<Arc<Partitions>>),
    /// The partitions that a member has now.
    Assignment(Arc<str>, Option<Arc<CurrentAssignment>>),
    /// The topics that match a consumer group's pattern.
    Pattern(Arc<str>, Option<Arc<ResolvedPattern>>),
    /// A share group's progress in one partition.
    ShareState(TopicIdPartition, Option<Arc<ShareSnapshot>>),
}

/// A group's epoch, and what it stands for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GroupEpoch {
    /// The epoch.
    pub epoch: i32,
    /// A hash of the assignor's inputs: members, subscriptions and topics.
    pub inputs_hash: u64,
}

/// The epoch of a target assignment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetEpoch {
    /// The group epoch for which the assignment was computed.
    pub epoch: i32,
    /// The time of that, in milliseconds since 1970.
    pub timestamp_ms: i64,
    /// Where the group began in its topics without a commit.
    pub notes: Option<Arc<AssignmentNotes>>,
}

/// What a member has reported about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberSubscription {
    /// The instance id, if the member is static.
    pub instance_id: Option<Arc<str>>,
    /// The member's `client.rack`.
    pub rack_id: Option<Arc<str>>,
    /// The member's `client.id`.
    pub client_id: Arc<str>,
    /// The client's address.
    pub client_host: Arc<str>,
    /// The topics that the member subscribes to by name.
    pub topics: Arc<BTreeSet<Arc<str>>>,
    /// The pattern that the member subscribes to.
    pub pattern: Option<Arc<str>>,
    /// How long the member may take to revoke partitions, in milliseconds.
    pub rebalance_timeout_ms: i32,
    /// The assignor that the member prefers.
    pub assignor: Option<Arc<str>>,
    /// Set if the member uses the classic protocol.
    pub classic: Option<ClassicMember>,
}

/// What a consumer group keeps of a classic member's JoinGroup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClassicMember {
    /// The member's own session timeout, in milliseconds.
    pub session_timeout_ms: i32,
    /// The member's protocols and their metadata, in order of preference. Never empty.
    pub protocols: Arc<[(Arc<str>, Bytes)]>,
}

/// Partitions, each with the epoch in which its member got it (KIP-1251).
pub type AssignedPartitions = BTreeMap<TopicIdPartition, i32>;

/// A member's epoch and partitions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CurrentAssignment {
    /// The member's epoch.
    pub epoch: i32,
    /// The epoch that the member still sends if it missed a response.
    pub previous_epoch: i32,
    /// Whether another member still owns a part of this member's target.
    pub awaits_release: bool,
    /// The partitions that the member may use.
    pub assigned: AssignedPartitions,
    /// The partitions that the member must give up, and owns until it confirms that.
    pub revoking: AssignedPartitions,
}

/// The topics that match a pattern.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvedPattern {
    /// The topics' names.
    pub topics: BTreeSet<Arc<str>>,
    /// The version of the metadata that was searched.
    pub metadata_version: u64,
}

impl CurrentAssignment {
    /// Returns the partitions that the member owns.
    pub fn owned(&self) -> impl Iterator<Item = &TopicIdPartition> {
        self.assigned.keys().chain(self.revoking.keys())
    }

    /// Returns whether the member has reached the target assignment of this epoch.
    pub(crate) fn is_reconciled(&self, assignment_epoch: i32) -> bool {
        self.epoch == assignment_epoch && self.revoking.is_empty() && !self.awaits_release
    }
}
