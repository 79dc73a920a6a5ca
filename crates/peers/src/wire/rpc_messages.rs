//! The wire encoding of RPC requests and responses between nodes.

use bytes::Bytes;
use tidelog_types::{
    LeaderEpoch,
    backup::{
        CopyRequest, DamagedRange, PackRange, PeerBackupRequest, PeerBackupResponse, PointName,
        RestoreSource, RestoredOffset, RestoredOffsets,
    },
    mirror::{
        CopyEvent, CopyProgress, CopyReport, LocalOffset, LocalOffsets, MirroredOffsets,
        OffsetOrigin, PeerMirrorRequest, PeerMirrorResponse, Stop, StopCause, VerifyProgress,
    },
    recorded_loss::{LossChange, LossKey, LossKind, LossReport},
    remote_log::{ObjectId, RemoteLog, RemoteLogChange, RemoteRecords, SweepEpoch},
    replica_history::ReplicaHistory,
    replication_messages::{
        BrokenLinks, DamagedReplica, DiskReport, DurableOffsets, FetchOutcome, FetchPipeline,
        FetchPosition, FetchRecords, FetchedPartition, IsrRequest, IsrResponse, IsrState,
        LogConflict, LogSummary, RecentSyncs, RepairRequest, RepairResponse, ReportNumber,
        Successor,
    },
    retention_hold::{GroupProgress, HoldFact, HoldReport},
    schema_ids::IdBound,
    share_messages::{
        DeliveryState, ShareSnapshot, ShareStateOperation, ShareStateRequest, StateBatch,
    },
    transaction_messages::{
        CoordinatorPosition, MarkerRequest, ProducerIdAndEpoch, TransactionQuery,
        TransactionResult, TransactionVersion, VerifyRequest,
    },
};

use super::{
    ConnectionError, Frame, FrameKind,
    field_codec::{Field, FieldReader, FieldWriter, enums, structs},
};
use crate::requests::request::{
    ClientRequest, Heartbeat, LogOffsets, NextRecord, OffsetsQuery, Request, Response,
};

/// The payload of a request frame: a service request, part of a snapshot, or a cancellation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RpcRequest {
    Request(Request),
    SnapshotBegin {
        /// The Raft group.
        group: u32,
        /// The Raft message, without the snapshot's data.
        message: Bytes,
        data_bytes: u64,
        /// The CRC-32C of the snapshot's data.
        data_crc: u32,
    },
    SnapshotChunk {
        /// The position of the chunk's first byte in the snapshot's data.
        position: u64,
        data: Bytes,
    },
    /// Cancels the request with the same number.
    Cancel,
}

/// The payload of a response frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RpcResponse {
    Response(Response),
    /// The number of snapshot bytes that the receiver has so far.
    SnapshotReceived(u64),
}

impl RpcRequest {
    /// Encodes the request. `number` is its correlation id on the connection, which the response
    /// repeats.
    pub(crate) fn frame(&self, number: u64) -> Frame {
        frame(FrameKind::Request, number, self)
    }

    pub(crate) fn parse(frame: &Frame) -> Result<(u64, RpcRequest), ConnectionError> {
        parse(frame)
    }
}

impl RpcResponse {
    pub(crate) fn frame(&self, number: u64) -> Frame {
        let has_records =
            matches!(self, RpcResponse::Response(Response::Fetched(_) | Response::Repair(_)));
        frame(if has_records { FrameKind::Records } else { FrameKind::Response }, number, self)
    }

    pub(crate) fn parse(frame: &Frame) -> Result<(u64, RpcResponse), ConnectionError> {
        parse(frame)
    }
}

fn frame(kind: FrameKind, number: u64, message: &impl Field) -> Frame {
    let mut out = FieldWriter::default();
    number.write(&mut out);
    message.write(&mut out);
    let mut pieces = out.finish().into_iter();
    Frame { kind, body: pieces.next().unwrap_or_default(), more: pieces.collect() }
}

fn parse<T: Field>(frame: &Frame) -> Result<(u64, T), ConnectionError> {
    let mut body = FieldReader { bytes: frame.body.clone() };
    let read = <(u64, T)>::read(&mut body).filter(|_| body.bytes.is_empty());
    read.ok_or_else(|| {
        let (kind, bytes) = (frame.kind, frame.body.len());
        ConnectionError::Protocol(format!(
            "the peer sent a malformed {kind:?} message of {bytes} bytes"
        ))
    })
}

