//! What nodes ask each other, and who answers.

use std::{future::Future, net::SocketAddr, pin::Pin};

use bytes::Bytes;
use tidelog_types::{
    BrokerEpoch, BrokerId, ErrorCode, Offset, ProducerId, TopicIdPartition,
    replication::{
        BrokenLinks, DamagedReplica, FetchRecords, Fetched, Held, IsrAnswer, IsrRequest,
        LogConflict, LogSummary,
    },
};

use crate::discovery::introduction::Introduction;

/// What a node asks of another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// A broker registers, as the metadata's codec wrote it.
    Register(Bytes),
    /// A broker is alive.
    Heartbeat(Heartbeat),
    /// A client's request that only the metadata leader can plan.
    Forward {
        /// Kafka's request as it came, without its length.
        frame: Bytes,
        /// The listener it came to.
        listener: String,
        /// Who sent it.
        client: SocketAddr,
    },
    /// A broker wants a block of producer ids.
    ProducerIds {
        /// Which broker.
        broker_id: BrokerId,
        /// Its registration.
        broker_epoch: BrokerEpoch,
    },
    /// A follower wants the records of what the other broker leads.
    Fetch(FetchRecords),
    /// A follower has more on its disk.
    Held {
        /// The follower's registration.
        broker_epoch: BrokerEpoch,
        /// For each partition where there is news.
        held: Vec<Held>,
    },
    /// A leader wants other in-sync replicas.
    AlterIsr {
        /// Which broker.
        broker_id: BrokerId,
        /// Its registration.
        broker_epoch: BrokerEpoch,
        /// One for each partition.
        wishes: Vec<IsrRequest>,
        /// The followers that have stopped fetching from this broker.
        silent: Vec<BrokerId>,
    },
    /// A node requests a voter's time of day.
    Time,
    /// A group coordinator measures the lag in partitions that the other broker leads.
    LogOffsets(Vec<OffsetsQuery>),
    /// The controller compares the logs of partitions that have no leader.
    DescribeLogs {
        /// The broker responds once it has applied the metadata up to this index.
        metadata_index: u64,
        /// The partitions.
        partitions: Vec<TopicIdPartition>,
    },
    /// A replica asks the controller to elect the best logs.
    ReportLogConflicts {
        /// Which broker.
        broker_id: BrokerId,
        /// Its registration.
        broker_epoch: BrokerEpoch,
        /// One for each partition.
        conflicts: Vec<LogConflict>,
    },
}

/// A broker's sign of life.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// Which broker.
    pub broker_id: BrokerId,
    /// Its registration.
    pub broker_epoch: BrokerEpoch,
    /// Up to where its image of the metadata has come.
    pub metadata_index: u64,
    /// Whether it is about to stop and hands over what it leads.
    pub wants_shutdown: bool,
    /// Whether it can write nothing: its disk is full, or hangs.
    pub cannot_write: bool,
    /// Replicas of which it can't read everything back.
    pub damaged: Vec<DamagedReplica>,
    /// Its links to other brokers that are down; `None` from a peer of protocol version 3.
    pub broken_links: Option<BrokenLinks>,
    /// Whether its disk has been slow for several writes; false from a peer of protocol version 3.
    pub is_disk_slow: bool,
}

/// What a group coordinator needs to know about one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OffsetsQuery {
    /// The partition.
    pub id: TopicIdPartition,
    /// The offset of a record whose timestamp it needs too.
    pub timestamp_at: Option<Offset>,
}

/// The result of an [`OffsetsQuery`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOffsets {
    /// First offset that can be read.
    pub log_start_offset: Offset,
    /// First offset that consumers can't read yet.
    pub high_watermark: Offset,
    /// Of the requested record, if it could be read in time. Negative if the record has none.
    pub timestamp_ms: Option<i64>,
}

/// What the other node says. `index` is that of its metadata image when the answer was known: the
/// node that asked waits for its own image to have it before it answers a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The broker is registered.
    Registered {
        /// Its registration.
        broker_epoch: BrokerEpoch,
        /// Of the metadata image.
        index: u64,
    },
    /// The heartbeat counts.
    Heartbeat {
        /// Whether the broker is fenced.
        is_fenced: bool,
        /// How long the controller lets a broker be silent; 0 from a peer of protocol version 3.
        silence_timeout_ms: u64,
        /// How long ago a majority of voters last confirmed this controller.
        quorum_age_ms: u64,
        /// Of the metadata image; 0 from a peer of protocol version 3.
        index: u64,
    },
    /// The client's request was handled.
    Forwarded {
        /// Kafka's response, without its length.
        frame: Bytes,
        /// Of the metadata image.
        index: u64,
    },
    /// A block of producer ids that nobody else gets.
    ProducerIds {
        /// The first of them.
        first: ProducerId,
        /// How many.
        count: i32,
    },
    /// Records, and what else the leader has to say.
    Fetched(Vec<Fetched>),
    /// The high watermark of each partition in the order of the request, or why it doesn't count.
    Held(Vec<Result<Offset, ErrorCode>>),
    /// What became of the wishes.
    IsrAltered {
        /// One for each wish, in their order.
        answers: Vec<IsrAnswer>,
        /// Of the metadata image.
        index: u64,
    },
    /// The time of day on the node's own machine.
    Time {
        /// Milliseconds since 1970.
        wall_ms: i64,
    },
    /// One for each query, in their order; `None` where the broker doesn't serve the partition.
    LogOffsets(Vec<Option<LogOffsets>>),
    /// One summary for each partition, in the order of the request.
    Logs(Vec<LogSummary>),
    /// The controller has committed what the reported conflicts require.
    LogConflictsReported,
    /// Nothing was done: another node leads the metadata.
    NotLeader {
        /// Its Raft id, where known.
        leader: Option<u64>,
    },
    /// The request was refused.
    Refused {
        /// Why, for a program.
        code: ErrorCode,
        /// Why, for a person.
        message: String,
    },
}

/// Answers the requests of other nodes.
pub trait PeerService: Send + Sync + 'static {
    /// Answers one request, without blocking. It runs on the runtime of [`crate::Peers`], and to
    /// its end even if the asker is gone.
    ///
    /// [`Request::Fetch`] and [`Request::Held`] are answered on the runtime that serves clients.
    /// They are dropped when the asker has given up or its connection has broken.
    fn answer(
        &self,
        from: &Introduction,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Answer> + Send>>;
}

/// Why there is no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// The request never arrived. It may be repeated.
    #[error("not asked: {why}")]
    NotAsked {
        /// What was in the way.
        why: String,
    },
    /// The request may have been carried out. Only what can be repeated may be repeated.
    #[error("no answer: {why}")]
    NoAnswer {
        /// What went wrong.
        why: String,
    },
    /// The request was not sent: the peer runs an older release that lacks it.
    #[error("the peer speaks only version {version} of the protocol between nodes")]
    Unsupported {
        /// The protocol version of the connection.
        version: u32,
    },
}
