//! The requests of `tidelog loss`, as JSON in a tagged field of DescribeCluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidelog_types::recorded_loss::LossKind;

pub use super::mirror::{decode, encode};
use super::{problem_facts::ProblemFacts, tags::DescribeClusterTag};

/// The tag of both the request's and the response's field.
pub const TAG: i32 = DescribeClusterTag::Loss as i32;
/// The most ids in one request.
pub const IDS_MAX: usize = 100;
/// Part of the detail of a loss that [`LossRequest::GiveUpStore`] records. A stored loss has no
/// field for that fact, so these words must not change.
pub const LOST_STORE: &str = "the store is lost";

/// An operator's request. The response is a list of [`ListedLoss`], unless it says otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossRequest {
    /// Returns the open entries.
    List,
    /// Returns the [`GroupLosses`] of a group that the node coordinates.
    OfGroup(String),
    /// Returns the node's [`OwnProblem`]s, for a user that may not describe the cluster.
    OwnProblems,
    /// Ends the notes of a group that the node coordinates, after a reset. The response is empty.
    EndNotes {
        /// The group id.
        group: String,
        /// The topic in which the group was reset.
        topic: String,
    },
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

/// The kind's code, the detail and the facts of a problem of a user's own groups and topics.
pub type OwnProblem = (u8, String, ProblemFacts);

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
    /// In the total of several entries, the [`ListedLoss::reset_offsets`] of them all.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resets: BTreeMap<i32, i64>,
}

/// Replaces the entries of one kind, group and topic with their total. Keeps the order.
#[must_use]
pub fn totals(entries: &[ListedLoss]) -> Vec<ListedLoss> {
    let (mut totals, mut indexes) = (Vec::<ListedLoss>::new(), BTreeMap::new());
    let mut seen = BTreeMap::new();
    for entry in entries {
        let (kind, Some(group), Some(topic)) = (entry.loss_kind(), entry.group(), &entry.topic)
        else {
            totals.push(entry.clone());
            continue;
        };
        let index = *indexes.entry((kind, group, topic)).or_insert(totals.len());
        // A report that is not stored yet includes its partition's stored entry.
        let is_repeated = seen.insert((index, entry.partition), entry.id.is_none()) == Some(true);
        match totals.get_mut(index) {
            None => totals.push(entry.clone()),
            Some(_) if is_repeated => {}
            Some(total) => {
                total.resets = total.reset_offsets().chain(entry.reset_offsets()).collect();
                total.count = total.count.saturating_add(entry.count);
                total.detail = kind.describe(group, topic, total.count, false);
                (total.id, total.partition, total.offsets) = (None, None, Vec::new());
            }
        }
    }
    totals
}

impl ListedLoss {
    /// Returns the kind with its name.
    #[must_use]
    pub fn loss_kind(&self) -> LossKind {
        LossKind::ALL.iter().find(|it| it.2 == self.kind).map_or(LossKind::Unknown(0), |it| it.0)
    }

    /// Returns the group, if the entry is of one and isn't hidden.
    #[must_use]
    pub fn group(&self) -> Option<&str> {
        (self.loss_kind().is_of_group() && self.topic.is_some()).then_some(&self.subject)
    }

    /// Returns each partition with the offset from which the group would read all that is left.
    pub fn reset_offsets(&self) -> impl Iterator<Item = (i32, i64)> {
        let offset = match self.loss_kind() {
            LossKind::OffsetInvalid | LossKind::OffsetExpired => {
                self.offsets.first().map(|it| it.0)
            }
            _ => self.offsets.last().map(|it| it.1),
        };
        self.resets.clone().into_iter().chain(self.partition.zip(offset))
    }

    /// Formats the offsets for people: `0 to 9, 20 to 29`.
    #[must_use]
    pub fn show_offsets(&self) -> String {
        let show = |(start, end): &(i64, i64)| format!("{start} to {}", end.saturating_sub(1));
        Vec::from_iter(self.offsets.iter().map(show)).join(", ")
    }
}
