//! The durable state of one transactional id, and its transitions.

use std::sync::Arc;
use std::time::Duration;

use tidelog_types::transaction_messages::{
    ProducerIdAndEpoch, TransactionResult, TransactionVersion,
};
use tidelog_types::{ErrorCode, ProducerEpoch, ProducerId};

use super::request::{TopicPartition, TransactionState};
use crate::memory_estimate::{TRANSACTION_BYTES, TRANSACTION_PARTITION_BYTES};

/// The epoch that only markers use. An id that reaches it needs a new producer id.
const MARKER_ONLY_EPOCH: ProducerEpoch = ProducerEpoch(i16::MAX);

/// The value of a record of `__transaction_state`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionMetadata {
    /// The current producer id and epoch. In a Prepare state, those of the markers.
    pub producer: ProducerIdAndEpoch,
    /// The producer id and epoch before the last bump, by which the coordinator recognizes a retry.
    /// `None` if a new instance of the producer caused the bump.
    pub last_producer: Option<ProducerIdAndEpoch>,
    /// The producer id that replaces an exhausted one once the markers are written.
    pub next_producer_id: Option<ProducerId>,
    /// The transaction timeout.
    pub timeout_ms: i32,
    /// The state of the newest transaction.
    pub state: TransactionState,
    /// The partitions of the unfinished transaction, sorted and distinct.
    pub partitions: Arc<[TopicPartition]>,
    /// The number of unclean elections that the ongoing transaction's partitions had before they
    /// were added. `None` in other states, and if a stored record lacks the number.
    pub unclean_elections: Option<i32>,
    /// When the newest transaction started, in milliseconds since 1970, or -1.
    pub start_time_ms: i64,
    /// When this state was written, in milliseconds since 1970.
    pub update_time_ms: i64,
    /// The protocol of the last transition. A transaction that ends in version 2 bumps the epoch.
    pub version: TransactionVersion,
}

impl TransactionMetadata {
    /// Returns the state after InitProducerId.
    pub(super) fn empty(
        producer: ProducerIdAndEpoch,
        last_producer: Option<ProducerIdAndEpoch>,
        timeout_ms: i32,
        now_ms: i64,
    ) -> TransactionMetadata {
        TransactionMetadata {
            producer,
            last_producer,
            next_producer_id: None,
            timeout_ms,
            state: TransactionState::Empty,
            partitions: Arc::default(),
            unclean_elections: None,
            start_time_ms: -1,
            update_time_ms: now_ms,
            version: TransactionVersion::V1,
        }
    }

