//! The requests of `tidelog loss`, as JSON in a tagged field of DescribeCluster.

use serde::{Deserialize, Serialize};

pub use super::mirror::{decode, encode};
use super::tags::DescribeClusterTag;

/// The tag of both the request's and the response's field.
pub const TAG: i32 = DescribeClusterTag::Loss as i32;
/// The most ids in one request.
pub const IDS_MAX: usize = 100;

/// An operator's request. The response is a list of [`ListedLoss`], unless it says otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossRequest {
    /// Returns the open entries.
    List,
    /// Returns the [`GroupLosses`] of a group that the node coordinates.
    OfGroup(String),
    /// Ends and returns the entries with these ids: all of them, or none.
    Acknowledge(Vec<String>),
    /// If the remote store is missing, makes the leader of these partitions empty the remote logs
    /// whose records it has. The response is a list of notes for the operator.
    GiveUpStore {
        /// The tiered topic.
        topic: String,
        /// At most [`IDS_MAX`].
        partitions: Vec<i32>,
    },
}

/// What one group has missed, and what it is about to miss.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupLosses {
    /// Its open entries.
    pub recorded: Vec<ListedLoss>,
    /// A sentence for each topic whose retention will soon delete unread records.
    pub at_risk: Vec<String>,
}

/// An entry of the list of recorded losses, as one user may see it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedLoss {
    /// Changes with the entry. `None` if it is hidden from the user, or not stored yet.
    pub id: Option<String>,
    /// The name of its kind.
    pub kind: String,
    /// `None` if the loss is not of one topic, or is hidden.
    pub topic: Option<String>,
    /// `None` for the whole topic.
    pub partition: Option<i32>,
    /// The mirror, restore point or group that the kind refers to, or empty.
    pub subject: String,
    /// Each range's first offset, and the offset after its last.
    pub offsets: Vec<(i64, i64)>,
    /// How many offsets or other items are affected.
    pub count: u64,
    /// The time of the first report, in milliseconds since 1970.
    pub first_ms: Option<i64>,
    /// The time of the last report that added something.
    pub last_ms: Option<i64>,
    /// What has happened.
    pub detail: String,
}

impl ListedLoss {
    /// Formats the offsets for people: `0 to 9, 20 to 29`.
    #[must_use]
    pub fn show_offsets(&self) -> String {
        let show = |(start, end): &(i64, i64)| format!("{start} to {}", end.saturating_sub(1));
        Vec::from_iter(self.offsets.iter().map(show)).join(", ")
    }
}
