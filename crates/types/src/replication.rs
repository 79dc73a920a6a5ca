//! What a partition's leader, its followers and the metadata leader tell each other.
//!
//! A follower reads on behind what it has *received*, and tells apart from that what it has on
//! *disk*. So the next records travel while the last ones are being synced.

use bytes::Bytes;

use crate::{
    BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset, PartitionEpoch, TopicIdPartition,
};

/// Where a follower wants to read on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The partition.
    pub id: TopicIdPartition,
    /// The epoch of the leader that it follows.
    pub leader_epoch: LeaderEpoch,
    /// Its log end: the offset that it wants next.
    pub fetch_offset: Offset,
    /// Leader epoch of its last batch; [`LeaderEpoch::NONE`] where it has none.
    pub last_fetched_epoch: LeaderEpoch,
}

/// What a follower has on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Held {
    /// The partition.
    pub id: TopicIdPartition,
    /// The epoch of the leader that it follows.
    pub leader_epoch: LeaderEpoch,
    /// Everything below is synced.
    pub durable_end_offset: Offset,
    /// Everything below is deleted, also after a restart.
    pub log_start_offset: Offset,
    /// Some records can't be read back, so that no consumer should be sent there.
    pub is_damaged: bool,
}

/// The links of one broker that are down, as that broker sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BrokenLinks {
    /// Brokers that it can't connect to.
    pub outbound: Vec<BrokerId>,
    /// Brokers that don't connect to it.
    pub inbound: Vec<BrokerId>,
}

impl BrokenLinks {
    /// Whether the link to a broker is down in either direction.
    #[must_use]
    pub fn is_broken(&self, broker_id: BrokerId) -> bool {
        self.outbound.contains(&broker_id) || self.inbound.contains(&broker_id)
    }
}

/// A replica whose broker can't read back all that it should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DamagedReplica {
    /// The partition.
    pub id: TopicIdPartition,
    /// Records may be missing without a trace: it serves nothing and takes no copies until it
    /// begins anew. Else only some records can't be read, and it takes new ones.
    pub is_suspect: bool,
}

/// A follower's request for the records of all partitions that one broker leads.
///
/// The leader remembers the positions of a session, and moves each on by what it sends. So a
/// request names only partitions that are new, or where something else came between.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchRecords {
    /// The follower's registration: a leader counts nobody whom it knows as another one.
    pub broker_epoch: BrokerEpoch,
    /// Random, made anew with each connection and wherever the leader has forgotten the last one.
    pub session: u64,
    /// Counts the session's requests from 0. The first one names every partition.
    pub number: u64,
    /// Partitions that join the session, or read on elsewhere.
    pub positions: Vec<Position>,
    /// Partitions that leave the session.
    pub left: Vec<TopicIdPartition>,
    /// Most bytes of records to send; one batch is sent however large.
    pub bytes_max: u32,
    /// Longest time to wait for the first record.
    pub wait_ms: u32,
}

/// What a leader sends of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetched {
    /// The partition.
    pub id: TopicIdPartition,
    /// The epoch in which it is led. News of another epoch than the follower's is ignored.
    pub leader_epoch: LeaderEpoch,
    /// What there is to say.
    pub news: News,
}

impl Fetched {
    /// Bytes of the records.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match &self.news {
            News::Records { batches, .. } => batches.iter().map(Bytes::len).sum(),
            News::Diverging { .. } | News::OutOfRange { .. } | News::Refused(_) => 0,
        }
    }
}

