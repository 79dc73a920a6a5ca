//! What share consumers, partition leaders and group coordinators exchange (KIP-932).

use std::ops::Range;

use crate::{LeaderEpoch, Offset, TopicIdPartition};

/// A share group's progress in one partition, as its coordinator stores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareSnapshot {
    /// Changes with every load and reset, and so fences the writes of all earlier loads.
    pub state_epoch: i32,
    /// Orders the writes of one state epoch. It wraps around.
    pub snapshot_epoch: i32,
    /// The partition's leader epoch at the last write or reset. The offsets refer to that leader's
    /// log.
    pub leader_epoch: LeaderEpoch,
    /// All earlier records are finished. `None` until a leader applies `share.auto.offset.reset`.
    pub start_offset: Option<Offset>,
    /// The records from `start_offset` on that have been delivered, in order and without gaps.
    pub batches: Vec<StateBatch>,
}

/// Consecutive offsets with the same state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateBatch {
    /// The first offset.
    pub first_offset: Offset,
    /// The last offset, inclusive.
    pub last_offset: Offset,
    /// The records' state.
    pub state: DeliveryState,
    /// The number of deliveries that have ended.
    pub delivery_count: i16,
}

/// The stored state of a record, with Kafka's numbers. Locks are not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeliveryState {
    /// The record can be delivered.
    Available = 0,
    /// The record is never delivered again.
    Finished = 2,
    /// The record must still be written to the dead-letter topic.
    Archiving = 3,
}

/// A request between a partition's leader and a share group's coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareStateRequest {
    /// The share group.
    pub group_id: String,
    /// The partition that the sender leads.
    pub partition: TopicIdPartition,
    /// What the receiver must do.
    pub operation: ShareStateOperation,
}

/// An operation on a [`ShareSnapshot`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShareStateOperation {
    /// Returns the state in a new state epoch, unless a later leader has written it.
    Load(LeaderEpoch),
    /// Replaces the state, unless its state epoch has changed. A repeated write stores nothing.
    Write(ShareSnapshot),
    /// From the coordinator to each broker: the group's state in any partition may have been reset.
    AnnounceReset,
}

/// Consecutive records that are locked for a consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcquiredRecords {
    /// The records' offsets.
    pub offsets: Range<Offset>,
    /// The number of this delivery, from 1.
    pub delivery_count: i16,
}

/// A consumer's result for consecutive records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgement {
    /// The records' offsets.
    pub offsets: Range<Offset>,
    /// The result.
    pub kind: AcknowledgeType,
}

/// The results of a delivery, with Kafka's numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcknowledgeType {
    /// The offset has no record.
    Gap = 0,
    /// The record was processed.
    Accept = 1,
    /// The record should be delivered again.
    Release = 2,
    /// The record can never be processed.
    Reject = 3,
    /// The consumer needs the lock for longer.
    Renew = 4,
}

impl ShareSnapshot {
    /// Returns the number of finished offsets after the start offset.
    #[must_use]
    pub fn finished_count(&self) -> i64 {
        let finished = self.batches.iter().filter(|it| it.state == DeliveryState::Finished);
        finished.map(|batch| batch.last_offset.0 - batch.first_offset.0 + 1).sum()
    }

    /// Returns whether the batches follow the start offset without a gap or an overlap.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        let Some(start_offset) = self.start_offset else { return self.batches.is_empty() };
        let end = self.batches.iter().try_fold(start_offset.0, |next, batch| {
            let follows = batch.first_offset.0 == next && batch.last_offset.0 >= next;
            batch.last_offset.0.checked_add(1).filter(|_| follows && batch.delivery_count >= 0)
        });
        start_offset.0 >= 0 && end.is_some()
    }
}
