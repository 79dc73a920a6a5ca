//! The events that a plan produces: durable records and in-memory changes.

use std::sync::Arc;
use std::time::Duration;

use tidelog_types::transaction_messages::{CoordinatorPosition, EndTxnMarker, ProducerIdAndEpoch};
use tidelog_types::{Offset, ProducerId};

use crate::group::in_memory_change::GroupChange;
use crate::group::modern::ModernChange;
use crate::group::streams::StreamsChange;
use crate::modern_request::GroupKind;
use crate::record::GroupRecord;

/// A state change of a group shard. Replaying events is the only way to change a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A record to append to the log, in plan order.
    Record(GroupRecord),
    /// A record to append in a transactional batch. It takes effect at the producer's next marker.
    TxnRecord {
        /// The transaction's producer.
        producer: ProducerIdAndEpoch,
        /// The record.
        record: GroupRecord,
        /// The record's offset in the log.
        offset: Offset,
    },
    /// A marker to append, which ends the producer's transaction.
    Marker {
        /// The producer id and epoch of the marker's batch.
        producer: ProducerIdAndEpoch,
        /// The control record.
        marker: EndTxnMarker,
        /// The marker's offset in the log.
        offset: Offset,
    },
    /// An in-memory change, such as a pending request or a renewed session. It is lost when the
    /// shard moves to another broker.
    Volatile(Volatile),
}

/// An in-memory change that is not written to the log. It is opaque outside the shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volatile(pub(crate) ShardChange);

/// A volatile change, of one group or of the shard as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ShardChange {
    /// A change to one group. The first change creates the group.
    Group {
        /// The group id.
        group_id: Arc<str>,
        /// The change to apply to the group.
        change: GroupChange,
    },
    /// A change to a consumer group or a share group.
    Modern { kind: GroupKind, group_id: Arc<str>, change: ModernChange },
    /// A change to a Streams group.
    Streams { group_id: Arc<str>, change: StreamsChange },
    /// A transaction coordinator confirmed the transaction that a producer has just opened.
    Verified {
        /// The transaction's producer.
        producer_id: ProducerId,
        /// The position in the transaction coordinator's log.
        at: CoordinatorPosition,
    },
    /// A provisional member has applied its empty assignment.
    Emptied {
        /// The hash of its member id.
        member_hash: u64,
    },
    /// Progress of the scan for expired offsets.
    Swept {
        /// The last group scanned, or `None` once the scan is complete.
        up_to: Option<Arc<str>>,
        /// The time at which scanning resumes.
        next: Duration,
    },
}