enums! {
    RpcRequest {
        1 => Request(request),
        2 => SnapshotBegin { group, message, data_bytes, data_crc },
        3 => SnapshotChunk { position, data },
        4 => Cancel,
    }
    Request {
        1 => Register(registration),
        2 => Heartbeat(heartbeat),
        3 => Forward(request),
        4 => ProducerIds { broker_id, broker_epoch },
        5 => Fetch(fetch),
        6 => DurableOffsets { broker_epoch, partitions, number },
        7 => AlterIsr { broker_id, broker_epoch, proposals, silent },
        10 => Time,
        25 => LogOffsets(queries),
        28 => ReadHistories(ids),
        26 => ReportHolds(reports),
        83 => ReadProgress { group_id, id },
        29 => MetadataIndex,
        15 => DescribeLogs { metadata_index, partitions },
        16 => ReportLogConflicts { broker_id, broker_epoch, conflicts },
        17 => DiskUsage,
        19 => Repair(request),
        22 => FinishWrites { epochs, is_disk_slow, successors },
        30 => WriteMarkers(markers),
        31 => Verify(request),
        32 => FindTransactions { shards, queries, after_write },
        40 => ForwardAs { identity, request },
        41 => Console { identity, request },
        50 => ShareState(request),
        51 => AppendDeadLetters { partition, batch },
        60 => CommitRemoteLogs(changes),
        61 => Backup(request),
        70 => Mirror(request),
        80 => ChangeLosses(changes),
        81 => AcknowledgeLosses(ids),
        82 => RaiseIdBound { topic, bound },
    }
    RpcResponse {
        1 => Response(answer),
        2 => SnapshotReceived(bytes),
    }
    Response {
        1 => Registered { broker_epoch, index },
        2 => Heartbeat { is_fenced, silence_timeout_ms, quorum_age_ms, index, slow_broker },
        3 => Forwarded { frame, index },
        4 => ProducerIds { first, count },
        5 => NotLeader { leader },
        6 => Rejected { code, message },
        7 => Fetched(fetched),
        8 => DurableOffsets(held),
        9 => IsrAltered { results, index },
        10 => Time { wall_ms },
        25 => LogOffsets(offsets),
        28 => ReadHistories(histories),
        26 => HoldsReported,
        83 => Progress(progress),
        29 => MetadataIndex(index),
        15 => Logs(logs),
        16 => LogConflictsReported,
        17 => DiskUsage { free_bytes, replica_bytes },
        19 => Repair(response),
        22 => WritesFinished,
        23 => SuccessorsBehind(successors),
        30 => MarkersWritten(codes),
        31 => Verified(results),
        32 => TransactionsFound(found),
        50 => ShareState(result),
        51 => DeadLettersAppended,
        60 => RemoteLogsCommitted { results, index },
        61 => Backup(response),
        70 => Mirror(response),
        80 => LossesChanged { index },
    }
    PeerBackupRequest {
        1 => Pause { attempt, timeout_ms },
        2 => Resume { attempt },
        3 => Copy(request),
        4 => RestoreOffsets(offsets),
        5 => DescribeLoads,
        6 => CreatePoint { after },
        7 => BeginRestore(source),
        8 => RestoreIntact { source, left_out },
        9 => CancelRestore(source),
    }
    PeerBackupResponse {
        1 => Done,
        2 => Copied { cuts, changes },
        3 => Loads { ready, remaining_bytes, error, is_damaged },
        4 => PointCreated { after, point },
    }
    PeerMirrorRequest {
        1 => Operator(request),
        2 => Report(reports),
        3 => Progress(mirror),
        4 => AdvanceStarts(starts),
        5 => StoreOffsets(offsets),
        6 => Verify { mirror, run },
        7 => DeleteOffsets(offsets),
        8 => ListOffsets { shard, after },
        9 => LogEnd(id),
        10 => VerifyTopics { mirror, run, topics },
    }
    PeerMirrorResponse {
        1 => Done,
        2 => Operator(response),
        3 => Progress(partitions),
        4 => OffsetsStored { has_moved },
        5 => Verify(progress),
        6 => Offsets { groups, is_last },
        7 => LogEnd(offset),
    }
    OffsetOrigin {
        1 => Client,
        2 => Mirror,
        3 => EarlyClient { copied },
        4 => LateClient { copied },
    }
    CopyEvent {
        1 => Stopped(stop),
        2 => Resumed,
        3 => Unverified(below),
        4 => Verified(below),
        5 => Ended(offset),
        6 => Missed(below),
    }
    LossChange {
        1 => Found(report),
        2 => Repaired { key, offsets },
    }
    HoldFact {
        1 => Group { group_id, offset },
        2 => DiskLow,
        3 => Rewind(offset),
    }
    StopCause {
        1 => Recreated,
        2 => Truncated,
        3 => OldFormat,
        4 => BatchTooLarge,
    }
    FetchOutcome {
        1 => Records {
            high_watermark, log_start_offset, batches, min_replica_offset, last_deleted_epoch
        },
        2 => Diverging { epoch, end_offset },
        3 => OutOfRange { log_start_offset, log_end_offset },
        4 => Rejected(code),
    }
    RepairResponse {
        1 => Batches { batches, epoch_at_end },
        2 => Withheld,
        3 => Missing(until),
        4 => Suspect,
        5 => State(snapshot),
    }
    TransactionResult {
        0 => Abort,
        1 => Commit,
    }
    TransactionVersion {
        1 => V1,
        2 => V2,
    }
    DeliveryState {
        0 => Available,
        2 => Finished,
        3 => Archiving,
    }
}

