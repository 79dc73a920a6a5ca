//! The state of a mirrored partition, and the messages between nodes about mirrors.

use bytes::Bytes;

use crate::{LeaderEpoch, Offset, TopicId, TopicIdPartition, backup::RestoredOffsets};

/// The client id with which a mirror reads its source.
pub const MIRROR_CLIENT_ID: &str = "tidelog-mirror";

/// What a replica knows about a partition that is or was mirrored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionMirror {
    /// The partition's first leader epoch. Lower epochs are the source's.
    pub first_epoch: LeaderEpoch,
    /// What may be appended.
    pub phase: MirrorPhase,
}

/// The steps from a mirrored partition to an ordinary one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MirrorPhase {
    /// The leader appends only the source's batches.
    Copying,
    /// The leader appends only the markers that abort the open transactions.
    Promoting,
    /// Clients write to the partition.
    Promoted(CutOver),
}

/// The point at which a promoted partition's own records begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CutOver {
    /// The offset of the first own record.
    pub offset: Offset,
    /// The epoch of the leader that reported it.
    pub leader_epoch: LeaderEpoch,
}

/// The reason why a partition is no longer copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stop {
    /// What the leader has found.
    pub cause: StopCause,
    /// The offset at which it has found that.
    pub offset: Offset,
}

/// The causes of a [`Stop`], with their numbers in metadata records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopCause {
    /// The source's topic has another id.
    Recreated = 1,
    /// The source lacks copied records, or has others in their place.
    Truncated = 2,
    /// The next records have format 0 or 1.
    OldFormat = 3,
    /// The next batch is larger than `wal.file.bytes`.
    BatchTooLarge = 4,
}

/// A leader's report, which the controller stores unless the leader epoch has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyReport {
    /// The partition.
    pub id: TopicIdPartition,
    /// The leader's epoch.
    pub leader_epoch: LeaderEpoch,
    /// What has happened.
    pub event: CopyEvent,
}

/// The subjects of a [`CopyReport`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyEvent {
    /// The copy can't continue.
    Stopped(Stop),
    /// The cause of the stop is gone.
    Resumed,
    /// Compaction may have removed tombstones or markers below this offset before they were copied.
    Unverified(Offset),
    /// Both logs are equal below this offset.
    Verified(Offset),
    /// A partition that is being promoted is committed up to this offset, and has no open
    /// transaction.
    Ended(Offset),
    /// The source has deleted records below this offset before they were copied.
    Missed(Offset),
}

/// How far a leader has copied its partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyProgress {
    /// The partition.
    pub id: TopicIdPartition,
    /// The offset at which a new consumer begins.
    pub log_start_offset: Offset,
    /// The last stable offset.
    pub last_stable_offset: Offset,
    /// The log end offset.
    pub log_end_offset: Offset,
    /// The number of open transactions.
    pub open_transactions: u32,
    /// The source's high watermark in the last fetch response.
    pub source_end_offset: Option<Offset>,
    /// The source's last leader epoch in which its log was found to continue this one.
    pub confirmed_epoch: LeaderEpoch,
    /// The last time at which the source had no records that are still missing here.
    pub caught_up_ms: i64,
    /// The reason why the last attempts have failed.
    pub error: Option<String>,
}

/// Some of a group's offsets at the source, for its coordinator here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MirroredOffsets {
    /// The group and its offsets.
    pub group: RestoredOffsets,
    /// The number of rounds that the mirror has completed. A request from before a later round is
    /// rejected.
    pub rounds: u64,
    /// Whether these are log start offsets that stand in until a round completes. They lower no
    /// offset.
    pub is_initial: bool,
}

/// A group's offsets in this cluster, in the partitions that are or were mirrored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalOffsets {
    /// The group id.
    pub group_id: String,
    /// Whether they are the start offsets of a share group.
    pub is_share_group: bool,
    /// Whether the group has had members or commits here, so that the mirror deletes no offset.
    pub has_moved: bool,
    /// The offsets.
    pub offsets: Vec<LocalOffset>,
}

/// A group's offset in one partition of this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalOffset {
    /// The partition.
    pub id: TopicIdPartition,
    /// The offset of the next record to consume.
    pub offset: Offset,
    /// What has written it.
    pub origin: OffsetOrigin,
}

/// What has written a group's offset. The coordinator stores it, and no client sees or sets it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OffsetOrigin {
    /// A client has committed it.
    #[default]
    Client,
    /// A mirror has copied it.
    Mirror,
    /// A client has committed it before the partition's promotion.
    EarlyClient {
        /// The last offset that the mirror had copied for the group.
        copied: Option<Offset>,
    },
    /// A client has committed it after the promotion, while the mirror still watches the source.
    LateClient {
        /// The last offset that the mirror had copied for the group.
        copied: Offset,
    },
}

