//! The errors for invalid input from clients, followers, leaders and snapshots, and their Kafka
//! error codes.

use tidelog_types::{
    BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset, ProducerEpoch, ProducerId,
    producer_fence::Fenced,
};

use crate::fetch_session::{SessionEpoch, SessionId};

/// The leader epoch in a client's or follower's request differs from this broker's (KIP-320).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EpochError {
    /// The sender's epoch is older. The sender must refresh its metadata.
    #[error("leader epoch {requested} is older than this broker's leader epoch, {current}")]
    Fenced {
        /// The leader epoch in the request.
        requested: LeaderEpoch,
        /// This broker's leader epoch.
        current: LeaderEpoch,
    },
    /// The sender's epoch is newer. The sender must retry until this broker has caught up.
    #[error("leader epoch {requested} is newer than this broker's leader epoch, {current}")]
    Unknown {
        /// The leader epoch in the request.
        requested: LeaderEpoch,
        /// This broker's leader epoch.
        current: LeaderEpoch,
    },
}

impl EpochError {
    /// Validates a request's leader epoch against this broker's. [`LeaderEpoch::NONE`] is always
    /// accepted.
    ///
    /// # Errors
    /// If the epochs differ. The variant shows whether the sender or this broker is behind.
    pub fn check(requested: LeaderEpoch, current: LeaderEpoch) -> Result<(), EpochError> {
        if requested == LeaderEpoch::NONE || requested == current {
            Ok(())
        } else if requested < current {
            Err(EpochError::Fenced { requested, current })
        } else {
            Err(EpochError::Unknown { requested, current })
        }
    }

    /// Returns the Kafka error code for the response.
    #[must_use]
    pub fn error_code(&self) -> ErrorCode {
        match self {
            EpochError::Fenced { .. } => ErrorCode::FencedLeaderEpoch,
            EpochError::Unknown { .. } => ErrorCode::UnknownLeaderEpoch,
        }
    }
}

/// The reason why a leader rejects a follower's fetch or its report of durable offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FollowerError {
    /// This broker does not lead the partition.
    #[error("this broker does not lead the partition")]
    NotLeader,
    /// The follower's leader epoch differs from the leader's.
    #[error(transparent)]
    Epoch(#[from] EpochError),
    /// The sender is not a replica of the partition according to the leader's metadata.
    #[error("broker {follower} is not a replica of the partition in this broker's metadata")]
    NotAFollower {
        /// The broker that sent the request.
        follower: BrokerId,
    },
    /// The leader has already seen a newer broker epoch from this follower.
    #[error(
        "broker {follower} sent broker epoch {}, but is registered with {}",
        .broker_epoch.0, .current.0
    )]
    StaleBroker {
        /// The broker that sent the request.
        follower: BrokerId,
        /// The broker epoch in the request.
        broker_epoch: BrokerEpoch,
        /// The newest broker epoch that the leader has seen from this follower.
        current: BrokerEpoch,
    },
    /// The follower's log has not been matched against the leader's in this leader epoch.
    #[error("broker {follower} has not fetched in this leader epoch")]
    NoPosition {
        /// The broker that sent the request.
        follower: BrokerId,
    },
    /// The follower reports a durable end offset beyond the leader's log end offset.
    #[error(
        "follower {follower} reports offset {held}, beyond the log end offset {log_end_offset}"
    )]
    BeyondLogEnd {
        /// The broker that sent the report.
        follower: BrokerId,
        /// The durable end offset that the follower reported.
        held: Offset,
        /// The leader's log end offset.
        log_end_offset: Offset,
    },
}

impl FollowerError {
    /// Returns the Kafka error code to send to the follower.
    #[must_use]
    pub fn error_code(&self) -> ErrorCode {
        match self {
            FollowerError::NotLeader => ErrorCode::NotLeaderOrFollower,
            FollowerError::Epoch(error) => error.error_code(),
            // Same code as Kafka: the leader's metadata may be about to add this replica.
            FollowerError::NotAFollower { .. } => ErrorCode::UnknownLeaderEpoch,
            FollowerError::StaleBroker { .. } => ErrorCode::StaleBrokerEpoch,
            FollowerError::NoPosition { .. } => ErrorCode::FetchSessionIdNotFound,
            FollowerError::BeyondLogEnd { .. } => ErrorCode::OffsetOutOfRange,
        }
    }
}

