//! The requests and responses between nodes, and the trait that handles them.

use std::{future::Future, net::SocketAddr, pin::Pin};

use bytes::Bytes;
use tidelog_types::{
    BrokerEpoch, BrokerId, ErrorCode, Identity, LeaderEpoch, Offset, ProducerId, TopicIdPartition,
    backup::{PeerBackupRequest, PeerBackupResponse},
    mirror::{PeerMirrorRequest, PeerMirrorResponse},
    recorded_loss::LossChange,
    remote_log::RemoteLogChange,
    replica_history::ReplicaHistory,
    replication_messages::{
        BrokenLinks, DamagedReplica, DiskReport, DurableOffsets, FetchRecords, FetchedPartition,
        IsrRequest, IsrResponse, LogConflict, LogSummary, RepairRequest, RepairResponse,
        ReportNumber, Successor,
    },
    retention_hold::{GroupProgress, HoldReport},
    schema_ids::IdBound,
    share_messages::{ShareSnapshot, ShareStateRequest},
    transaction_messages::{CoordinatorPosition, MarkerRequest, TransactionQuery, VerifyRequest},
};

use crate::discovery::node_info::NodeInfo;

/// A request from one node to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Registers a broker. The bytes are in the encoding of the metadata codec.
    Register(Bytes),
    /// Reports that a broker is alive.
    Heartbeat(Heartbeat),
    /// Forwards an anonymous client's request to the active controller.
    Forward(ClientRequest),
    /// Forwards a request that the active controller must authorize.
    ForwardAs {
        /// The identity of the client's connection.
        identity: Identity,
        /// The client's request.
        request: ClientRequest,
    },
    /// Relays a request of a console's user. Any node authorizes and executes it.
    Console {
        /// The user, whose login the sending node has verified.
        identity: Identity,
        /// The console's request.
        request: ClientRequest,
    },
    /// Allocates a block of producer ids to a broker.
    ProducerIds {
        /// The requesting broker.
        broker_id: BrokerId,
        /// The epoch of the broker's current registration.
        broker_epoch: BrokerEpoch,
    },
    /// Fetches records for a follower from the partitions that the receiving broker leads.
    Fetch(FetchRecords),
    /// Fetches batches that are damaged on the sender. It uses the connection of replica fetches.
    Repair(RepairRequest),
    /// Reports the offsets up to which a follower has synced its partitions.
    DurableOffsets {
        /// The follower's broker epoch.
        broker_epoch: BrokerEpoch,
        /// One entry for each partition whose state changed.
        partitions: Vec<DurableOffsets>,
        /// The leader rejects a report that a later one has overtaken.
        number: ReportNumber,
    },
    /// Proposes ISR changes from a partition leader to the controller, like Kafka's AlterPartition.
    AlterIsr {
        /// The broker that leads the partitions.
        broker_id: BrokerId,
        /// The epoch of the broker's current registration.
        broker_epoch: BrokerEpoch,
        /// One proposed ISR per partition.
        proposals: Vec<IsrRequest>,
        /// The followers that have stopped fetching from this broker.
        silent: Vec<BrokerId>,
    },
    /// A node requests a voter's time of day.
    Time,
    /// Queries the offsets of partitions that the receiving broker leads, so that a group
    /// coordinator can measure lag, or a follower with a full disk can delete records.
    LogOffsets(Vec<OffsetsQuery>),
    /// A group coordinator checks whether offsets in these partitions are still valid.
    ReadHistories(Vec<TopicIdPartition>),
    /// A group coordinator or a follower reports what decides the holds of a leader's partitions.
    ReportHolds(Vec<HoldReport>),
    /// A leader that is about to delete records queries the coordinator of a named group.
    ReadProgress {
        /// The named group.
        group_id: String,
        /// The leader's partition.
        id: TopicIdPartition,
    },
    /// A broker checks with the controller that its metadata is current.
    MetadataIndex,
    /// The controller compares the logs of partitions that have no leader.
    DescribeLogs {
        /// The broker responds once it has applied the metadata up to this index.
        metadata_index: u64,
        /// The partitions whose logs to describe.
        partitions: Vec<TopicIdPartition>,
    },
    /// The controller is about to end these leader epochs. Their leader pauses the writes that a
    /// retry would double, and responds once the earlier ones are committed.
    FinishWrites {
        /// The leader epochs that end.
        epochs: Vec<(TopicIdPartition, LeaderEpoch)>,
        /// Whether the election waits longer, because the leader's disk is slow.
        is_disk_slow: bool,
        /// The next leaders, where they are other brokers. Each must first have every acknowledged
        /// record.
        successors: Vec<Successor>,
    },
    /// The controller queries the sizes of a broker's replicas and its free space, to plan moves.
    DiskUsage,
    /// A replica asks the controller to elect the best logs.
    ReportLogConflicts {
        /// The reporting broker.
        broker_id: BrokerId,
        /// The epoch of the broker's current registration.
        broker_epoch: BrokerEpoch,
        /// One conflict per partition.
        conflicts: Vec<LogConflict>,
    },
    /// A transaction coordinator sends one transaction's markers to the leader of their partitions.
    WriteMarkers(Vec<MarkerRequest>),
    /// A partition leader asks the transaction coordinator to confirm a producer's write.
    Verify(VerifyRequest),
    /// A partition leader asks transaction coordinators whether they will end its open
    /// transactions.
    FindTransactions {
        /// The partitions of `__transaction_state` to search. The receiver must serve all of them.
        shards: Vec<i32>,
        /// The open transactions.
        queries: Vec<TransactionQuery>,
        /// Whether each shard must first commit a write, which proves that it wasn't deposed.
        after_write: bool,
    },
    /// A partition leader loads or stores a share group's progress at the group's coordinator.
    ShareState(ShareStateRequest),
    /// A partition leader sends a share group's dead letters to the leader of their partition.
    AppendDeadLetters {
        /// The partition of the dead-letter topic.
        partition: TopicIdPartition,
        /// One record batch.
        batch: Bytes,
    },
    /// A partition leader asks the controller to replace remote logs.
    CommitRemoteLogs(Vec<RemoteLogChange>),
    /// A step in taking or restoring a restore point.
    Backup(PeerBackupRequest),
    /// A request about a mirror.
    Mirror(PeerMirrorRequest),
    /// A node reports losses and repairs to the controller.
    ChangeLosses(Vec<LossChange>),
    /// Ends the recorded losses with these ids. The sender has authorized the operator.
    AcknowledgeLosses(Vec<String>),
    /// Raises the bound of a schema registry's ids, which is stored beside the recorded losses.
    RaiseIdBound {
        /// The registry's topic.
        topic: String,
        /// What the sender has read there.
        bound: IdBound,
    },
}

