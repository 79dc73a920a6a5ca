//! The typed facts of a node's problems, from which `tidelog status` chooses its advice.

use serde::{Deserialize, Serialize};

use super::loss::ListedLoss;

/// The header of `/readyz` that says whether the node waits for its seeds: `true` or `false`.
pub const WAITS_FOR_SEEDS_HEADER: &str = "tidelog-waits-for-seeds";

/// What the advice for a problem depends on, apart from its kind.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProblemFacts {
    /// Whether the problem is about the list of recorded losses, which every node reports.
    pub is_recorded_loss: bool,
    /// The entry of that list, unless the problem stands for several.
    pub loss: Option<Box<ListedLoss>>,
    /// Whether the remote store is missing, or an operator has given it up.
    pub is_store_lost: bool,
    /// Whether the problem sums up the warnings of groups that their topics don't name.
    pub is_of_unnamed_groups: bool,
    /// The partitions to name in `tidelog wal accept-loss`, if no other replica can supply some.
    /// An empty list stands for all that have one replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accept_loss_operands: Option<Vec<String>>,
    /// Whether a full disk lacks inodes rather than bytes.
    pub is_out_of_inodes: bool,
    /// The record that has stopped retention.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub future_date: Option<Box<FutureDate>>,
}

/// A record with a future date, at which a partition's retention has stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FutureDate {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The record's timestamp, in milliseconds since 1970.
    pub date_ms: i64,
    /// The offset of a trim after which retention continues.
    pub trim_offset: i64,
    /// Whether those records are on the nodes' disks, and not in the remote store.
    pub is_local: bool,
}