/// The reason why a leader rejects a produced batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AppendRejection {
    /// This broker does not lead the partition.
    #[error("this broker does not lead the partition")]
    NotLeader,
    /// The request has `acks=all`, and the ISR is smaller than `min.insync.replicas`.
    #[error("fewer replicas are in sync than min.insync.replicas")]
    NotEnoughReplicas,
    /// The batch failed the idempotent producer's epoch or sequence check.
    #[error(transparent)]
    Producer(#[from] ProducerError),
    /// The batch or marker doesn't fit its producer's transaction.
    #[error(transparent)]
    Transaction(#[from] TransactionError),
}

/// The reason why a follower rejects fetched batches. The follower then fetches them again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FollowerAppendError {
    /// A batch's leader epoch is lower than the previous batch's, or higher than the current leader
    /// epoch.
    #[error(
        "the batch at offset {base_offset} has leader epoch {found}; expected {least} to {most}"
    )]
    LeaderEpoch {
        /// The batch's first offset.
        base_offset: Offset,
        /// The leader epoch in the batch header.
        found: LeaderEpoch,
        /// The lowest valid epoch: that of the previous batch.
        least: LeaderEpoch,
        /// The highest valid epoch: the current leader epoch.
        most: LeaderEpoch,
    },
    /// A batch overlaps the existing log, or has an invalid offset range.
    #[error(
        "a batch at offset {base_offset} with last offset delta {last_offset_delta} cannot \
         follow a log that ends at {end}"
    )]
    InvalidOffsets {
        /// The batch's first offset.
        base_offset: Offset,
        /// The last offset delta in the batch header.
        last_offset_delta: i32,
        /// The lowest base offset that would have been valid.
        end: Offset,
    },
}

/// The reason why an incremental fetch can't use its session (KIP-227). The client falls back to a
/// full fetch, with or without a new session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// The session was closed or evicted.
    #[error("there is no fetch session {}", id.0)]
    NotFound {
        /// The session id in the request.
        id: SessionId,
    },
    /// The request has an unexpected session epoch, because a request was lost, duplicated or
    /// reordered.
    #[error(
        "fetch session {} expects epoch {}, but the request has {}",
        id.0, current.0, requested.0
    )]
    InvalidEpoch {
        /// The session id.
        id: SessionId,
        /// The session epoch in the request.
        requested: SessionEpoch,
        /// The expected session epoch.
        current: SessionEpoch,
    },
    /// The session was created with topic names and the request uses topic ids, or vice versa.
    #[error(
        "fetch session {} and the request do not match: one uses topic ids and the other uses \
         topic names",
        id.0
    )]
    TopicIds {
        /// The session id.
        id: SessionId,
    },
}

impl SessionError {
    /// Returns the Kafka error code to send to the client.
    #[must_use]
    pub fn error_code(&self) -> ErrorCode {
        match self {
            SessionError::NotFound { .. } => ErrorCode::FetchSessionIdNotFound,
            SessionError::InvalidEpoch { .. } => ErrorCode::InvalidFetchSessionEpoch,
            SessionError::TopicIds { .. } => ErrorCode::FetchSessionTopicIdError,
        }
    }
}

