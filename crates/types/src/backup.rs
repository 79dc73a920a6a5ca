//! The names of restore points, and the messages between nodes that take or restore one.

use std::fmt;

use crate::{
    LeaderEpoch, Offset, TopicId, TopicIdPartition,
    remote_log::{ObjectId, SweepEpoch},
};

/// The name of a restore point's object. A listing of names is enough to choose a point.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct PointName {
    /// Orders the points of a prefix, whatever the clocks say.
    pub sequence: u64,
    /// When the leaders paused, in milliseconds since 1970.
    pub time_ms: i64,
    /// The object's id. Its epoch is the one before the pause.
    pub id: ObjectId,
    /// Whether every partition was copied up to its cut.
    pub is_complete: bool,
}

/// The records of a partition that retention by age spares after a restore.
///
/// A log loses records only at its start. So they go as soon as a later record expires, or the
/// later records would fill the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SparedRecords {
    /// When the restore ended, in milliseconds since 1970.
    pub restored_ms: i64,
    /// The offset after the restored records, or `None` if the replica doesn't know it.
    pub end_offset: Option<Offset>,
}

impl SparedRecords {
    /// Returns whether the records below `expired_below` must stay although they have expired.
    /// Whatever its timestamp, no later record expires before `retention_ms` has passed.
    #[must_use]
    pub fn must_stay(self, expired_below: Offset, retention_ms: i64, now_ms: i64) -> bool {
        self.end_offset.is_none_or(|end| expired_below <= end)
            || now_ms.saturating_sub(self.restored_ms) <= retention_ms
    }
}

/// The restore points that the next one builds on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BackupChain {
    /// The last sequence number that was used. It never decreases.
    pub sequence: u64,
    /// The newest point.
    pub latest: Option<PointName>,
    /// The newest complete point.
    pub complete: Option<PointName>,
    /// When `complete` last had everything, or else when backups were enabled. `None` while they
    /// are off.
    pub current_ms: Option<i64>,
}

/// Some bytes of a pack, which is an object with the batches of one or more partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PackRange {
    /// The pack.
    pub pack: ObjectId,
    /// The position of the first byte.
    pub position: u64,
    /// The number of bytes.
    pub bytes: u64,
    /// Their CRC-32C.
    pub crc: u32,
}

/// What a restore brings back.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RestoreSource {
    /// The prefix that has the point.
    pub prefix: String,
    /// The point.
    pub point: PointName,
    /// A topic's id in the point, and its new name. `None` restores the whole cluster.
    pub topic: Option<(TopicId, String)>,
}

/// Offsets of a restore point's partition whose objects are missing or damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DamagedRange {
    /// The partition, with its topic's id in the point.
    pub id: TopicIdPartition,
    /// The first offset.
    pub start: Offset,
    /// The offset after the last one.
    pub end: Offset,
}

/// A request between nodes about backups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerBackupRequest {
    /// The leaders of a node take their cuts, and acknowledge nothing beyond them.
    Pause {
        /// A random id of this attempt to take a point.
        attempt: u64,
        /// After this time the node resumes alone, which voids the attempt.
        timeout_ms: u64,
    },
    /// Ends the pause. It fails if the attempt is void.
    Resume {
        /// The attempt.
        attempt: u64,
    },
    /// The leaders of a node copy their logs up to their cuts.
    Copy(CopyRequest),
    /// A group's coordinator stores its offsets in topics that are being restored.
    RestoreOffsets(RestoredOffsets),
    /// A node reports how far it has loaded the partitions that are being restored.
    DescribeLoads,
    /// The active controller takes a point, and waits a few seconds for it.
    CreatePoint {
        /// The value from the previous response, if the request is repeated.
        after: Option<u64>,
    },
    /// The active controller begins a restore.
    BeginRestore(RestoreSource),
    /// The active controller begins or continues a restore, without the damaged records.
    RestoreIntact {
        /// The restore.
        source: RestoreSource,
        /// What it leaves out.
        left_out: Vec<DamagedRange>,
    },
    /// The active controller cancels a restore.
    CancelRestore(RestoreSource),
}

/// The parameters of [`PeerBackupRequest::Copy`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyRequest {
    /// The attempt whose cuts are copied.
    pub attempt: u64,
    /// The index of metadata from after the pause.
    pub metadata_index: u64,
    /// The prefix for new packs.
    pub prefix: String,
    /// The epoch of new packs.
    pub epoch: SweepEpoch,
    /// The point whose copies are continued.
    pub previous: Option<PointName>,
    /// How long the node may upload.
    pub time_limit_ms: u64,
}

/// Some committed offsets of one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredOffsets {
    /// The group id.
    pub group_id: String,
    /// Whether they are the start offsets of a share group.
    pub is_share_group: bool,
    /// The offsets.
    pub offsets: Vec<RestoredOffset>,
}

