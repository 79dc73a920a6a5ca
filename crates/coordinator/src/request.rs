//! The requests and responses of a group shard, independent of API versions.

use std::{borrow::Cow, sync::Arc, time::Duration};

use bytes::Bytes;
use tidelog_types::backup::RestoredOffsets;
use tidelog_types::mirror::{LocalOffsets, MirroredOffsets};
use tidelog_types::retention_hold::GroupProgress;
use tidelog_types::share_messages::{ShareSnapshot, ShareStateRequest};
use tidelog_types::streams_messages::{
    DescribedStreamsGroup, StreamsHeartbeat, StreamsHeartbeatResult,
};
use tidelog_types::transaction_messages::{
    CoordinatorPosition, MarkerRequest, OpenTransaction, ProducerIdAndEpoch, TransactionVersion,
};
use tidelog_types::{ErrorCode, LeaderEpoch, Offset, TopicId, TopicIdPartition, Uuid};

pub use crate::group::classic::describe::ClassicGroupSnapshot;
use crate::modern_request::{
    GroupError, GroupKind, HeartbeatResult, MemberHeartbeat, ModernGroupSnapshot, ShareOffset,
    ShareOffsetsRequest,
};
use crate::record::ResetMark;
use crate::record::modern::ResolvedPattern;

/// Identifies a request to a shard. The caller uses it to route the response to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// The clock readings at which a plan is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// The monotonic time since a fixed instant in this process, used for deadlines.
    pub elapsed: Duration,
    /// The wall-clock time for records, in milliseconds since the epoch. It may jump.
    pub wall_ms: i64,
    /// The time used to expire offsets, in milliseconds since the epoch. Never later than
    /// `wall_ms`.
    pub expiry_ms: i64,
}

/// A request for one group, or for all groups of the shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupRequest {
    /// JoinGroup.
    Join(JoinGroup),
    /// SyncGroup.
    Sync(SyncGroup),
    /// Heartbeat.
    Heartbeat(Heartbeat),
    /// LeaveGroup.
    Leave(LeaveGroup),
    /// OffsetCommit.
    CommitOffsets(CommitOffsets),
    /// TxnOffsetCommit. Gets [`GroupResponse::CommitOffsets`] or
    /// [`GroupResponse::VerificationRequired`].
    CommitTxnOffsets(CommitTxnOffsets),
    /// A transaction coordinator's marker for this shard's partition. Gets
    /// [`GroupResponse::Marker`].
    WriteMarker(MarkerRequest),
    /// Aborts a transaction that no coordinator will end. Gets [`GroupResponse::Marker`], with
    /// INVALID_TXN_STATE if that transaction is no longer open.
    AbortHanging(OpenTransaction),
    /// Removes all members and stores offsets. Its records must be appended in one batch. Gets
    /// [`GroupResponse::LastReset`].
    ResetOffsets(ResetOffsets),
    /// Gets [`GroupResponse::LastReset`] for the group with this id.
    DescribeReset(String),
    /// A partition leader's query for what a named group has committed there.
    Progress(String, TopicIdPartition),
    /// OffsetFetch.
    FetchOffsets(FetchOffsets),
    /// Like [`GroupRequest::FetchOffsets`], but all of a group's offsets include the starts of the
    /// partitions that it has found empty. A mirror copies those.
    FetchOffsetsWithStarts(FetchOffsets),
    /// Reports what the leaders have in partitions in which a group has no offset.
    ReportLogs(String, Vec<(TopicIdPartition, LogContent)>),
    /// OffsetDelete.
    DeleteOffsets(DeleteOffsets),
    /// ListGroups: the groups of this shard.
    List(ListGroups),
    /// DescribeGroups for one group.
    Describe {
        /// The group id.
        group_id: String,
    },
    /// DeleteGroups for one group.
    Delete {
        /// The group id.
        group_id: String,
    },
    /// ConsumerGroupHeartbeat or ShareGroupHeartbeat.
    MemberHeartbeat(GroupKind, Box<MemberHeartbeat>),
    /// The topics of a pattern that a heartbeat's result called stale.
    UpdatePattern {
        /// The id of the consumer group.
        group_id: String,
        /// The member with whose rights the pattern was resolved.
        member_id: String,
        /// The pattern.
        pattern: Arc<str>,
        /// The topics that match it.
        resolved: ResolvedPattern,
    },
    /// ConsumerGroupDescribe or ShareGroupDescribe for the group with this id.
    DescribeModern(GroupKind, String),
    /// StreamsGroupHeartbeat. The caller has checked the names of its topics.
    StreamsHeartbeat(Box<StreamsHeartbeat>),
    /// StreamsGroupDescribe for the group with this id.
    DescribeStreams(String),
    /// A partition leader loads or writes a share group's progress.
    ShareState(ShareStateRequest),
    /// An administrator's request for the offsets of the share group with this id.
    ShareOffsets(String, ShareOffsetsRequest),
    /// Stores a group's offsets in restored topics, whatever members it has. Gets
    /// [`GroupResponse::OffsetsRestored`].
    RestoreOffsets(RestoredOffsets),
    /// Stores a group's offsets at a mirror's source, except where it has moved here. Gets
    /// [`GroupResponse::OffsetsMirrored`].
    MirrorOffsets(MirroredOffsets),
    /// Deletes the offsets that a mirror has copied in these partitions, unless the group has moved
    /// here. Gets [`GroupResponse::OffsetsMirrored`].
    DeleteMirroredOffsets(MirroredOffsets),
    /// Lists the offsets in mirrored partitions, of some of the groups after this one. Gets
    /// [`GroupResponse::MirroredOffsets`].
    ListMirroredOffsets(Option<String>),
    /// Requests that change nothing and respond at once, such as those that describe a group. Gets
    /// [`GroupResponse::Reads`].
    Reads(Vec<GroupRequest>),
}