    /// Returns the Ongoing state that also has the partitions in `added`.
    pub(super) fn with_partitions<'a>(
        &'a self,
        added: impl Iterator<Item = &'a TopicPartition>,
        version: TransactionVersion,
        now_ms: i64,
    ) -> TransactionMetadata {
        assert!(
            !self.is_prepared(),
            "partitions were added to a transaction in state {:?}",
            self.state
        );
        TransactionMetadata {
            state: TransactionState::Ongoing,
            partitions: sorted_distinct(self.partitions.iter().chain(added).cloned().collect()),
            start_time_ms: if self.is_unfinished() { self.start_time_ms } else { now_ms },
            update_time_ms: now_ms,
            version,
            ..self.clone()
        }
    }

    /// Returns the Prepare state for `result`. Version 2 bumps the epoch.
    pub(super) fn prepared(
        &self,
        result: TransactionResult,
        version: TransactionVersion,
        now_ms: i64,
    ) -> TransactionMetadata {
        assert!(
            !self.is_prepared(),
            "cannot commit or abort a transaction in state {:?}",
            self.state
        );
        let (producer, last_producer) = match version {
            TransactionVersion::V1 => (self.producer, self.last_producer),
            TransactionVersion::V2 => (bumped(self.producer), Some(self.producer)),
        };
        TransactionMetadata {
            producer,
            last_producer,
            state: match result {
                TransactionResult::Commit => TransactionState::PrepareCommit,
                TransactionResult::Abort => TransactionState::PrepareAbort,
            },
            unclean_elections: None,
            start_time_ms: if self.is_unfinished() { self.start_time_ms } else { now_ms },
            update_time_ms: now_ms,
            version,
            ..self.clone()
        }
    }

    /// Returns the Complete state that follows this Prepare state.
    pub(super) fn completed(&self, now_ms: i64) -> TransactionMetadata {
        TransactionMetadata {
            producer: self.producer_after_markers(),
            next_producer_id: None,
            state: match self.state {
                TransactionState::PrepareCommit => TransactionState::CompleteCommit,
                TransactionState::PrepareAbort => TransactionState::CompleteAbort,
                state => unreachable!("a transaction in state {state:?} can't be completed"),
            },
            partitions: Arc::default(),
            update_time_ms: now_ms,
            ..self.clone()
        }
    }

    /// Returns the id and epoch with which the producer starts its next transaction.
    pub(super) fn producer_after_markers(&self) -> ProducerIdAndEpoch {
        self.next_producer_id.map_or(self.producer, first_epoch)
    }

    /// Rejects every producer but the current one.
    pub(super) fn check_producer(&self, producer: ProducerIdAndEpoch) -> Result<(), ErrorCode> {
        if producer.id != self.producer.id {
            Err(ErrorCode::InvalidProducerIdMapping)
        } else if producer.epoch != self.producer.epoch || is_exhausted(producer) {
            Err(ErrorCode::ProducerFenced)
        } else {
            Ok(())
        }
    }

    /// Returns the outcome of the newest transaction if its end bumped the epoch of `producer`.
    pub(super) fn result_that_bumped(
        &self,
        producer: ProducerIdAndEpoch,
    ) -> Option<TransactionResult> {
        let bumped = self.version == TransactionVersion::V2 && self.last_producer == Some(producer);
        self.result().filter(|_| bumped)
    }

    /// Returns the outcome of the newest transaction, if it is decided.
    pub(super) fn result(&self) -> Option<TransactionResult> {
        match self.state {
            TransactionState::Empty | TransactionState::Ongoing => None,
            TransactionState::PrepareCommit | TransactionState::CompleteCommit => {
                Some(TransactionResult::Commit)
            }
            TransactionState::PrepareAbort | TransactionState::CompleteAbort => {
                Some(TransactionResult::Abort)
            }
        }
    }

    /// Returns whether the transaction is decided and waits for its markers.
    pub(super) fn is_prepared(&self) -> bool {
        matches!(self.state, TransactionState::PrepareCommit | TransactionState::PrepareAbort)
    }

    /// Returns whether the transaction's partitions may still need a marker.
    pub(super) fn is_unfinished(&self) -> bool {
        self.state == TransactionState::Ongoing || self.is_prepared()
    }

    pub(super) fn contains(&self, partition: &TopicPartition) -> bool {
        self.partitions.binary_search(partition).is_ok()
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(u64::try_from(self.timeout_ms).unwrap_or(0))
    }

    /// Returns the estimated memory of the unfinished transaction, or 0 if there is none.
    pub(super) fn transaction_bytes(&self) -> usize {
        if self.is_unfinished() { transaction_bytes(self.partitions.iter()) } else { 0 }
    }
}

/// Returns the estimated memory of a transaction with these partitions.
pub(super) fn transaction_bytes<'a>(partitions: impl Iterator<Item = &'a TopicPartition>) -> usize {
    let bytes = partitions.map(|partition| TRANSACTION_PARTITION_BYTES + partition.topic.len());
    TRANSACTION_BYTES + bytes.sum::<usize>()
}

pub(super) fn sorted_distinct(mut partitions: Vec<TopicPartition>) -> Arc<[TopicPartition]> {
    partitions.sort();
    partitions.dedup();
    partitions.into()
}

pub(super) fn first_epoch(id: ProducerId) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { id, epoch: ProducerEpoch(0) }
}

/// Returns the next epoch of the same producer id. An exhausted epoch stays as it is.
pub(super) fn bumped(producer: ProducerIdAndEpoch) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { epoch: ProducerEpoch(producer.epoch.0.saturating_add(1)), ..producer }
}

/// Returns whether the epoch is too high for a producer, because no marker could fence it.
pub(super) fn is_exhausted(producer: ProducerIdAndEpoch) -> bool {
    producer.epoch == MARKER_ONLY_EPOCH
}