/// A group's position in a restored partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredOffset {
    /// The partition.
    pub id: TopicIdPartition,
    /// The offset of the next record to consume.
    pub offset: Offset,
    /// The string that the client committed with it.
    pub metadata: String,
}

/// The response to a [`PeerBackupRequest`] that has succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerBackupResponse {
    /// The request has no other result.
    Done,
    /// The result of [`PeerBackupRequest::Copy`].
    Copied {
        /// The partitions that the node has a result for, with the leader epochs of their cuts.
        cuts: Vec<(TopicIdPartition, LeaderEpoch)>,
        /// The results that differ from the previous point.
        changes: Option<PackRange>,
    },
    /// The result of [`PeerBackupRequest::DescribeLoads`].
    Loads {
        /// The partitions whose restored records are on all in-sync replicas.
        ready: Vec<TopicIdPartition>,
        /// The bytes that the node has yet to load. `None` until it has read the point.
        remaining_bytes: Option<u64>,
        /// The node's newest failure in the restore.
        error: Option<String>,
        /// Whether a missing or damaged object caused it. `None` without a failure.
        is_damaged: Option<bool>,
    },
    /// The result of [`PeerBackupRequest::CreatePoint`].
    PointCreated {
        /// Identifies the attempts that began before the first request.
        after: u64,
        /// The point, or `None` if the request must be repeated.
        point: Option<PointName>,
    },
}

impl BackupChain {
    /// Returns the oldest point that must be kept: the newest complete one, if there is one.
    #[must_use]
    pub fn oldest_needed(&self) -> Option<PointName> {
        self.complete.or(self.latest)
    }

    /// Returns the chain after a new point.
    #[must_use]
    pub fn with_point(self, point: PointName) -> BackupChain {
        let chain = BackupChain { sequence: point.sequence, latest: Some(point), ..self };
        match point.is_complete {
            true => BackupChain { complete: Some(point), current_ms: Some(point.time_ms), ..chain },
            false => chain,
        }
    }

    /// Returns the chain after backups were turned off. It skips the sequence number of a point
    /// that was stored and never committed, so that the sweep deletes that too.
    #[must_use]
    pub fn ended(self) -> BackupChain {
        BackupChain { sequence: self.sequence + 1, ..BackupChain::default() }
    }
}

impl PointName {
    /// Parses the [`fmt::Display`] format.
    #[must_use]
    pub fn parse(text: &str) -> Option<PointName> {
        let (rest, kind) = text.split_once('.')?;
        let (sequence, rest) = rest.split_once('_')?;
        let (time_ms, id) = rest.split_once('_')?;
        let name = PointName {
            sequence: sequence.parse().ok()?,
            time_ms: time_ms.parse().ok()?,
            id: ObjectId::parse(id)?,
            is_complete: kind == "complete",
        };
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for PointName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_complete { "complete" } else { "partial" };
        write!(f, "{}_{}_{}.{kind}", self.sequence, self.time_ms, self.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_records_stay_until_a_later_record_expires_a_whole_retention_after_the_restore() {
        for (end_offset, expired_below, now_ms, expected) in [
            (Some(10), 10, 9000, true),
            (Some(10), 11, 9000, false),
            (Some(10), 11, 1101, false),
            (Some(10), 11, 1100, true), // a later record with an old timestamp
            (None, 11, 9000, true),
        ] {
            let spared = SparedRecords { restored_ms: 1000, end_offset: end_offset.map(Offset) };
            let must_stay = spared.must_stay(Offset(expired_below), 100, now_ms);
            assert_eq!(must_stay, expected, "{spared:?} {expired_below} {now_ms}");
        }
    }

    #[test]
    fn a_restored_topic_begins_at_the_next_multiple_of_the_step() {
        const STEP: i32 = LeaderEpoch::RESTORE_STEP;
        for (epoch, last, next) in [
            (1, None, Some(STEP)),
            (STEP, Some(STEP), Some(STEP)),
            (STEP + 1, Some(STEP), Some(2 * STEP)),
            (214 * STEP + 1, Some(214 * STEP), None),
        ] {
            let found = [LeaderEpoch(epoch).last_restore(), LeaderEpoch(epoch).next_restore()];
            assert_eq!(found, [last, next].map(|it| it.map(LeaderEpoch)), "{epoch}");
        }
        assert_eq!(LeaderEpoch::NONE.last_restore(), None);
    }

    #[test]
    fn only_the_names_that_a_cluster_writes_are_parsed() {
        let id = ObjectId { epoch: SweepEpoch(3), random: 255 };
        for (time_ms, is_complete) in [(1_700_000_000_123, true), (-5, false)] {
            let name = PointName { sequence: 12, time_ms, id, is_complete };
            assert_eq!(PointName::parse(&name.to_string()), Some(name));
        }
        for text in ["", "../1_2_3-00000000000000ff.complete", "1_2_3-00000000000000ff.tmp"] {
            assert_eq!(PointName::parse(text), None, "{text}");
        }
    }
}