/// Why an idempotent producer's batch is not appended (protocol rules of KIP-98 and KIP-360).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProducerError {
    /// The batch has a producer id, but a negative epoch or sequence.
    #[error(
        "producer {} sent an invalid epoch or sequence: epoch {}, sequence {base_sequence}",
        .producer_id.0, .epoch.0
    )]
    Malformed {
        /// The producer id in the batch.
        producer_id: ProducerId,
        /// The producer epoch in the batch.
        epoch: ProducerEpoch,
        /// The base sequence in the batch.
        base_sequence: i32,
    },
    /// The producer has already written to this partition with a newer epoch.
    #[error(
        "producer {} sent epoch {}, but its current epoch is {}",
        .producer_id.0, .epoch.0, .current.0
    )]
    InvalidEpoch {
        /// The producer id in the batch.
        producer_id: ProducerId,
        /// The producer epoch in the batch.
        epoch: ProducerEpoch,
        /// The newest epoch seen.
        current: ProducerEpoch,
    },
    /// The batch's sequence is not the next one, because an earlier batch is missing or batches
    /// were reordered.
    #[error("producer {} sent sequence {base_sequence}; expected {expected}", .producer_id.0)]
    OutOfOrderSequence {
        /// The producer id in the batch.
        producer_id: ProducerId,
        /// The base sequence in the batch.
        base_sequence: i32,
        /// The expected base sequence.
        expected: i32,
    },
    /// The batch may have overtaken an earlier one, which the producer will send first if it
    /// retries.
    #[error(
        "producer {} sent sequence {base_sequence}, but the batch before it may be missing; retry",
        .producer_id.0
    )]
    MayHaveOvertaken {
        /// The producer id in the batch.
        producer_id: ProducerId,
        /// The base sequence in the batch.
        base_sequence: i32,
        /// The epoch in which this broker leads.
        leader_epoch: LeaderEpoch,
    },
    /// The batch is committed, but older than those whose offsets the leader remembers.
    #[error("sequence {base_sequence} of producer {} is already stored", .producer_id.0)]
    OldDuplicate {
        /// The producer id in the batch.
        producer_id: ProducerId,
        /// The base sequence in the batch.
        base_sequence: i32,
    },
    /// As [`ProducerError::OldDuplicate`], but the original may not be committed yet.
    #[error(
        "sequence {base_sequence} of producer {} is appended, but not committed yet; retry",
        .producer_id.0
    )]
    UncommittedDuplicate {
        /// The producer id in the batch.
        producer_id: ProducerId,
        /// The base sequence in the batch.
        base_sequence: i32,
    },
    /// A transaction that has ended used the batch's first sequence. The batch is either a delayed
    /// retry or has new records, so the leader may neither append nor acknowledge it.
    #[error(
        "producer {} used sequence {base_sequence} in a transaction that has ended; abort, and \
         continue in a new producer epoch", .producer_id.0
    )]
    ReusedSequence {
        /// The producer id in the batch.
        producer_id: ProducerId,
        /// The base sequence in the batch.
        base_sequence: i32,
    },
    /// The producer's earlier batches may be in an unreadable part of the log, so this batch may be
    /// a duplicate.
    #[error(
        "cannot check sequence {base_sequence} of producer {}: its earlier batches may be in a \
         damaged part of the log", .producer_id.0
    )]
    HistoryLost {
        /// The producer id in the batch.
        producer_id: ProducerId,
        /// The base sequence in the batch.
        base_sequence: i32,
    },
    /// The producer is new to the partition, and the node's budget for producer state is full.
    #[error(
        "the leader has no memory for another producer of this partition: reuse producers, or \
         raise producer.memory.max.bytes"
    )]
    BudgetFull,
}

impl ProducerError {
    /// Returns the Kafka error code to send to the producer. Never PRODUCER_FENCED, which only
    /// coordinators return.
    #[must_use]
    pub fn error_code(&self) -> ErrorCode {
        match self {
            ProducerError::Malformed { .. } => ErrorCode::InvalidRecord,
            ProducerError::BudgetFull => ErrorCode::NotEnoughReplicas, // every client retries it
            ProducerError::InvalidEpoch { .. } => ErrorCode::InvalidProducerEpoch,
            ProducerError::MayHaveOvertaken { .. } => ErrorCode::NotLeaderOrFollower,
            ProducerError::OldDuplicate { .. } => ErrorCode::DuplicateSequenceNumber,
            ProducerError::UncommittedDuplicate { .. } => ErrorCode::NotEnoughReplicasAfterAppend,
            // librdkafka aborts and bumps its epoch. A sequence error would be fatal to it.
            ProducerError::ReusedSequence { .. } => ErrorCode::UnknownProducerId,
            // On this error a producer bumps its epoch or fails. It never retries on the assumption
            // that nothing was stored.
            ProducerError::OutOfOrderSequence { .. } | ProducerError::HistoryLost { .. } => {
                ErrorCode::OutOfOrderSequenceNumber
            }
        }
    }
}

