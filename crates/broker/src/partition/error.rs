//! The errors of partition operations.

use tidelog_replica::{
    AppendRejection, EpochError, FollowerAppendError, ProducerError, TransactionError,
};
use tidelog_types::{ErrorCode, LeaderEpoch, Offset};
use tidelog_wal::StorageError;

/// The reason why a leader rejects a batch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// This broker does not lead the partition, or is handing it over.
    #[error("this broker does not lead the partition")]
    NotLeader,
    /// The ISR is too small for a write with `acks=all`.
    #[error("fewer replicas are in sync than min.insync.replicas")]
    NotEnoughReplicas,
    /// The leader has restarted and has not compared its log with the followers' logs yet.
    #[error("the leader has restarted and is comparing its log with the other replicas")]
    CheckingLog,
    /// The leader has yet to load the producer state of the records in the remote store.
    #[error("the leader is loading the producer state of its tiered records from the remote store")]
    LoadingRemoteState,
    /// Only the mirror appends to the partition.
    #[error("the topic is mirrored from another cluster; run `tidelog mirror promote` first")]
    Mirrored,
    /// The batch's sequence or epoch doesn't follow the producer's previous batch.
    #[error(transparent)]
    Producer(#[from] ProducerError),
    /// The batch, verification or marker doesn't fit its producer's transaction.
    #[error(transparent)]
    Transaction(#[from] TransactionError),
    /// The log rejected the batch.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<AppendRejection> for AppendError {
    fn from(refusal: AppendRejection) -> AppendError {
        match refusal {
            AppendRejection::NotLeader => AppendError::NotLeader,
            AppendRejection::NotEnoughReplicas => AppendError::NotEnoughReplicas,
            AppendRejection::Producer(error) => AppendError::Producer(error),
            AppendRejection::Transaction(error) => AppendError::Transaction(error),
        }
    }
}

/// The reason why a follower can't apply a fetch response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The leader returned an error: it is no longer the leader, or can't read its log.
    #[error("the leader rejected the fetch: {}", .0.text())]
    Rejected(ErrorCode),
    /// The response contains bytes that are not a whole batch.
    #[error("the leader sent {bytes} bytes that are not a record batch")]
    NotABatch {
        /// The number of trailing bytes.
        bytes: usize,
    },
    /// A batch has a wrong checksum: it was corrupted in transit or on the leader.
    #[error(
        "the batch at offset {base_offset} has CRC {stated:#010x}, but the computed CRC is \
         {computed:#010x}"
    )]
    Crc {
        /// The batch's first offset.
        base_offset: Offset,
        /// The checksum in the batch header.
        stated: u32,
        /// The checksum computed from the batch's bytes.
        computed: u32,
    },
    /// Following the leader would truncate acknowledged records.
    #[error(
        "the leader of epoch {leader_epoch} lacks the acknowledged records from offset {from} to \
         {high_watermark}; this replica keeps them and asks the controller to elect the replica \
         with the most complete log"
    )]
    LeaderLacksRecords {
        /// The leader's epoch.
        leader_epoch: LeaderEpoch,
        /// The first offset that differs.
        from: Offset,
        /// This replica's high watermark.
        high_watermark: Offset,
    },
    /// The batches don't continue this log.
    #[error(transparent)]
    Copy(#[from] FollowerAppendError),
    /// The log rejected the append or the truncation.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The reason why a partition's offsets can't be returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LeaderError {
    /// This broker does not lead the partition.
    #[error("this broker does not lead the partition")]
    NotLeader,
    /// The client's leader epoch differs from this broker's.
    #[error(transparent)]
    Epoch(#[from] EpochError),
}

/// The reason why a DeleteRecords operation is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DeleteRecordsError {
    /// This broker does not lead the partition.
    #[error("this broker does not lead the partition")]
    NotLeader,
    /// The log start follows that of a mirror's source.
    #[error("the topic is mirrored from another cluster")]
    Mirrored,
    /// The offset is negative or above the high watermark.
    #[error("offset {offset} is not between 0 and the high watermark {high_watermark}")]
    OffsetOutOfRange {
        /// The requested offset.
        offset: Offset,
        /// The first offset that cannot be deleted.
        high_watermark: Offset,
    },
    /// A new leader's high watermark has not reached the offset yet, so the client must retry. The
    /// leader deletes the records below its high watermark meanwhile, because followers with full
    /// disks confirm no offsets until they have room.
    #[error("the new leader's high watermark {high_watermark} has not reached offset {offset} yet")]
    NotCommitted {
        /// The requested offset.
        offset: Offset,
        /// The first offset that cannot be deleted yet.
        high_watermark: Offset,
    },
    /// The leader has deleted the records, which frees a full disk. But a replica outside the ISR
    /// may become the leader with them, so the client must retry.
    #[error("fewer than min.insync.replicas replicas are in sync")]
    NotEnoughReplicas,
}