/// A client's request that another node must handle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientRequest {
    /// The Kafka request as received, without its length prefix.
    pub frame: Bytes,
    /// The name of the listener that received the request.
    pub listener: String,
    /// The client's address.
    pub client: SocketAddr,
}

/// A broker's periodic heartbeat to the controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The sending broker.
    pub broker_id: BrokerId,
    /// The epoch of the broker's current registration.
    pub broker_epoch: BrokerEpoch,
    /// The metadata log index that the broker's image has reached.
    pub metadata_index: u64,
    /// Whether the broker requests a controlled shutdown, which moves its leaderships away.
    pub wants_shutdown: bool,
    /// Whether the broker cannot write at all, because its disk is full or hangs.
    pub cannot_write: bool,
    /// The replicas that the broker cannot read back completely.
    pub damaged: Vec<DamagedReplica>,
    /// The broker's links to other brokers that are down; `None` from an unregistered node.
    pub broken_links: Option<BrokenLinks>,
    /// Whether the broker's disk has been slow for several writes.
    pub is_disk_slow: bool,
    /// The report on slow disks; `None` from an unregistered node.
    pub disk: Option<DiskReport>,
    /// The replicas that the broker's coordinators are still replaying as followers, and those that
    /// it has yet to verify for a reduction.
    pub replaying: Vec<TopicIdPartition>,
    /// Reserved: a broker sends none, and the controller ignores them.
    pub successors_behind: Vec<Successor>,
}

/// A group coordinator's query for the offsets of one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OffsetsQuery {
    /// The partition to query.
    pub id: TopicIdPartition,
    /// The offset from which to search for the next record, if that should be returned as well.
    pub search_from: Option<Offset>,
}

/// The result of an [`OffsetsQuery`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOffsets {
    /// First offset that can be read.
    pub log_start_offset: Offset,
    /// First offset that consumers can't read yet.
    pub high_watermark: Offset,
    /// The result of the requested search.
    pub next_record: Option<NextRecord>,
    /// The estimated size that `retention.bytes` limits.
    pub size_bytes: u64,
}

/// The first record at or after some offset that is neither a marker nor aborted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NextRecord {
    /// The offset at which the search ended. There is no such record before it.
    pub offset: Offset,
    /// The record's timestamp, which is negative if it has none. `None` if the search reached the
    /// high watermark or its limits first.
    pub timestamp_ms: Option<i64>,
    /// Whether the record is below the last stable offset, so that it can't be aborted any more.
    pub is_stable: bool,
}

