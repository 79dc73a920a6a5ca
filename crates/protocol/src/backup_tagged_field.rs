//! The requests and reports of `tidelog backup`, sent as JSON in a tagged field of DescribeCluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

const TAG: i32 = 10_002;

/// What a node should do in its remote store. Every request needs Alter on the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupRequest {
    /// Lists the prefixes.
    List,
    /// Deletes a hold on this cluster's prefix. The report is empty.
    Release {
        /// The prefix of the cluster that wrote the hold.
        holder: String,
    },
}

/// The contents of a remote store.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupReport {
    /// The prefixes of all clusters, in order.
    pub prefixes: Vec<PrefixReport>,
}

/// The folder of one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefixReport {
    /// The folder's name.
    pub prefix: String,
    /// What the prefix is to the responding cluster.
    pub role: PrefixRole,
    /// Its points, oldest first.
    pub points: Vec<PointReport>,
    /// The prefixes of the clusters that have stopped its sweeps.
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

/// One point. Only its id is known if it is unreadable.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PointReport {
    /// The point's object.
    pub id: String,
    /// When it was taken, in milliseconds since 1970.
    pub time_ms: Option<i64>,
    /// The number of its remote logs.
    pub partitions: Option<u64>,
    /// The size of their records.
    pub bytes: Option<u64>,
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
