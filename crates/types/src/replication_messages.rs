//! Replication messages between a partition's leader, its followers and the controller.
//!
//! A follower fetches from the end of what it has *received*, and separately reports what it has
//! *synced*. This lets the next records be transferred while the previous ones are being synced.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset, PartitionEpoch, TopicIdPartition,
};

/// The offset and epochs from which a follower fetches a partition next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchPosition {
    /// The partition.
    pub id: TopicIdPartition,
    /// The current leader epoch, as known to the follower.
    pub leader_epoch: LeaderEpoch,
    /// The next offset to fetch, which is the follower's log end offset.
    pub fetch_offset: Offset,
    /// Leader epoch of the follower's last batch, or [`LeaderEpoch::NONE`] if its log is empty.
    pub last_fetched_epoch: LeaderEpoch,
}

/// A follower's report of the offset range of a partition that is durable on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DurableOffsets {
    /// The partition.
    pub id: TopicIdPartition,
    /// The current leader epoch, as known to the follower.
    pub leader_epoch: LeaderEpoch,
    /// All records below this offset are synced.
    pub durable_end_offset: Offset,
    /// All records below this offset are durably deleted.
    pub log_start_offset: Offset,
    /// Whether some records are unreadable. Consumers must not be redirected to such a replica.
    pub is_damaged: bool,
}

/// What a broker's heartbeat says about slow disks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskReport {
    /// The sender's own syncs, if it has new ones to report.
    pub syncs: Option<RecentSyncs>,
    /// The slow broker that the controller's last response named.
    pub slow_broker: Option<BrokerId>,
}

/// The group commits of a broker's WAL in about the last half second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecentSyncs {
    /// Their mean duration. A longer one has more weight, because more requests wait for it.
    pub time: Duration,
    /// Whether the disk has so much to write that this explains a long time.
    pub is_overloaded: bool,
}

/// The broken network links of one broker, as that broker observes them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BrokenLinks {
    /// Brokers that the reporting broker can't connect to.
    pub outbound: Vec<BrokerId>,
    /// Brokers that don't connect to the reporting broker.
    pub inbound: Vec<BrokerId>,
}

impl BrokenLinks {
    /// Whether the link to a broker is down in either direction.
    #[must_use]
    pub fn is_broken(&self, broker_id: BrokerId) -> bool {
        self.outbound.contains(&broker_id) || self.inbound.contains(&broker_id)
    }
}

/// A replica whose log has unreadable or missing records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DamagedReplica {
    /// The partition.
    pub id: TopicIdPartition,
    /// Whether records may be missing undetectably. A suspect replica neither serves nor replicates
    /// until its log is reset. If false, some records are unreadable, but the replica accepts new
    /// ones.
    pub is_suspect: bool,
    /// Whether a range repair is expected to end the damage soon, so the replica keeps its roles.
    pub is_repairing: bool,
}

impl DamagedReplica {
    /// Returns the report of a replica that expects no range repair.
    #[must_use]
    pub fn new(id: TopicIdPartition, is_suspect: bool) -> DamagedReplica {
        DamagedReplica { id, is_suspect, is_repairing: false }
    }
}

/// A follower's fetch request for all partitions that it replicates from one leader broker.
///
/// The leader keeps the fetch positions in a session and advances each past the records that it
/// sends. A request therefore lists only new partitions and those whose position changed otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchRecords {
    /// The follower's broker epoch. The leader doesn't count a follower whose epoch differs from
    /// the registered one.
    pub broker_epoch: BrokerEpoch,
    /// Random session id, regenerated for each connection and whenever the leader has lost the
    /// session.
    pub session: u64,
    /// Sequence number of the request in its session, from 0. Request 0 lists every partition.
    pub number: u64,
    /// Partitions to add to the session, or whose fetch position has changed.
    pub positions: Vec<FetchPosition>,
    /// Partitions to remove from the session.
    pub removed: Vec<TopicIdPartition>,
    /// Maximum bytes of records in the response. The first batch is sent even if it is larger.
    pub bytes_max: u32,
    /// Maximum time that the leader waits for records before it responds.
    pub wait_ms: u32,
    /// How this request relates to the earlier ones that are still in flight.
    pub pipeline: FetchPipeline,
}