/// The state of one node's comparison of its partitions with the source's.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VerifyProgress {
    /// The partitions that are equal.
    pub equal: Vec<TopicIdPartition>,
    /// The partitions that differ, each with the first difference.
    pub different: Vec<(TopicIdPartition, String)>,
    /// The partitions that could not be compared, each with the reason.
    pub failed: Vec<(TopicIdPartition, String)>,
    /// The bytes that were read from the source.
    pub bytes: u64,
    /// Whether no partition is left.
    pub is_finished: bool,
}

/// A request between nodes about mirrors. It is sent only if all nodes support them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerMirrorRequest {
    /// The active controller executes an operator's encoded request.
    Operator(Bytes),
    /// The active controller stores a leader's reports.
    Report(Vec<CopyReport>),
    /// A node describes the partitions that it leads of the mirror with this name.
    Progress(String),
    /// The leaders on a node raise their log start offsets.
    AdvanceStarts(Vec<(TopicIdPartition, Offset)>),
    /// A group's coordinator stores its offsets.
    StoreOffsets(MirroredOffsets),
    /// A node compares the partitions that it leads with the source's, and reports how far it is.
    Verify {
        /// The mirror's name.
        mirror: String,
        /// A random id. The first request with it starts the comparison.
        run: u64,
    },
    /// A group's coordinator deletes the copied offsets in these partitions.
    DeleteOffsets(MirroredOffsets),
    /// A coordinator lists the next groups that have offsets in mirrored partitions.
    ListOffsets {
        /// The partition of the offsets topic.
        shard: i32,
        /// The last group of the previous response.
        after: Option<String>,
    },
    /// A partition's leader reports its log end offset.
    LogEnd(TopicIdPartition),
    /// Like [`PeerMirrorRequest::Verify`], for some of the topics.
    VerifyTopics {
        /// The mirror's name.
        mirror: String,
        /// A random id.
        run: u64,
        /// The topics.
        topics: Vec<TopicId>,
    },
}

/// The response to a [`PeerMirrorRequest`] that has succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerMirrorResponse {
    /// The request has no other result.
    Done,
    /// The encoded response to an operator.
    Operator(Bytes),
    /// The result of [`PeerMirrorRequest::Progress`].
    Progress(Vec<CopyProgress>),
    /// The result of [`PeerMirrorRequest::StoreOffsets`].
    OffsetsStored {
        /// Whether the group has moved here already, so that it keeps offsets of its own.
        has_moved: bool,
    },
    /// The result of [`PeerMirrorRequest::Verify`].
    Verify(VerifyProgress),
    /// The result of [`PeerMirrorRequest::ListOffsets`].
    Offsets {
        /// The groups, by id.
        groups: Vec<LocalOffsets>,
        /// Whether no group follows them.
        is_last: bool,
    },
    /// The result of [`PeerMirrorRequest::LogEnd`].
    LogEnd(Offset),
}

impl PartitionMirror {
    /// Returns the cut-over, once the partition is promoted.
    #[must_use]
    pub fn cut_over(self) -> Option<CutOver> {
        match self.phase {
            MirrorPhase::Promoted(cut_over) => Some(cut_over),
            MirrorPhase::Copying | MirrorPhase::Promoting => None,
        }
    }

    /// Returns whether a client has brought this leader epoch from the source.
    #[must_use]
    pub fn is_source_epoch(self, epoch: LeaderEpoch) -> bool {
        (LeaderEpoch(0)..self.copied_offset_epoch()).contains(&epoch)
    }

    /// Returns the leader epoch of the group offsets that the mirror copies. The source's own epoch
    /// could stall Java's consumer. sarama commits this one again, with any later offset.
    #[must_use]
    pub fn copied_offset_epoch(self) -> LeaderEpoch {
        LeaderEpoch(self.first_epoch.0 - 1)
    }
}

impl OffsetOrigin {
    /// Returns the last offset that the mirror has copied, given the offset that has this origin.
    #[must_use]
    pub fn last_copied(self, offset: Offset) -> Option<Offset> {
        match self {
            OffsetOrigin::Mirror => Some(offset),
            OffsetOrigin::EarlyClient { copied } => copied,
            OffsetOrigin::LateClient { copied } => Some(copied),
            OffsetOrigin::Client => None,
        }
    }
}

impl StopCause {
    /// All causes.
    pub const ALL: [StopCause; 4] = [
        StopCause::Recreated,
        StopCause::Truncated,
        StopCause::OldFormat,
        StopCause::BatchTooLarge,
    ];
}
