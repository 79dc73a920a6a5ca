//! Why a partition does not do what it is asked.

use tidelog_replica::{AppendRefusal, CopyError, EpochError, ProducerError};
use tidelog_types::{ErrorCode, LeaderEpoch, Offset};
use tidelog_wal::StorageError;

/// Why a batch is not appended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// This broker does not lead the partition.
    #[error("this broker does not lead the partition")]
    NotLeader,
    /// Fewer replicas are in sync than acks=all asks for.
    #[error("fewer replicas are in sync than min.insync.replicas")]
    NotEnoughReplicas,
    /// The leader has restarted and has not compared its log with the followers' logs yet.
    #[error("the leader has restarted and is comparing its log with the other replicas")]
    CheckingLog,
    /// The batch does not follow what its producer sent before.
    #[error(transparent)]
    Producer(#[from] ProducerError),
    /// The log cannot take it.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<AppendRefusal> for AppendError {
    fn from(refusal: AppendRefusal) -> AppendError {
        match refusal {
            AppendRefusal::NotLeader => AppendError::NotLeader,
            AppendRefusal::NotEnoughReplicas => AppendError::NotEnoughReplicas,
            AppendRefusal::Producer(error) => AppendError::Producer(error),
        }
    }
}

/// Why a leader's news is not carried out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TakeError {
    /// The leader sends nothing for now: it leads no longer, or cannot read its log.
    #[error("the leader sends no records: {}", .0.text())]
    Refused(ErrorCode),
    /// Bytes that are no whole batch came with the batches.
    #[error("the leader sent {bytes} bytes that are no batch")]
    NotABatch {
        /// How many.
        bytes: usize,
    },
    /// A batch was damaged on its way, or before.
    #[error(
        "the batch at {base_offset} came with CRC {stated:#010x}, its bytes give {computed:#010x}"
    )]
    Crc {
        /// The batch's first offset.
        base_offset: Offset,
        /// As the batch says.
        stated: u32,
        /// Of its bytes.
        computed: u32,
    },
    /// Following the leader would truncate acknowledged records.
    #[error(
        "the leader of epoch {leader_epoch} lacks the acknowledged records from offset {from} to \
         {high_watermark}; this replica keeps them and asks the controller to elect the best log"
    )]
    LeaderLacksRecords {
        /// The leader's epoch.
        leader_epoch: LeaderEpoch,
        /// The first offset that differs.
        from: Offset,
        /// This replica's high watermark.
        high_watermark: Offset,
    },
    /// The batches cannot follow this log.
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// The log cannot take them, or cannot be cut.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Why nothing can be said of a partition's offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LeaderError {
    /// This broker does not lead the partition.
    #[error("this broker does not lead the partition")]
    NotLeader,
    /// The client's leader epoch is not this leader's.
    #[error(transparent)]
    Epoch(#[from] EpochError),
}

/// Why records are not deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DeleteRecordsError {
    /// This broker does not lead the partition.
    #[error("this broker does not lead the partition")]
    NotLeader,
    /// Only what every replica has can be deleted.
    #[error("offset {offset} is not from 0 to the high watermark {high_watermark}")]
    OffsetOutOfRange {
        /// As asked.
        offset: Offset,
        /// The first offset that cannot be deleted.
        high_watermark: Offset,
    },
}