/// What lets a follower keep several fetches in flight. By default, the request ends the wait of
/// all earlier ones, and has no further limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FetchPipeline {
    /// Whether the earlier requests go on waiting for records.
    pub waits_its_turn: bool,
    /// The number of earlier responses that the follower had not applied when it sent this request.
    pub pending_responses: u32,
    /// If those responses have more bytes of records than this, the leader responds without any.
    pub pending_bytes_max: u32,
}

/// A report's place among a follower's reports of durable offsets to one leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReportNumber {
    /// A random id, which is new after each start of the follower.
    pub series: u64,
    /// The report's number in that series.
    pub number: u64,
}

impl ReportNumber {
    /// Returns whether the follower sent this report before `other`.
    #[must_use]
    pub fn precedes(self, other: ReportNumber) -> bool {
        self.series == other.series && self.number < other.number
    }
}

/// The part of a replica fetch response for one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchedPartition {
    /// The partition.
    pub id: TopicIdPartition,
    /// The leader's epoch. The follower ignores the outcome if its own leader epoch differs.
    pub leader_epoch: LeaderEpoch,
    /// The records, or the reason why none are sent.
    pub outcome: FetchOutcome,
}

impl FetchedPartition {
    /// Returns the size of the fetched batches in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match &self.outcome {
            FetchOutcome::Records { batches, .. } => batches.iter().map(Bytes::len).sum(),
            FetchOutcome::Diverging { .. }
            | FetchOutcome::OutOfRange { .. }
            | FetchOutcome::Rejected(_) => 0,
        }
    }
}

/// The result of a follower's fetch for one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FetchOutcome {
    /// Complete batches starting at the fetch offset. Empty if only the leader's offsets changed.
    Records {
        /// First offset not yet on all in-sync replicas.
        high_watermark: Offset,
        /// The leader's log start offset. The follower may delete the records below it.
        log_start_offset: Offset,
        /// The offset below which every assigned replica has all records, so no replica still needs
        /// the tombstones there.
        min_replica_offset: Offset,
        /// The leader epoch of the record before the leader's log start, if the response begins at
        /// that start and the leader still knows it. The follower compares its last record with it.
        last_deleted_epoch: Option<LeaderEpoch>,
        /// The record data. Each buffer holds one or more complete batches.
        batches: Vec<Bytes>,
    },
    /// The follower's last epoch ends earlier in the leader's log. The follower must truncate and
    /// fetch again.
    Diverging {
        /// The leader's largest epoch that is not above the follower's last fetched epoch.
        epoch: LeaderEpoch,
        /// The end offset of `epoch` in the leader's log.
        end_offset: Offset,
    },
    /// The fetch offset is below the leader's log start offset or above its log end offset.
    OutOfRange {
        /// The leader's log start offset.
        log_start_offset: Offset,
        /// The leader's log end offset.
        log_end_offset: Offset,
    },
    /// The leader removed the partition from the session with this error, for example because the
    /// leader epoch differs or the log can't be read.
    Rejected(ErrorCode),
}

impl FetchOutcome {
    /// Tells a follower to discard its log and replicate it again, because it may have missed
    /// tombstones that the leader has removed. No real divergence has these values.
    pub const DISCARD_LOG: FetchOutcome =
        FetchOutcome::Diverging { epoch: LeaderEpoch::NONE, end_offset: Offset(-1) };
}

/// A leader's request to change a partition's ISR (Kafka's AlterPartition).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IsrRequest {
    /// The partition.
    pub id: TopicIdPartition,
    /// The epoch in which the sender leads.
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch that the proposed change is based on.
    pub partition_epoch: PartitionEpoch,
    /// The proposed ISR, with the broker epoch of each member.
    pub isr: Vec<(BrokerId, BrokerEpoch)>,
}

/// The controller's response to an [`IsrRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IsrResponse {
    /// The partition.
    pub id: TopicIdPartition,
    /// The partition's resulting state, or the reason why the change was rejected.
    pub result: Result<IsrState, ErrorCode>,
}

/// A partition's ISR and epochs, as decided by the controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IsrState {
    /// The current leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch, which is bumped at each change.
    pub partition_epoch: PartitionEpoch,
    /// The in-sync replicas.
    pub isr: Vec<BrokerId>,
}

