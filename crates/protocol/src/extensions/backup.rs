//! The requests and reports of `tidelog backup`, sent as JSON in a tagged field of DescribeCluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::tags::DescribeClusterTag;

const TAG: i32 = DescribeClusterTag::Backup as i32;

/// What a node should do in its remote store. Every request needs Alter on the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupRequest {
    /// Lists the prefixes.
    List,
    /// Tries every kind of request that Tidelog needs of the store. The report is empty.
    Check,
    /// Deletes a hold on this cluster's prefix. The report is empty.
    Release {
        /// The name of the hold.
        holder: String,
    },
    /// Takes a restore point. If that lasts long, the report has no point, but a value for `after`.
    Create {
        /// [`BackupReport::after`], if the request is repeated.
        after: Option<u64>,
    },
    /// Chooses a point, and describes what a restore of it would do.
    Preview(PointQuery),
    /// Reads a point's records for a few seconds. For one topic, it reads what a restore needs.
    Verify {
        /// The point.
        point: PointReference,
        /// Where the previous request has stopped.
        cursor: VerifyCursor,
    },
    /// Begins a restore, unless it is in progress. The report is empty.
    Restore(PointReference),
    /// Begins a restore that leaves damaged records out, or lets the one in progress do so.
    RestoreIntact {
        /// The point.
        point: PointReference,
        /// All of [`Verified::damaged_offsets`].
        left_out: Vec<DamagedOffsets>,
    },
    /// Cancels a restore, and deletes the topics that it has not finished. The report is empty.
    Cancel(PointReference),
    /// Reports on the last restore.
    Progress,
}

/// The response to a [`BackupRequest`]. Each request fills only its own fields.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupReport {
    /// The prefixes of all clusters, in order.
    pub prefixes: Vec<PrefixReport>,
    /// The point that was created or chosen.
    pub point: Option<PointSummary>,
    /// Identifies the point that is being created.
    pub after: Option<u64>,
    /// What was verified.
    pub verified: Option<Verified>,
    /// The last restore.
    pub progress: Option<RestoreProgress>,
}

/// An operator's choice of a point.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PointQuery {
    /// The prefix, or `None` for the cluster's own.
    pub prefix: Option<String>,
    /// The point of exactly this time, or else the last complete one before it.
    pub at_ms: Option<i64>,
    /// One topic's name in the point, and its new name. Without a time, a deleted topic is
    /// preferred.
    pub topic: Option<(String, String)>,
}

/// A point, or one of its topics.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PointReference {
    /// The prefix.
    pub prefix: String,
    /// The name of the point's object.
    pub name: String,
    /// The topic's id in the point, and its new name.
    pub topic: Option<(String, String)>,
}

/// What a point has, or one of its topics.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PointSummary {
    /// The point.
    pub reference: PointReference,
    /// When it was taken, in milliseconds since 1970.
    pub time_ms: i64,
    /// The number of topics, without the internal ones.
    pub topics: u64,
    /// The number of their partitions.
    pub partitions: u64,
    /// The size of the records that a restore loads onto the disks of the leaders.
    pub bytes: u64,
    /// The size of the records that stay in the store.
    pub tiered_bytes: u64,
    /// The number of users.
    pub users: u64,
    /// The number of ACLs.
    pub acls: u64,
    /// The number of quotas.
    pub quotas: u64,
    /// The number of partitions that are in an earlier state. The point is partial if there is one.
    pub failed_count: u64,
    /// Some of those partitions, each with the reason.
    pub failed: Vec<String>,
    /// Some of the topics that the point lacks, because they were being restored.
    pub unrestored_topics: Vec<String>,
    /// Whether the next point is likely to lack fewer failed partitions.
    pub is_catching_up: bool,
    /// The time of the last complete point before this one.
    pub previous_complete_ms: Option<i64>,
    /// What else an operator should know before the restore.
    pub notes: Vec<String>,
    /// The reason why the cluster would refuse the restore.
    pub obstacle: Option<String>,
}

/// The partitions that a verification has yet to read, by their positions in the point.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VerifyCursor {
    /// The partitions that it has begun, each with the offset to continue at.
    pub begun: Vec<(usize, i64)>,
    /// The first partition that it has not begun.
    pub next: usize,
}

/// The result of one request to verify.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Verified {
    /// The size of the records that were read.
    pub bytes: u64,
    /// Each damaged object, after its partition's name and a colon.
    pub damage: Vec<String>,
    /// The offsets of all damage.
    pub damaged_offsets: Vec<DamagedOffsets>,
    /// `None` once all is read.
    pub cursor: Option<VerifyCursor>,
}

/// Offsets of a point's partition whose objects are missing or damaged.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct DamagedOffsets {
    /// The topic's name in the point.
    pub topic: String,
    /// The topic's id in the point.
    pub topic_id: String,
    /// The partition's index.
    pub partition: i32,
    /// The first offset.
    pub start: i64,
    /// The offset after the last one.
    pub end: i64,
    /// Whether they are tiered records that follow intact ones. Consumers can't read past those.
    pub blocks_consumers: bool,
}

/// The state of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreProgress {
    /// What it restores.
    pub source: PointReference,
    /// What it does now, or `None` once it has ended.
    pub step: Option<String>,
    /// The bytes that the leaders have yet to load, if all of them know.
    pub remaining_bytes: Option<u64>,
    /// The reason why it has failed, or why a step is being retried.
    pub error: Option<String>,
    /// Whether that step waits for a missing or damaged object.
    pub is_damaged: bool,
    /// The number of topics that it has created and not finished.
    pub unfinished_count: u64,
    /// Some of those topics.
    pub unfinished: Vec<String>,
}

/// The folder of one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefixReport {
    /// The folder's name.
    pub prefix: String,
    /// What the prefix is to the responding cluster.
    pub role: PrefixRole,
    /// Its restore points, oldest first.
    pub points: Vec<PointReport>,
    /// The names of the holds that stop its sweeps.
    pub holds: Vec<String>,
}

/// What a prefix is to a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PrefixRole {
    /// The cluster writes to it.
    Own,
    /// The cluster has forked from it, and is still copying.
    Source,
    /// The cluster doesn't use it.
    #[serde(other)]
    Other,
}

/// One restore point.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PointReport {
    /// The name of the point's object.
    pub name: String,
    /// When it was taken, in milliseconds since 1970.
    pub time_ms: i64,
    /// Whether it has all partitions in their state at that time.
    pub complete: bool,
}

/// Encodes a request or a report.
#[must_use]
pub fn to_tagged_fields(message: &impl Serialize) -> BTreeMap<i32, Bytes> {
    let json = serde_json::to_vec(message).expect("a backup message must serialize to JSON");
    [(TAG, json.into())].into()
}

/// Decodes a request or a report. Returns `None` if the field is absent or unknown to this release.
#[must_use]
pub fn from_tagged_fields<T: DeserializeOwned>(fields: &BTreeMap<i32, Bytes>) -> Option<T> {
    serde_json::from_slice(fields.get(&TAG)?).ok()
}
