//! The requests, responses and effects of a transaction shard, independent of API versions.

use std::sync::Arc;

use tidelog_types::{
    ErrorCode, ProducerId, TopicId,
    transaction_messages::{
        CoordinatorPosition, ProducerIdAndEpoch, TransactionResult, TransactionVersion,
    },
};

/// A request for one transactional id, or for all ids of the shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransactionRequest {
    /// InitProducerId. Gets [`TransactionResponse::Producer`].
    InitProducerId(InitProducerId),
    /// AddPartitionsToTxn, AddOffsetsToTxn, or a leader's verification. Gets
    /// [`TransactionResponse::Added`].
    AddPartitions(AddPartitions),
    /// EndTxn. Gets [`TransactionResponse::Producer`] or [`TransactionResponse::StaleConnection`].
    EndTxn(EndTxn),
    /// Reports that all markers of a [`WriteMarkers`] are on all in-sync replicas. Gets
    /// [`TransactionResponse::Done`].
    MarkersWritten {
        /// The transactional id.
        transactional_id: Arc<str>,
        /// [`WriteMarkers::prepared_at`]. The shard ignores a report for another transaction.
        prepared_at: CoordinatorPosition,
    },
    /// Looks for unfinished transactions. Gets [`TransactionResponse::Found`].
    Find {
        /// A producer id and a partition for each transaction.
        queries: Vec<(ProducerId, TopicPartition)>,
        /// Whether the shard must first commit a write, which proves that it wasn't deposed.
        after_write: bool,
    },
    /// DescribeTransactions for these ids. Gets [`TransactionResponse::Described`].
    Describe(Vec<String>),
    /// ListTransactions: the ids of this shard. Gets [`TransactionResponse::Listed`].
    List(ListTransactions),
}

/// The response to a [`TransactionRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransactionResponse {
    /// The id and epoch with which the producer continues.
    Producer(Result<ProducerIdAndEpoch, ErrorCode>),
    /// For each partition in request order, the position of the id's newest record, or an error.
    Added(Vec<Result<CoordinatorPosition, ErrorCode>>),
    /// The EndTxn came on an older connection than the transaction's last add, so it may be a
    /// delayed request for an earlier transaction. Nothing was changed; the handler must close the
    /// connection.
    StaleConnection,
    /// For each query, whether an unfinished transaction of the producer includes the partition.
    Found(Vec<bool>),
    /// The state of each transactional id, in request order.
    Described(Vec<Result<TransactionDescription, ErrorCode>>),
    /// The ids that match the filters.
    Listed(Vec<TransactionListing>),
    /// The request has no result.
    Done,
}

/// A partition as `__transaction_state` stores it: by its topic's name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicPartition {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The partition's index.
    pub partition: i32,
}

/// The number of a client connection on this broker. A newer connection has a higher number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionNumber(pub u64);

/// Starts a new epoch for a transactional id, and aborts the transaction of the previous one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitProducerId {
    /// The transactional id.
    pub transactional_id: String,
    /// The requested transaction timeout, not yet validated.
    pub timeout_ms: i32,
    /// The id and epoch that the producer has, if it recovers from an error (KIP-360).
    pub expected: Option<ProducerIdAndEpoch>,
    /// An unused producer id, for a new transactional id or one whose epochs are exhausted.
    pub unused_producer_id: ProducerId,
}

/// Adds partitions to a producer's transaction, and starts the transaction if necessary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddPartitions {
    /// The transactional id.
    pub transactional_id: String,
    /// The producer's id and epoch.
    pub producer: ProducerIdAndEpoch,
    /// The partitions, each with the id that its topic had when the request was validated.
    pub partitions: Vec<(TopicPartition, TopicId)>,
    /// The producer's protocol.
    pub version: TransactionVersion,
    /// Whether to check that the partitions are in the transaction, instead of adding them.
    pub verify_only: bool,
    /// The producer's connection, or `None` if a partition leader sent the request.
    pub connection: Option<ConnectionNumber>,
}

impl AddPartitions {
    pub(super) fn topic_partitions(&self) -> impl Iterator<Item = &TopicPartition> {
        self.partitions.iter().map(|(partition, _)| partition)
    }
}

