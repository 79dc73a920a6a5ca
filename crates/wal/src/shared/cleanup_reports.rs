//! What keeps retention and compaction from freeing space, for the node's report.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use tidelog_types::{Offset, TopicIdPartition};

/// The latest findings of the spill thread and the cleaner. Their locks come last.
#[derive(Debug, Default)]
pub(crate) struct CleanupReports {
    pub(crate) blocked_retention: Mutex<BTreeMap<TopicIdPartition, BlockedRetention>>,
    pub(crate) compaction_backlog: Mutex<Option<CompactionBacklog>>,
}

/// A record with a future date, which keeps `retention.ms` from deleting expired records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockedRetention {
    /// The record's timestamp, in milliseconds since 1970.
    pub date_ms: i64,
    /// The log start offset that retention would have reached otherwise.
    pub expired_below: Offset,
}

/// The log whose compaction is most behind: one whose passes fail, or else the longest due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompactionBacklog {
    /// The log's partition.
    pub id: TopicIdPartition,
    /// How long it has been due.
    pub delay: Duration,
    /// Why it is not compacted yet.
    pub cause: BacklogCause,
}

/// Why a log that is due has not been compacted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BacklogCause {
    /// The cleaner is still working on it, or on other logs.
    Workload,
    /// Several passes in a row have found no room for their output.
    NoRoom,
    /// Several passes in a row have failed, the last with this error.
    Failure(String),
}