/// The response to a [`GroupRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupResponse {
    /// The JoinGroup response.
    Join(JoinGroupResult),
    /// The SyncGroup response.
    Sync(SyncGroupResult),
    /// The Heartbeat response's error code.
    Heartbeat(ErrorCode),
    /// The LeaveGroup response.
    Leave(LeaveGroupResult),
    /// The OffsetCommit response: an error code per offset, in request order.
    CommitOffsets(Vec<ErrorCode>),
    /// Nothing was written. The caller must verify the transaction with its coordinator, and then
    /// repeat the TxnOffsetCommit with this guard.
    VerificationRequired(VerificationGuard),
    /// NONE if the marker is in the log, or the reason why it was rejected.
    Marker(ErrorCode),
    /// Whether the restored offsets were stored. They aren't if a group of the other kind, share
    /// group or not, has the id.
    OffsetsRestored(bool),
    /// Whether the group has moved here, and keeps offsets of its own.
    OffsetsMirrored(Result<bool, ErrorCode>),
    /// The groups by id, and whether none follows them.
    MirroredOffsets(Vec<LocalOffsets>, bool),
    /// The requested reset, or else the last one.
    LastReset(Result<LastReset, GroupError>),
    /// The OffsetFetch response.
    FetchOffsets(Result<Vec<FetchedOffset>, ErrorCode>),
    /// The OffsetDelete response: an error code per partition, in request order.
    DeleteOffsets(Result<Vec<ErrorCode>, ErrorCode>),
    /// The ListGroups response for this shard.
    List(Vec<ListedGroup>),
    /// The DescribeGroups response. `Err` is GROUP_ID_NOT_FOUND, which old API versions report as a
    /// group in state `Dead`.
    Describe(Result<ClassicGroupSnapshot, ErrorCode>),
    /// What a named group has committed in one partition.
    Progress(GroupProgress),
    /// The DeleteGroups response's error code.
    Delete(ErrorCode),
    /// The ConsumerGroupHeartbeat or ShareGroupHeartbeat response.
    MemberHeartbeat(Result<HeartbeatResult, GroupError>),
    /// The pattern's topics are stored, or no member needs them any more.
    PatternUpdated,
    /// The responses to [`GroupRequest::Reads`], in order.
    Reads(Vec<GroupResponse>),
    /// The response to [`GroupRequest::ReportLogs`].
    LogsReported,
    /// The ConsumerGroupDescribe or ShareGroupDescribe response.
    DescribeModern(Result<ModernGroupSnapshot, GroupError>),
    /// The StreamsGroupHeartbeat response.
    StreamsHeartbeat(Result<StreamsHeartbeatResult, GroupError>),
    /// The StreamsGroupDescribe response.
    DescribeStreams(Result<DescribedStreamsGroup, GroupError>),
    /// The state for a load, and `None` for a write.
    ShareState(Result<Option<ShareSnapshot>, ErrorCode>),
    /// All offsets that the share group had before the request, ordered by partition.
    ShareOffsets(Result<Vec<(TopicIdPartition, ShareOffset)>, GroupError>),
}