/// Commits or aborts a producer's transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndTxn {
    /// The transactional id.
    pub transactional_id: String,
    /// The producer's id and epoch.
    pub producer: ProducerIdAndEpoch,
    /// The outcome that the producer requests.
    pub result: TransactionResult,
    /// The producer's protocol.
    pub version: TransactionVersion,
    /// The producer's connection, or `None` to skip the check for a delayed request.
    pub connection: Option<ConnectionNumber>,
    /// An unused producer id, if [`EndTxn::may_rotate`] holds for the request. A request that needs
    /// one and has none gets COORDINATOR_NOT_AVAILABLE.
    pub unused_producer_id: Option<ProducerId>,
}

impl EndTxn {
    /// Returns whether ending this producer's transaction may exhaust its epochs.
    #[must_use]
    pub fn may_rotate(producer: ProducerIdAndEpoch, version: TransactionVersion) -> bool {
        version == TransactionVersion::V2 && producer.epoch.0 >= i16::MAX - 1
    }
}

/// The filters of ListTransactions. An empty filter matches every id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListTransactions {
    /// The states to list.
    pub states: Vec<TransactionState>,
    /// The producer ids to list.
    pub producer_ids: Vec<ProducerId>,
    /// Lists only transactions that started more than this many milliseconds ago.
    pub duration_ms: Option<i64>,
}

/// The state of a transactional id, with the code that `__transaction_state` stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransactionState {
    /// The producer has not started a transaction in its epoch.
    Empty = 0,
    /// The transaction has partitions and no outcome.
    Ongoing = 1,
    /// The transaction will commit, and its markers are being written.
    PrepareCommit = 2,
    /// The transaction will abort, and its markers are being written.
    PrepareAbort = 3,
    /// All commit markers are written.
    CompleteCommit = 4,
    /// All abort markers are written.
    CompleteAbort = 5,
}

impl TransactionState {
    /// All states, in the order of their codes.
    pub const ALL: [TransactionState; 6] = [
        TransactionState::Empty,
        TransactionState::Ongoing,
        TransactionState::PrepareCommit,
        TransactionState::PrepareAbort,
        TransactionState::CompleteCommit,
        TransactionState::CompleteAbort,
    ];

    /// Returns the state's name in Kafka's protocol.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            TransactionState::Empty => "Empty",
            TransactionState::Ongoing => "Ongoing",
            TransactionState::PrepareCommit => "PrepareCommit",
            TransactionState::PrepareAbort => "PrepareAbort",
            TransactionState::CompleteCommit => "CompleteCommit",
            TransactionState::CompleteAbort => "CompleteAbort",
        }
    }
}

/// One id in the response to ListTransactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionListing {
    /// The transactional id.
    pub transactional_id: Arc<str>,
    /// The current producer id.
    pub producer_id: ProducerId,
    /// The current state.
    pub state: TransactionState,
}

/// The response to DescribeTransactions for one id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionDescription {
    /// The current state.
    pub state: TransactionState,
    /// The current producer id and epoch.
    pub producer: ProducerIdAndEpoch,
    /// The transaction timeout.
    pub timeout_ms: i32,
    /// When the newest transaction started, in milliseconds since 1970, or -1.
    pub start_time_ms: i64,
    /// The partitions of the unfinished transaction, sorted.
    pub partitions: Vec<TopicPartition>,
}

/// The effect of a Prepare record. Once the record is committed, the shell writes these markers
/// and then sends [`TransactionRequest::MarkersWritten`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteMarkers {
    /// The transactional id.
    pub transactional_id: Arc<str>,
    /// The producer id and epoch for the markers' batches.
    pub producer: ProducerIdAndEpoch,
    /// The transaction's outcome.
    pub result: TransactionResult,
    /// The protocol in which the transaction was ended.
    pub version: TransactionVersion,
    /// The offset of the Prepare record, with the epoch of the coordinator that serves now.
    pub prepared_at: CoordinatorPosition,
    /// The partitions that get a marker.
    pub partitions: Vec<TopicPartition>,
}