/// What a leader says to a follower.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum News {
    /// Whole batches from the follower's position on; none where only the offsets are news.
    Records {
        /// First offset not yet on all in-sync replicas.
        high_watermark: Offset,
        /// First offset still readable: what is below may go.
        log_start_offset: Offset,
        /// Every assigned replica has all records below, so no tombstone there waits for one.
        min_replica_offset: Offset,
        /// The batches, in pieces of one or more whole ones.
        batches: Vec<Bytes>,
    },
    /// The follower's last epoch ends earlier here: it cuts its log and asks again.
    Diverging {
        /// The greatest epoch here that is not above the follower's last one.
        epoch: LeaderEpoch,
        /// Where it ends here.
        end_offset: Offset,
    },
    /// The position is below the log start, or above the log end.
    OutOfRange {
        /// First offset still readable.
        log_start_offset: Offset,
        /// The offset that the next record gets.
        log_end_offset: Offset,
    },
    /// The partition left the session: it is led elsewhere, in another epoch, or can't be read.
    Refused(ErrorCode),
}

impl News {
    /// The follower may have missed tombstones that the leader has removed. It must discard its log
    /// and copy it again. No real divergence has these values, and earlier releases react to them
    /// in the same way.
    pub const DISCARD_LOG: News =
        News::Diverging { epoch: LeaderEpoch::NONE, end_offset: Offset(-1) };
}

/// A leader's wish for other in-sync replicas (Kafka's AlterPartition).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IsrRequest {
    /// The partition.
    pub id: TopicIdPartition,
    /// The epoch in which the sender leads.
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch that the wish builds on.
    pub partition_epoch: PartitionEpoch,
    /// Who is to be in sync, each by its registration.
    pub isr: Vec<(BrokerId, BrokerEpoch)>,
}

/// What became of an [`IsrRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IsrAnswer {
    /// The partition.
    pub id: TopicIdPartition,
    /// The partition as it is from then on, or why it stays as it was.
    pub result: Result<IsrState, ErrorCode>,
}

/// Who is in sync.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IsrState {
    /// The epoch in which the partition is led.
    pub leader_epoch: LeaderEpoch,
    /// Raised at each change.
    pub partition_epoch: PartitionEpoch,
    /// The in-sync replicas.
    pub isr: Vec<BrokerId>,
}

/// How far a replica's log reaches, for an election by best log (KIP-966).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSummary {
    /// First offset still readable.
    pub log_start_offset: Offset,
    /// Everything below is on disk.
    pub log_end_offset: Offset,
    /// The newest leader epochs that have records, oldest first, each with its start offset.
    pub epochs: Vec<(LeaderEpoch, Offset)>,
    /// The highest leader epoch that the replica has seen, with or without records.
    pub highest_epoch: LeaderEpoch,
    /// Some records can't be read back.
    pub is_damaged: bool,
    /// Records may be missing without a trace, so that the other fields prove nothing.
    pub is_suspect: bool,
}

impl LogSummary {
    /// A replica that has never had a record.
    pub const EMPTY: LogSummary = LogSummary {
        log_start_offset: Offset::ZERO,
        log_end_offset: Offset::ZERO,
        epochs: Vec::new(),
        highest_epoch: LeaderEpoch::NONE,
        is_damaged: false,
        is_suspect: false,
    };

    /// Leader epoch of the last batch; [`LeaderEpoch::NONE`] if there is none.
    #[must_use]
    pub fn last_epoch(&self) -> LeaderEpoch {
        self.epochs.last().map_or(LeaderEpoch::NONE, |(epoch, _)| *epoch)
    }

    /// Whether this log provably has every record of `other` that it has not deleted.
    #[must_use]
    pub fn contains(&self, other: &LogSummary) -> bool {
        if other.epochs.is_empty() || other.log_end_offset <= self.log_start_offset {
            return other.log_end_offset <= self.log_end_offset;
        }
        let shared = self.epochs.iter().position(|(epoch, _)| *epoch == other.last_epoch());
        shared.is_some_and(|shared| {
            let next = self.epochs.get(shared + 1);
            other.log_end_offset <= next.map_or(self.log_end_offset, |(_, start)| *start)
        })
    }
}

/// A replica's report that the leader of this epoch may lack acknowledged records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogConflict {
    /// The partition.
    pub id: TopicIdPartition,
    /// The epoch in which the sender leads or follows.
    pub leader_epoch: LeaderEpoch,
}
