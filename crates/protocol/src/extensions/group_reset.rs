//! The requests of `tidelog group reset --running`, as JSON in a tagged field of DescribeCluster.

use serde::{Deserialize, Serialize};

pub use super::mirror::{decode, encode};
use super::{loss::GroupLosses, tags::DescribeClusterTag};

/// The tag of both the request's and the response's field.
pub const TAG: i32 = DescribeClusterTag::GroupReset as i32;
/// The most groups that one request describes.
pub const DESCRIBED_GROUPS_MAX: usize = 100;

/// A request to a group's coordinator. The response is a [`ResetReport`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResetRequest {
    /// The group id.
    pub group: String,
    /// Distinguishes a retry from another reset.
    pub id: i64,
    /// The new offsets. Without any, the request changes nothing, and describes the last reset.
    pub offsets: Vec<PartitionReset>,
    /// Whether the reset fails if a committed offset differs from its `from`.
    pub requires_unchanged: bool,
    /// Whether the reset fails if the group has members.
    #[serde(default)]
    pub requires_stopped: bool,
    /// Groups to describe in place of `group`. The response is then a [`GroupReport`] for each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub described: Vec<String>,
}

/// What a coordinator knows of a group, beyond what Kafka's requests return.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupReport {
    /// Its last reset and rebalances.
    pub last_reset: ResetReport,
    /// What it has missed. `None` if the broker has no list of losses.
    pub losses: Option<GroupLosses>,
    /// Topics and partitions without a commit, with the offset at which it began at the latest.
    pub latest_starts: Vec<(String, i32, i64)>,
}

/// A group's offset in one partition, before and after a reset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionReset {
    /// The topic's name.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    /// `None` if the group had no offset.
    pub from: Option<i64>,
    /// The offset of the next record to consume.
    pub to: i64,
}

/// A group, its last reset within a day, and its last rebalances.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResetReport {
    /// The number of members now.
    pub members: usize,
    /// Whether a reset has just removed the members, and they may still rejoin.
    #[serde(default)]
    pub awaits_members: bool,
    /// Whether the members are known to belong to Kafka Streams.
    pub is_streams: bool,
    /// The time of the reset, in milliseconds since 1970.
    pub reset_ms: Option<i64>,
    /// What the reset changed.
    pub offsets: Vec<PartitionReset>,
    /// The partitions in which the next commit came from a client that is not a member.
    pub overwritten: Vec<(String, i32)>,
    /// The last rebalances that the coordinator remembers, the newest first.
    pub rebalances: Vec<PastRebalance>,
}

/// Why a group began to rebalance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastRebalance {
    /// When it began, in milliseconds since 1970.
    pub time_ms: i64,
    /// The label `cause` of `tidelog_group_rebalances_total`.
    pub cause: String,
    /// The member that caused it, if one did.
    pub member: Option<PastRebalanceMember>,
    /// The reason that its client gave.
    pub reason: Option<String>,
}

/// The member that caused a rebalance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastRebalanceMember {
    /// The member id.
    pub id: String,
    /// Its `client.id`.
    pub client_id: String,
    /// Its address.
    pub host: String,
}
