//! The rules that reject a transactional producer's stale writes, verifications and markers.
//!
//! Partition leaders and group coordinators both end transactions, and both apply these rules.

use crate::{
    ErrorCode, LeaderEpoch, ProducerEpoch,
    transaction_messages::{CoordinatorPosition, MarkerRequest, TransactionVersion},
};

/// What the leader of one partition knows about a producer's transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerFence {
    /// The highest epoch among the producer's batches and markers.
    pub epoch: ProducerEpoch,
    /// The highest coordinator epoch among the producer's markers.
    pub coordinator_epoch: LeaderEpoch,
    /// Whether the producer has a transaction without a marker.
    pub is_open: bool,
    /// The position of the producer's newest verification by this leader. It is not in the log.
    pub verified_at: Option<CoordinatorPosition>,
}

/// The reason why a write, a verification or a marker is stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fenced {
    /// The producer has moved on to a later epoch.
    ProducerEpoch,
    /// A later coordinator has written a marker for the producer.
    CoordinatorEpoch,
    /// The marker belongs to a transaction before the one that was verified last.
    LateMarker,
}

impl ProducerFence {
    /// The state of an unknown producer, which rejects nothing.
    pub const NONE: ProducerFence = ProducerFence {
        epoch: ProducerEpoch::NONE,
        coordinator_epoch: LeaderEpoch::NONE,
        is_open: false,
        verified_at: None,
    };

    /// Checks the epoch of a transactional write.
    ///
    /// # Errors
    /// If the producer has a later epoch.
    pub fn check_epoch(&self, epoch: ProducerEpoch) -> Result<(), Fenced> {
        if epoch < self.epoch { Err(Fenced::ProducerEpoch) } else { Ok(()) }
    }

    /// Checks the position at which a coordinator confirmed a write.
    ///
    /// # Errors
    /// If that coordinator was deposed, so the transaction may have ended without its knowledge.
    pub fn check_verification(&self, verified_at: CoordinatorPosition) -> Result<(), Fenced> {
        self.check_coordinator(verified_at.coordinator_epoch)
    }

    /// Checks a marker. A repeated marker passes until the next transaction is verified.
    ///
    /// # Errors
    /// If the marker is stale, so it might end a later transaction than its own.
    pub fn check_marker(&self, request: &MarkerRequest) -> Result<(), Fenced> {
        let epoch = request.producer.epoch;
        self.check_epoch(epoch)?;
        self.check_coordinator(request.prepared_at.coordinator_epoch)?;
        if self.verified_at.is_some_and(|verified_at| request.prepared_at < verified_at) {
            return Err(Fenced::LateMarker);
        }
        // A version 2 marker has the epoch of the next transaction, unless no higher epoch exists.
        let is_bumped = request.version == TransactionVersion::V2 && epoch.0 < i16::MAX;
        if is_bumped && self.is_open && epoch == self.epoch {
            return Err(Fenced::ProducerEpoch);
        }
        Ok(())
    }

    fn check_coordinator(&self, epoch: LeaderEpoch) -> Result<(), Fenced> {
        if epoch < self.coordinator_epoch { Err(Fenced::CoordinatorEpoch) } else { Ok(()) }
    }
}

impl Fenced {
    /// Returns the error code for the sender of the stale request.
    #[must_use]
    pub fn error_code(self) -> ErrorCode {
        match self {
            Fenced::ProducerEpoch => ErrorCode::InvalidProducerEpoch,
            Fenced::CoordinatorEpoch | Fenced::LateMarker => {
                ErrorCode::TransactionCoordinatorFenced
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Offset, ProducerId, TopicId, TopicIdPartition,
        transaction_messages::{ProducerIdAndEpoch, TransactionResult},
    };

    #[test]
    fn a_marker_passes_unless_it_might_end_a_later_transaction() {
        use TransactionVersion::{V1, V2};
        let at = |epoch, offset| CoordinatorPosition {
            coordinator_epoch: LeaderEpoch(epoch),
            offset: Offset(offset),
        };
        let open = ProducerFence {
            epoch: ProducerEpoch(5),
            coordinator_epoch: LeaderEpoch(2),
            is_open: true,
            verified_at: Some(at(3, 10)),
        };
        let ended = ProducerFence { is_open: false, ..open };
        let exhausted = ProducerFence { epoch: ProducerEpoch(i16::MAX), ..open };
        for (fence, version, epoch, prepared_at, expected) in [
            (ProducerFence::NONE, V2, 0, at(0, 0), Ok(())),
            (open, V1, 5, at(3, 11), Ok(())),
            (open, V1, 6, at(4, 0), Ok(())),
            (open, V1, 4, at(3, 11), Err(Fenced::ProducerEpoch)),
            (open, V1, 5, at(1, 11), Err(Fenced::CoordinatorEpoch)),
            (open, V1, 5, at(3, 9), Err(Fenced::LateMarker)),
            (open, V2, 6, at(3, 11), Ok(())),
            (open, V2, 5, at(3, 11), Err(Fenced::ProducerEpoch)),
            (ended, V2, 5, at(3, 11), Ok(())), // KAFKA-19999
            (exhausted, V2, i16::MAX, at(3, 11), Ok(())),
        ] {
            let request = MarkerRequest {
                partition: TopicIdPartition { topic_id: TopicId::ZERO, partition: 0 },
                leader_epoch: LeaderEpoch(0),
                producer: ProducerIdAndEpoch { id: ProducerId(7), epoch: ProducerEpoch(epoch) },
                result: TransactionResult::Commit,
                version,
                prepared_at,
            };
            assert_eq!(fence.check_marker(&request), expected, "{fence:?} {request:?}");
        }
    }
}