/// The reason why a leader rejects a transactional write, a verification or a marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TransactionError {
    /// No coordinator has confirmed the transaction since the producer's last marker, or in this
    /// leader epoch.
    #[error(
        "the transaction of producer {} must be verified again with the transaction coordinator",
        .producer_id.0
    )]
    Unverified {
        /// The producer of the write.
        producer_id: ProducerId,
    },
    /// The batch is not transactional, but its producer has an open transaction.
    #[error(
        "producer {} has an open transaction, but its batch is not transactional",
        .producer_id.0
    )]
    NotTransactional {
        /// The producer id in the batch.
        producer_id: ProducerId,
    },
    /// The partition is at its limit of open transactions.
    #[error("the partition already has {open_max} open transactions")]
    TooManyOpen {
        /// The limit.
        open_max: usize,
    },
    /// The write or marker is stale.
    #[error("a later producer epoch, coordinator or transaction has fenced the request")]
    Fenced(Fenced),
    /// The producer's transaction was open at an unclean election.
    #[error("an unclean election interrupted the producer's transaction; abort it and try again")]
    Interrupted,
    /// The transaction to abort has ended meanwhile.
    #[error("the transaction is no longer open")]
    NotOpen,
}

impl TransactionError {
    /// Returns the Kafka error code to send to the producer or coordinator.
    #[must_use]
    pub fn error_code(&self) -> ErrorCode {
        match self {
            // Every client retries this code. A repeated marker or a new leader epoch also voids a
            // verification, so only the coordinator can say that the transaction has ended.
            TransactionError::Unverified { .. } | TransactionError::TooManyOpen { .. } => {
                ErrorCode::NotEnoughReplicas
            }
            TransactionError::NotTransactional { .. } | TransactionError::NotOpen => {
                ErrorCode::InvalidTxnState
            }
            TransactionError::Fenced(fenced) => fenced.error_code(),
            // As after a transaction timeout, from which clients recover with a new epoch.
            TransactionError::Interrupted => ErrorCode::InvalidProducerEpoch,
        }
    }
}

/// A `read_committed` request can't be served, because part of the log is unreadable or has not
/// been replayed since a truncation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the outcome of some transactions is unknown, because part of the log is unreadable or has \
     not been replayed yet"
)]
pub struct UnknownTransactions;

impl UnknownTransactions {
    /// Returns the Kafka error code to send to the consumer, which then retries.
    #[must_use]
    pub fn error_code(&self) -> ErrorCode {
        ErrorCode::KafkaStorageError
    }
}

/// Why the bytes of a partition snapshot cannot be used. The state is then rebuilt from the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The snapshot is shorter than its counts and fields require.
    #[error("the producer snapshot is truncated at {bytes} bytes")]
    Truncated {
        /// The actual size of the snapshot.
        bytes: usize,
    },
    /// The bytes are not a partition snapshot.
    #[error("the producer snapshot has the wrong magic number {found:#010x}")]
    WrongMagic {
        /// The first four bytes.
        found: u32,
    },
    /// A later release wrote the bytes.
    #[error("the snapshot has version {found}; this release reads up to {newest}")]
    UnknownVersion {
        /// The version in the snapshot header.
        found: u16,
        /// The newest version that this release can read.
        newest: u16,
    },
    /// The snapshot is corrupt: its CRC does not match.
    #[error(
        "the producer snapshot is corrupt: stored CRC {found:#010x}, computed CRC {computed:#010x}"
    )]
    WrongChecksum {
        /// The CRC stored in the snapshot header.
        found: u32,
        /// The CRC computed from the bytes read.
        computed: u32,
    },
    /// The CRC matches, but the snapshot's contents are inconsistent.
    #[error("the producer snapshot is inconsistent: {what}")]
    Malformed {
        /// A description of the violated invariant.
        what: &'static str,
    },
}
