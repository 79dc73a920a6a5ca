//! What a transaction shard plans: events to replay, responses, markers and notices.

use std::sync::Arc;
use std::time::Duration;

use tidelog_types::Offset;
use tidelog_types::transaction_messages::{CoordinatorPosition, ProducerIdAndEpoch};

use super::metadata::{TransactionMetadata, transaction_bytes};
use super::record::TransactionRecord;
use super::request::{ConnectionNumber, TransactionRequest, TransactionResponse, WriteMarkers};
use crate::{MemoryGrowth, Now, RequestId};

/// The result of a request or of expired timers.
///
/// The records must get consecutive offsets, starting at the position that was passed to the shard.
/// They may be split into several batches, because every prefix of them is a valid shard state.
/// Responses and effects may leave once these records and all earlier ones are committed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TransactionPlan {
    /// The events to replay, in order, before anything else is planned.
    pub events: Vec<TransactionEvent>,
    /// The responses to this request and to the held requests that it releases.
    pub replies: Vec<(RequestId, TransactionResponse)>,
    /// The markers to write.
    pub effects: Vec<WriteMarkers>,
    /// What happened, for metrics and logs.
    pub notices: Vec<TransactionNotice>,
    /// The memory that a request adds. It is zero for every plan that ends a transaction.
    pub growth: MemoryGrowth,
}

/// A state change of a transaction shard. It is opaque, except for its record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionEvent(pub(super) ShardChange);

impl TransactionEvent {
    /// Returns the record to append to the log, or `None` if the change is only in memory.
    #[must_use]
    pub fn record(&self) -> Option<&TransactionRecord> {
        match &self.0 {
            ShardChange::Record { record, .. } => Some(record),
            _ => None,
        }
    }
}

/// An event for metrics and logs. Each transaction ends with exactly one of the first five.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransactionNotice {
    /// A producer committed its transaction.
    Committed,
    /// A producer aborted its transaction.
    Aborted,
    /// The coordinator aborted a transaction that exceeded its timeout.
    TimedOut {
        /// The transactional id.
        transactional_id: Arc<str>,
        /// The transaction's producer.
        producer: ProducerIdAndEpoch,
        /// The timeout that the producer had requested.
        timeout: Duration,
    },
    /// The coordinator aborted a transaction because of InitProducerId.
    Fenced {
        /// The transactional id.
        transactional_id: Arc<str>,
        /// The transaction's producer.
        producer: ProducerIdAndEpoch,
    },
    /// The coordinator refused a commit, because a partition had an unclean election.
    Interrupted {
        /// The transactional id.
        transactional_id: Arc<str>,
    },
    /// The coordinator removes the ids whose state precedes an unclean election of its own log.
    Outdated {
        /// The number of ids.
        ids: usize,
    },
    /// The coordinator removed an idle transactional id.
    Expired {
        /// The transactional id.
        transactional_id: Arc<str>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ShardChange {
    /// A record, and the offset that it gets.
    Record { record: TransactionRecord, offset: Offset },
    /// The in-memory state of an unfinished transaction changes.
    Tracked { transactional_id: Arc<str>, tracking: Tracking },
    /// A request starts to wait for its id's markers.
    Held(HeldRequest),
    /// A held request has got its response.
    Released(RequestId),
    /// The scan for expired ids continues at `next`, after the id `up_to` or from the start.
    Swept { up_to: Option<Arc<str>>, next: Duration },
}

/// The state of an unfinished transaction that a new coordinator doesn't inherit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tracking {
    /// When the transaction started or was loaded, on the monotonic clock.
    pub since: Duration,
    /// The newest connection on which the producer added partitions.
    pub connection: Option<ConnectionNumber>,
}

/// A request that waits until the markers of its id's previous transaction are written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HeldRequest {
    pub id: RequestId,
    pub transactional_id: Arc<str>,
    pub request: TransactionRequest,
    pub deadline: Duration,
}

impl HeldRequest {
    /// Returns the memory that is reserved for the request. It covers what the request may add
    /// later, because the plan that releases it must not be refused.
    pub(super) fn reserved_bytes(&self) -> usize {
        match &self.request {
            TransactionRequest::AddPartitions(add) => transaction_bytes(add.topic_partitions()),
            _ => 0,
        }
    }
}

/// An unfinished plan, and the offset of its next record.
pub(super) struct PlanBuilder {
    pub plan: TransactionPlan,
    pub now: Now,
    next: CoordinatorPosition,
}

impl PlanBuilder {
    pub(super) fn new(now: Now, position: CoordinatorPosition) -> PlanBuilder {
        PlanBuilder { plan: TransactionPlan::default(), now, next: position }
    }

    /// Adds a record to the plan, and returns its offset.
    pub(super) fn write(
        &mut self,
        transactional_id: Arc<str>,
        value: Option<TransactionMetadata>,
    ) -> Offset {
        let offset = self.next.offset;
        self.next.offset = offset.plus(1);
        let record = TransactionRecord { transactional_id, value };
        self.change(ShardChange::Record { record, offset });
        offset
    }

    pub(super) fn change(&mut self, change: ShardChange) {
        self.plan.events.push(TransactionEvent(change));
    }

    /// Responds to a held request.
    pub(super) fn release(&mut self, id: RequestId, response: TransactionResponse) {
        self.change(ShardChange::Released(id));
        self.plan.replies.push((id, response));
    }

    /// Returns the position of a record. It has this coordinator's epoch even if an earlier one
    /// wrote the record, so it follows every position that an earlier coordinator has reported.
    pub(super) fn position_of(&self, offset: Offset) -> CoordinatorPosition {
        CoordinatorPosition { offset, ..self.next }
    }
}