structs! {
    ClientRequest { frame, listener, client }
    Heartbeat {
        broker_id, broker_epoch, metadata_index, wants_shutdown, cannot_write, damaged,
        broken_links, is_disk_slow, disk, replaying, successors_behind
    }
    DiskReport { syncs, slow_broker }
    RecentSyncs { time, is_overloaded }
    BrokenLinks { outbound, inbound }
    LossKey { kind, topic, topic_id, partition, subject }
    LossReport { key, offsets, count, detail }
    HoldReport { id, fact }
    IdBound { floor, sum, highest }
    Stop { cause, offset }
    CopyReport { id, leader_epoch, event }
    CopyProgress {
        id, log_start_offset, last_stable_offset, log_end_offset, open_transactions,
        source_end_offset, confirmed_epoch, caught_up_ms, error
    }
    MirroredOffsets { group, rounds, is_initial }
    LocalOffsets { group_id, is_share_group, has_moved, offsets }
    LocalOffset { id, offset, origin }
    VerifyProgress { equal, different, failed, bytes, is_finished }
    FetchRecords { broker_epoch, session, number, positions, removed, bytes_max, wait_ms, pipeline }
    FetchPipeline { waits_its_turn, pending_responses, pending_bytes_max }
    ReportNumber { series, number }
    FetchPosition { id, leader_epoch, fetch_offset, last_fetched_epoch }
    DamagedReplica { id, is_suspect, is_repairing }
    RepairRequest { id, from, end }
    Successor { id, broker_id }
    DurableOffsets { id, leader_epoch, durable_end_offset, log_start_offset, is_damaged }
    FetchedPartition { id, leader_epoch, outcome }
    IsrRequest { id, leader_epoch, partition_epoch, isr }
    IsrResponse { id, result }
    OffsetsQuery { id, search_from }
    LogOffsets { log_start_offset, high_watermark, next_record, size_bytes }
    ReplicaHistory { leader_end, cuts }
    GroupProgress { offset, finished, is_pending, has_consumers, has_own_commit }
    NextRecord { offset, timestamp_ms, is_stable }
    LogConflict { id, leader_epoch }
    LogSummary { log_start_offset, log_end_offset, epochs, highest_epoch, is_damaged, is_suspect }
    IsrState { leader_epoch, partition_epoch, isr }
    ProducerIdAndEpoch { id, epoch }
    CoordinatorPosition { coordinator_epoch, offset }
    MarkerRequest { partition, leader_epoch, producer, result, version, prepared_at }
    VerifyRequest { transactional_id, producer, partitions, version }
    TransactionQuery { producer_id, partition }
    ShareStateRequest { group_id, partition, operation }
    ShareSnapshot { state_epoch, snapshot_epoch, leader_epoch, start_offset, batches }
    StateBatch { first_offset, last_offset, state, delivery_count }
    RemoteLogChange { id, leader_epoch, previous_manifest, next }
    RemoteLog { start, records }
    RemoteRecords {
        end, last_epoch, bytes, first_chunk_end, first_chunk_ms, manifest
    }
    ObjectId { epoch, random }
    SweepEpoch { 0 }
    PointName { sequence, time_ms, id, is_complete }
    PackRange { pack, position, bytes, crc }
    CopyRequest { attempt, metadata_index, prefix, epoch, previous, time_limit_ms }
    RestoreSource { prefix, point, topic }
    DamagedRange { id, start, end }
    RestoredOffsets { group_id, is_share_group, offsets }
    RestoredOffset { id, offset, metadata }
}

impl Field for LossKind {
    fn write(&self, out: &mut FieldWriter) {
        self.code().write(out);
    }

    fn read(from: &mut FieldReader) -> Option<LossKind> {
        u8::read(from).map(LossKind::from_code)
    }
}

/// A load and a reset share a tag. A load is written as -2 minus its epoch. A leader may repeat a
/// fenced load with the plain epoch, which is read as the same load.
impl Field for ShareStateOperation {
    fn write(&self, out: &mut FieldWriter) {
        let epoch = match self {
            ShareStateOperation::Load(epoch) => (-2_i32).saturating_sub(epoch.0),
            ShareStateOperation::AnnounceReset => i32::MIN,
            ShareStateOperation::Write(snapshot) => {
                2_u8.write(out);
                return snapshot.write(out);
            }
        };
        1_u8.write(out);
        epoch.write(out);
    }

    fn read(from: &mut FieldReader) -> Option<ShareStateOperation> {
        match u8::read(from)? {
            1 => Some(match i32::read(from)? {
                i32::MIN => ShareStateOperation::AnnounceReset,
                epoch if epoch <= -2 => ShareStateOperation::Load(LeaderEpoch(-2 - epoch)),
                epoch => ShareStateOperation::Load(LeaderEpoch(epoch)),
            }),
            2 => ShareSnapshot::read(from).map(ShareStateOperation::Write),
            _ => None,
        }
    }
}
