//! The entries of the cluster's list of lost and damaged records.

use std::ops::Range;

use crate::{Offset, TopicId};

/// What has happened to the records. The list bounds each kind separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LossKind {
    /// An object of a remote log is missing or damaged.
    RemoteLogDamaged,
    /// An object of a restore point is missing or damaged.
    BackupDamaged,
    /// A restore has left damaged records out.
    RestoreIncomplete,
    /// A mirror's source has records that its promoted topic lacks.
    LateWrites,
    /// A forced promotion has aborted a transaction that the source has committed.
    CommitAborted,
    /// The schema registry's topic has lost schemas.
    SchemasLost,
}

/// Identifies an entry. Reports with the same key merge.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LossKey {
    /// What has happened.
    pub kind: LossKind,
    /// The topic's name, or empty if the loss is not of one topic.
    pub topic: String,
    /// Tells the topic from a later one with its name. Zero if it is unknown.
    pub topic_id: TopicId,
    /// `None` for the whole topic.
    pub partition: Option<i32>,
    /// The mirror, restore point or group that the kind refers to, or empty.
    pub subject: String,
}

/// What a node has found. Repeating a report changes nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LossReport {
    /// The entry that it belongs to.
    pub key: LossKey,
    /// The affected offsets, in order, or none if they are unknown. Merging unites them.
    pub offsets: Vec<Range<Offset>>,
    /// How many records or schemas are affected, if there are no offsets. Merging takes the most.
    pub count: u64,
    /// One sentence for the operator, such as the store's error.
    pub detail: String,
}

/// An entry of the list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedLoss {
    /// All its reports, merged.
    pub report: LossReport,
    /// The time of the first report, in milliseconds since 1970.
    pub first_ms: i64,
    /// The time of the last report that added something.
    pub last_ms: i64,
}

/// A node's change of the list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LossChange {
    /// Adds an entry, or extends it.
    Found(LossReport),
    /// Confirms a repair. The entry ends once none of its offsets remain.
    Repaired {
        /// The entry.
        key: LossKey,
        /// The offsets that are intact again, or `None` for all.
        offsets: Option<Range<Offset>>,
    },
}