/// A JoinGroup request: a client asks to become or remain a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinGroup {
    /// The group id.
    pub group_id: String,
    /// The member id, or empty if the client has none yet.
    pub member_id: String,
    /// The instance id, if the member is static (KIP-345).
    pub group_instance_id: Option<String>,
    /// The `client.id`, which is the prefix of a dynamic member's id.
    pub client_id: String,
    /// The client's address in Kafka's format: `/127.0.0.1`.
    pub client_host: String,
    /// A random UUID, used as the suffix if a new member id is generated.
    pub new_member: Uuid,
    /// The time without a heartbeat after which the member is removed.
    pub session_timeout: Duration,
    /// How long a rebalance waits for this member.
    pub rebalance_timeout: Duration,
    /// The protocol type, such as `consumer`, `connect` or `sr`.
    pub protocol_type: String,
    /// The supported protocols (assignors) and their metadata, in order of preference.
    pub protocols: Vec<(String, Bytes)>,
    /// Whether a new member must first obtain a member id and then rejoin with it (KIP-394; v4 and
    /// later).
    pub requires_known_member_id: bool,
    /// Whether the client understands `skip_assignment` in the response (v9 and later).
    pub supports_skipping_assignment: bool,
    /// Whether the client may keep its partitions and positions while it rejoins, although its
    /// subscription doesn't list them and it has been told that they are lost.
    pub hides_kept_partitions: bool,
    /// The client's reason for joining, reported with the rebalance that it triggers.
    pub reason: Option<String>,
}

/// The result of a JoinGroup request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinGroupResult {
    /// The error code, or NONE on success.
    pub error_code: ErrorCode,
    /// The generation id, or -1 on an error.
    pub generation_id: i32,
    /// The group's protocol type; `None` on an error.
    pub protocol_type: Option<String>,
    /// The selected protocol, which all members support; `None` on an error.
    pub protocol_name: Option<String>,
    /// The leader's member id; empty on an error.
    pub leader: String,
    /// Whether the leader must skip computing an assignment.
    pub skip_assignment: bool,
    /// The member id: newly generated, or the one from the request.
    pub member_id: String,
    /// All members, for the leader only.
    pub members: Vec<JoinedMember>,
}

/// A member's entry in the leader's JoinGroup response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinedMember {
    /// The member id.
    pub member_id: String,
    /// The instance id, if the member is static.
    pub group_instance_id: Option<String>,
    /// The member's metadata for the selected protocol.
    pub metadata: Bytes,
}

/// A SyncGroup request: a member fetches its assignment, and the leader submits all assignments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncGroup {
    /// The group id.
    pub group_id: String,
    /// The generation id from the JoinGroup response.
    pub generation_id: i32,
    /// The member id.
    pub member_id: String,
    /// The instance id, if the member is static.
    pub group_instance_id: Option<String>,
    /// The protocol type that the client expects; `None` before v5.
    pub protocol_type: Option<String>,
    /// The protocol name that the client expects; `None` before v5.
    pub protocol_name: Option<String>,
    /// From the leader: an assignment for each member.
    pub assignments: Vec<(String, Bytes)>,
}

/// The result of a SyncGroup request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncGroupResult {
    /// The error code, or NONE on success.
    pub error_code: ErrorCode,
    /// The group's protocol type; `None` on an error.
    pub protocol_type: Option<String>,
    /// The selected protocol; `None` on an error.
    pub protocol_name: Option<String>,
    /// The member's assignment; empty on an error.
    pub assignment: Bytes,
}