/// The response to a [`Request`]. `index` is the responder's metadata index when it produced the
/// response. The requesting node waits until its own image has reached that index before it
/// responds to a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// The broker is registered.
    Registered {
        /// The epoch of the new registration.
        broker_epoch: BrokerEpoch,
        /// The index of the controller's metadata image.
        index: u64,
    },
    /// The controller accepted the heartbeat.
    Heartbeat {
        /// Whether the broker is fenced.
        is_fenced: bool,
        /// How long the controller waits for a heartbeat before it fences a broker.
        silence_timeout_ms: u64,
        /// How long ago a majority of voters last confirmed this controller.
        quorum_age_ms: u64,
        /// The index of the controller's metadata image.
        index: u64,
        /// The broker that stays out of the ISRs that can spare it, because its disk is slow.
        slow_broker: Option<BrokerId>,
    },
    /// The client's request was handled.
    Forwarded {
        /// The Kafka response, without its length prefix.
        frame: Bytes,
        /// The index of the controller's metadata image.
        index: u64,
    },
    /// A block of producer ids, reserved for the requesting broker.
    ProducerIds {
        /// The first id of the block.
        first: ProducerId,
        /// The number of ids in the block.
        count: i32,
    },
    /// The leader's fetch result for each partition: records, a divergence or an error.
    Fetched(Vec<FetchedPartition>),
    /// The batches for a repair, or the reason why there are none.
    Repair(RepairResponse),
    /// The high watermark of each partition in request order, or the error with which its report
    /// was rejected.
    DurableOffsets(Vec<Result<Offset, ErrorCode>>),
    /// The controller's results for the proposed ISR changes.
    IsrAltered {
        /// One result per proposal, in request order.
        results: Vec<IsrResponse>,
        /// The index of the controller's metadata image.
        index: u64,
    },
    /// The time of day on the node's own machine.
    Time {
        /// Milliseconds since 1970.
        wall_ms: i64,
    },
    /// One result per query, in request order; `None` if the broker doesn't serve the partition.
    LogOffsets(Vec<Option<LogOffsets>>),
    /// The history of each requested partition, if the node serves a replica of it.
    ReadHistories(Vec<Option<ReplicaHistory>>),
    /// The leader has applied the reports.
    HoldsReported,
    /// What the group has committed in the partition.
    Progress(GroupProgress),
    /// The index of the controller's newest metadata image.
    MetadataIndex(u64),
    /// One summary for each partition, in the order of the request.
    Logs(Vec<LogSummary>),
    /// No write from before the pause waits any more.
    WritesFinished,
    /// These successors lack acknowledged records, so the controller must not elect them yet.
    SuccessorsBehind(Vec<Successor>),
    /// What a broker's disk holds, and what it still takes.
    DiskUsage {
        /// The free space, if the file system reports it.
        free_bytes: Option<u64>,
        /// The size of each replica.
        replica_bytes: Vec<(TopicIdPartition, u64)>,
    },
    /// The controller has committed what the reported conflicts require.
    LogConflictsReported,
    /// One code per marker, in request order. `None` means that it is on all in-sync replicas.
    MarkersWritten(Vec<ErrorCode>),
    /// For each partition in request order, the position of the transactional id's newest record,
    /// or the coordinator's error.
    Verified(Vec<Result<CoordinatorPosition, ErrorCode>>),
    /// For each query, whether an unfinished transaction in one of the shards may match it.
    TransactionsFound(Vec<bool>),
    /// The state for a load, `None` for a write, or the reason why the leader must drop its state.
    ShareState(Result<Option<ShareSnapshot>, ErrorCode>),
    /// The dead letters are on all in-sync replicas.
    DeadLettersAppended,
    /// The controller's results for the changes of remote logs.
    RemoteLogsCommitted {
        /// One result per change, in request order.
        results: Vec<Result<(), ErrorCode>>,
        /// The index of the controller's metadata image.
        index: u64,
    },
    /// The result of a step in taking or restoring a restore point.
    Backup(PeerBackupResponse),
    /// The response to a request about a mirror.
    Mirror(PeerMirrorResponse),
    /// The list of recorded losses has the change.
    LossesChanged {
        /// The index of the controller's metadata image.
        index: u64,
    },
    /// The request was not executed, because the node is not the active controller.
    NotLeader {
        /// The Raft id of the active controller, if known.
        leader: Option<u64>,
    },
    /// The request was rejected.
    Rejected {
        /// The Kafka error code.
        code: ErrorCode,
        /// A human-readable explanation.
        message: String,
    },
}

/// Handles the requests that other nodes send.
pub trait PeerService: Send + Sync + 'static {
    /// Handles one request, without blocking. The future runs on the runtime of [`crate::Peers`],
    /// and runs to completion even if the requesting peer is gone.
    ///
    /// [`Request::Fetch`] and [`Request::DurableOffsets`] are handled on the runtime that serves
    /// clients instead. Their futures are dropped when the peer cancels the request or its
    /// connection fails.
    fn handle(
        &self,
        from: &NodeInfo,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Response> + Send>>;
}

/// The reason why a request to a peer got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    /// The request never reached the peer, so it is safe to retry.
    #[error("the request was not sent: {why}")]
    NotSent {
        /// The reason why the request was not sent.
        why: String,
    },
    /// The request may have been executed, so only an idempotent request may be retried.
    #[error("no response: {why}")]
    NoResponse {
        /// The reason why no response arrived.
        why: String,
    },
}