/// The offset range and leader epochs of a replica's log, used to elect the replica with the best
/// log (KIP-966).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSummary {
    /// First offset still readable.
    pub log_start_offset: Offset,
    /// The offset below which all records are synced.
    pub log_end_offset: Offset,
    /// The newest leader epochs that have records, oldest first, each with its start offset.
    pub epochs: Vec<(LeaderEpoch, Offset)>,
    /// The highest leader epoch that the replica has seen, with or without records.
    pub highest_epoch: LeaderEpoch,
    /// Whether some records are unreadable.
    pub is_damaged: bool,
    /// Whether records may be missing undetectably, in which case the other fields are unreliable.
    pub is_suspect: bool,
}

impl LogSummary {
    /// The summary of a replica that has never had a record.
    pub const EMPTY: LogSummary = LogSummary {
        log_start_offset: Offset::ZERO,
        log_end_offset: Offset::ZERO,
        epochs: Vec::new(),
        highest_epoch: LeaderEpoch::NONE,
        is_damaged: false,
        is_suspect: false,
    };

    /// Leader epoch of the last batch; [`LeaderEpoch::NONE`] if there is none.
    #[must_use]
    pub fn last_epoch(&self) -> LeaderEpoch {
        self.epochs.last().map_or(LeaderEpoch::NONE, |(epoch, _)| *epoch)
    }

    /// Returns whether this log provably contains every record of `other`, except those below its
    /// own log start offset.
    #[must_use]
    pub fn contains(&self, other: &LogSummary) -> bool {
        if other.epochs.is_empty() || other.log_end_offset <= self.log_start_offset {
            return other.log_end_offset <= self.log_end_offset;
        }
        let shared = self.epochs.iter().position(|(epoch, _)| *epoch == other.last_epoch());
        shared.is_some_and(|shared| {
            let next = self.epochs.get(shared + 1);
            other.log_end_offset <= next.map_or(self.log_end_offset, |(_, start)| *start)
        })
    }
}

/// The replica that a planned election is to make the leader of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Successor {
    /// The partition.
    pub id: TopicIdPartition,
    /// The replica's broker.
    pub broker_id: BrokerId,
}

/// A replica's report that the leader of this epoch may lack acknowledged records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogConflict {
    /// The partition.
    pub id: TopicIdPartition,
    /// The epoch in which the sender leads or follows.
    pub leader_epoch: LeaderEpoch,
}

/// A damaged replica's request for the batches of another replica, in any role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RepairRequest {
    /// The partition.
    pub id: TopicIdPartition,
    /// The first damaged offset.
    pub from: Offset,
    /// The offset after the damage.
    pub end: Offset,
}

impl RepairRequest {
    /// Requests the leader's producer state below `offset` instead of batches. No damaged range
    /// ends before it begins. A node that takes this for one has no such batches, and says so.
    #[must_use]
    pub fn for_state_below(id: TopicIdPartition, offset: Offset) -> RepairRequest {
        RepairRequest { id, from: Offset(i64::MAX), end: offset }
    }

    /// Returns whether the request is for the producer state below `end`.
    #[must_use]
    pub fn is_for_state(&self) -> bool {
        self.end < self.from
    }
}

/// What a replica has at the first offset of a [`RepairRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepairResponse {
    /// Committed batches that compaction has not reached.
    Batches {
        /// The first batches of the range.
        batches: Bytes,
        /// The leader epoch of the record after the range, if the replica has one.
        epoch_at_end: Option<LeaderEpoch>,
    },
    /// The records are compacted, or not known to be committed.
    Withheld,
    /// The replica has no intact record from there up to this offset.
    Missing(Offset),
    /// The replica may have lost records at unknown offsets, and serves none.
    Suspect,
    /// An encoded partition snapshot, only for [`RepairRequest::for_state_below`].
    State(Bytes),
}

impl RepairResponse {
    /// Returns the size of its batches.
    #[must_use]
    pub fn batch_bytes(&self) -> u64 {
        if let RepairResponse::Batches { batches, .. } = self { batches.len() as u64 } else { 0 }
    }
}