/// A Heartbeat request, which keeps a member's session alive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The group id.
    pub group_id: String,
    /// The generation id from the JoinGroup response.
    pub generation_id: i32,
    /// The member id.
    pub member_id: String,
    /// The instance id, if the member is static.
    pub group_instance_id: Option<String>,
}

/// Members leave, or are removed by an administrator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaveGroup {
    /// The group id.
    pub group_id: String,
    /// The members to remove from the group.
    pub members: Vec<LeavingMember>,
}

/// One member that leaves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeavingMember {
    /// The member id. May be empty if the instance id identifies the member.
    pub member_id: String,
    /// The instance id, if the member is static.
    pub group_instance_id: Option<String>,
    /// The client's reason for leaving, reported with the rebalance that it triggers.
    pub reason: Option<String>,
}

/// The result of a LeaveGroup request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaveGroupResult {
    /// The top-level error code, which applies to the whole request.
    pub error_code: ErrorCode,
    /// An error code per member, in request order. Empty if the whole request failed.
    pub members: Vec<ErrorCode>,
}

/// An OffsetCommit request. The caller has checked that the partitions exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitOffsets {
    /// The group id.
    pub group_id: String,
    /// The generation id. Negative for a non-member (a simple consumer or an admin client).
    pub generation_id: i32,
    /// The member id, or empty for a non-member.
    pub member_id: String,
    /// The instance id, if the member is static.
    pub group_instance_id: Option<String>,
    /// A retention time that overrides the broker's setting (versions 2 to 4).
    pub retention: Option<Duration>,
    /// The error code for a member's commit to an unknown group: GROUP_ID_NOT_FOUND from v9,
    /// ILLEGAL_GENERATION before.
    pub unknown_group: ErrorCode,
    /// Whether `generation_id` may be the epoch of a consumer group's member: from v9.
    pub allows_member_epoch: bool,
    /// The offsets to commit.
    pub offsets: Vec<OffsetToCommit>,
}

/// An administrator's request to move a group that may have members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResetOffsets {
    /// The group and its new offsets, as a non-member's commit. It names no partition twice.
    pub commit: CommitOffsets,
    /// Distinguishes a retry from another reset.
    pub id: i64,
    /// For each new offset, the one that OffsetFetch returned for the preview.
    pub previewed: Vec<Option<Offset>>,
    /// Whether the reset fails if the group has committed other offsets since.
    pub requires_unchanged: bool,
    /// Whether the reset fails if the group has members.
    pub requires_stopped: bool,
}

/// A group, and what a recent reset did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LastReset {
    /// The number of members now.
    pub members: usize,
    /// Whether a reset has just removed the members, and they may still rejoin.
    pub awaits_members: bool,
    /// Whether the members are known to belong to Kafka Streams.
    pub is_streams: bool,
    /// Empty without a recent reset.
    pub partitions: Vec<ResetPartition>,
}

/// A partition whose offset was reset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResetPartition {
    /// The topic name.
    pub topic: Arc<str>,
    /// The partition index.
    pub partition: i32,
    /// What the reset did.
    pub mark: ResetMark,
}

/// A TxnOffsetCommit request. The offsets are pending until the transaction's marker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitTxnOffsets {
    /// The group, the member and the offsets.
    pub commit: CommitOffsets,
    /// The transaction's producer.
    pub producer: ProducerIdAndEpoch,
    /// Required unless the transaction already has offsets in this shard.
    pub verification: Option<Verification>,
}

/// A transaction coordinator's confirmation that a transaction includes the shard's partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verification {
    /// The guard that the shard issued before the coordinator was called.
    pub guard: VerificationGuard,
    /// The position in the coordinator's response.
    pub at: CoordinatorPosition,
    /// The producer's protocol.
    pub version: TransactionVersion,
}

/// The end of a shard's log when a verification began. With it the shard detects a marker that
/// arrived during the verification, without storing anything per guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerificationGuard(pub(crate) CoordinatorPosition);

/// The offset to commit for one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OffsetToCommit {
    /// The topic name.
    pub topic: Arc<str>,
    /// The topic's id, which distinguishes it from a later topic with the same name.
    pub topic_id: TopicId,
    /// The partition index.
    pub partition: i32,
    /// The offset of the next record to consume.
    pub offset: Offset,
    /// The leader epoch of the last consumed record, or [`LeaderEpoch::NONE`] if the client sent
    /// none.
    pub leader_epoch: LeaderEpoch,
    /// The client-supplied metadata string.
    pub metadata: String,
}

/// An OffsetFetch request for one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchOffsets {
    /// The group id.
    pub group_id: String,
    /// The member id, if the client sends one for validation (v9 and later).
    pub member_id: Option<String>,
    /// The member epoch, or -1 if the client sends none.
    pub member_epoch: i32,
    /// The topic partitions to fetch, or `None` for all that have an offset.
    pub partitions: Option<Vec<(Arc<str>, i32)>>,
    /// Whether the client must wait for pending transactional offsets to complete.
    pub require_stable: bool,
}

/// One partition's offset. In the order of the request, if that named partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchedOffset {
    /// The topic name.
    pub topic: Arc<str>,
    /// The id of the topic when the offset was committed; zero if there is none.
    pub topic_id: TopicId,
    /// The partition index.
    pub partition: i32,
    /// The committed offset, or `None` if there is none.
    pub offset: Option<Offset>,
    /// The leader epoch of the last consumed record.
    pub leader_epoch: LeaderEpoch,
    /// The client-supplied metadata string.
    pub metadata: String,
    /// UNSTABLE_OFFSET_COMMIT if a transaction is open and the client requires stable offsets.
    pub error_code: ErrorCode,
    /// Whether the caller must raise a lower or missing offset to the log start, because the
    /// partition is new to the group, or its topic names the group.
    pub needs_log_start: bool,
    /// Whether the shard's metadata lacks the partition, which may be new to the group if it
    /// exists. The caller must then check that it doesn't.
    pub is_unknown: bool,
    /// Whether the caller must send [`GroupRequest::ReportLogs`] if the partition is empty.
    pub may_be_empty: bool,
    /// Whether the partition would then start at its log start, because the group has committed.
    pub starts_if_empty: bool,
}

/// Compares topic names. The offsets of one topic usually share theirs, which saves the comparison.
#[must_use]
pub fn is_same_topic(a: &Arc<str>, b: &Arc<str>) -> bool {
    Arc::ptr_eq(a, b) || a == b
}

/// Whether a partition has records that consumers can read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogContent {
    /// It has none.
    Empty,
    /// It has some.
    Records,
}

/// An OffsetDelete request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteOffsets {
    /// The group id.
    pub group_id: String,
    /// The topic partitions whose offsets are deleted.
    pub partitions: Vec<(Arc<str>, i32)>,
}

/// A ListGroups request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListGroups {
    /// A case-insensitive filter on the group state. Empty matches all.
    pub states: Vec<String>,
    /// A case-insensitive filter on the group type (`classic`, `consumer`). Empty matches all.
    pub types: Vec<String>,
}

/// A group's entry in a ListGroups response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedGroup {
    /// The group id.
    pub group_id: Arc<str>,
    /// The protocol type. Empty for a group that only stores offsets.
    pub protocol_type: Cow<'static, str>,
    /// `Empty`, `PreparingRebalance`, `CompletingRebalance`, `Assigning`, `Reconciling`,
    /// `NotReady` or `Stable`.
    pub state: &'static str,
    /// `classic`, `consumer`, `share` or `streams`.
    pub group_type: &'static str,
}

/// A member's entry in a DescribeGroups response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DescribedMember<'a> {
    /// The member id.
    pub member_id: &'a str,
    /// The instance id, if the member is static.
    pub group_instance_id: Option<&'a str>,
    /// The `client.id` with which the member joined.
    pub client_id: &'a str,
    /// The client's address.
    pub client_host: &'a str,
    /// The member's metadata for the selected protocol; empty unless the group is stable.
    pub metadata: &'a [u8],
    /// The member's last assignment; empty while a new one is being computed or if it has none.
    pub assignment: &'a [u8],
}
