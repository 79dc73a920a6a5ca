//! Encodes Fetch responses, versions 4 to 18, without copying the records.

use tidelog_types::{BrokerId, ErrorCode, LeaderEpoch, Offset, ProducerId};

use crate::{
    ApiKey,
    encoded_response::{Insert, Outgoing, RecordChunks, begin_frame},
    leader_hint::{CurrentLeader, NodeEndpoint, leader_bytes, put_endpoints, put_tagged_fields},
    primitive_types::Writer,
    request_topic_arrays::TopicRef,
};

/// The first API version that has each field.
const LOG_START_OFFSET_VERSION: i16 = 5;
const SESSION_VERSION: i16 = 7; // KIP-227
const PREFERRED_REPLICA_VERSION: i16 = 11; // KIP-392
const LEADER_HINT_VERSION: i16 = 12; // KIP-595
const ENDPOINTS_VERSION: i16 = 16; // KIP-951

/// Tags of a partition's tagged fields.
const DIVERGING_EPOCH_TAG: u32 = 0;
const CURRENT_LEADER_TAG: u32 = 1;

/// The maximum encoded size of one partition, excluding its records.
const PARTITION_BYTES: usize = 72;
const TOPIC_BYTES: usize = 24;

/// A Fetch response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchResponse {
    /// How long the client is to wait before it sends again, in milliseconds.
    pub throttle_time_ms: i32,
    /// The top-level error code (version 7+).
    pub error_code: ErrorCode,
    /// The fetch session id, or 0 for no session (version 7+).
    pub session_id: i32,
    /// The topics, in request order.
    pub topics: Vec<FetchTopicResponse>,
    /// The endpoints of the leaders named in `current_leader` fields (version 16+).
    pub node_endpoints: Vec<NodeEndpoint>,
}

/// One topic of a Fetch response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchTopicResponse {
    /// The topic name or id, as in the request.
    pub topic: TopicRef,
    /// The partitions, in request order.
    pub partitions: Vec<FetchPartitionResponse>,
}

/// One partition of a Fetch response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchPartitionResponse {
    /// The partition index.
    pub partition: i32,
    /// The partition's error code.
    pub error_code: ErrorCode,
    /// First offset that is not yet on all in-sync replicas, -1 after an error.
    pub high_watermark: Offset,
    /// First offset that a read_committed consumer must not see, -1 after an error.
    pub last_stable_offset: Offset,
    /// The log start offset, or -1 after an error (version 5+).
    pub log_start_offset: Offset,
    /// The point at which the client's log diverges from the leader's (version 12+).
    pub diverging_epoch: Option<EpochEndOffset>,
    /// The current leader, if this broker is not the leader (version 12+).
    pub current_leader: Option<CurrentLeader>,
    /// The aborted transactions. `None` for a read_uncommitted consumer, which would otherwise drop
    /// their records.
    pub aborted_transactions: Option<Vec<AbortedTransaction>>,
    /// The replica that the consumer should fetch from next (version 11+).
    pub preferred_read_replica: Option<BrokerId>,
    /// The fetched records, as complete batches.
    pub records: RecordChunks,
}

/// The end of an epoch in this log (KIP-595).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EpochEndOffset {
    /// The greatest epoch not above the client's.
    pub epoch: LeaderEpoch,
    /// The end offset of that epoch (exclusive).
    pub end_offset: Offset,
}

/// An aborted transaction. Consumers skip the producer's records from `first_offset` up to the
/// abort marker (KIP-98).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// The transaction's producer id.
    pub producer_id: ProducerId,
    /// First offset of the transaction.
    pub first_offset: Offset,
}

impl FetchPartitionResponse {
    /// Creates a partition response with an error code and no records.
    #[must_use]
    pub fn failed(partition: i32, error_code: ErrorCode) -> FetchPartitionResponse {
        FetchPartitionResponse {
            partition,
            error_code,
            high_watermark: Offset(-1),
            last_stable_offset: Offset(-1),
            log_start_offset: Offset(-1),
            diverging_epoch: None,
            current_leader: None,
            aborted_transactions: None,
            preferred_read_replica: None,
            records: RecordChunks::None,
        }
    }
}

impl FetchResponse {
    /// Creates a response with a top-level error code and no topics.
    #[must_use]
    pub fn failed(error_code: ErrorCode) -> FetchResponse {
        FetchResponse {
            throttle_time_ms: 0,
            error_code,
            session_id: 0,
            topics: Vec::new(),
            node_endpoints: Vec::new(),
        }
    }

    /// Encodes the response frame without copying the records. Omits fields that the version
    /// doesn't have.
    #[must_use]
    pub fn encode(self, version: i16, correlation_id: i32) -> Outgoing {
        assert!(ApiKey::Fetch.serves(version), "unsupported Fetch version {version}");
        let flexible = ApiKey::Fetch.is_flexible(version);
        let mut out = begin_frame(ApiKey::Fetch, version, correlation_id, self.size_hint());
        let mut inserts = Vec::new();
        out.put_int32(self.throttle_time_ms);
        if version >= SESSION_VERSION {
            out.put_int16(self.error_code.code());
            out.put_int32(self.session_id);
        }
        out.put_count(flexible, Some(self.topics.len()));
        for topic in self.topics {
            topic.topic.put(flexible, &mut out);
            out.put_count(flexible, Some(topic.partitions.len()));
            for partition in topic.partitions {
                partition.put(version, &mut out, &mut inserts);
            }
            out.put_no_tagged_fields(flexible);
        }
        let has_endpoints = version >= ENDPOINTS_VERSION;
        put_endpoints(&mut out, flexible, has_endpoints, &self.node_endpoints);
        Outgoing::from_parts(out, inserts)
    }

    fn size_hint(&self) -> usize {
        let topic_bytes = |topic: &FetchTopicResponse| {
            TOPIC_BYTES + topic.topic.wire_bytes() + topic.partitions.len() * PARTITION_BYTES
        };
        TOPIC_BYTES + self.topics.iter().map(topic_bytes).sum::<usize>()
    }
}

impl FetchPartitionResponse {
    fn put(self, version: i16, out: &mut Vec<u8>, inserts: &mut Vec<Insert>) {
        let flexible = ApiKey::Fetch.is_flexible(version);
        out.put_int32(self.partition);
        out.put_int16(self.error_code.code());
        out.put_int64(self.high_watermark.0);
        out.put_int64(self.last_stable_offset.0);
        if version >= LOG_START_OFFSET_VERSION {
            out.put_int64(self.log_start_offset.0);
        }
        let aborted = self.aborted_transactions.as_deref();
        out.put_count(flexible, aborted.map(<[AbortedTransaction]>::len));
        for transaction in aborted.unwrap_or_default() {
            out.put_int64(transaction.producer_id.0);
            out.put_int64(transaction.first_offset.0);
            out.put_no_tagged_fields(flexible);
        }
        if version >= PREFERRED_REPLICA_VERSION {
            out.put_int32(self.preferred_read_replica.map_or(-1, |replica| replica.0));
        }
        out.put_count(flexible, Some(self.records.len()));
        if !self.records.is_empty() {
            inserts.push(Insert { position: out.len(), records: self.records });
        }
        if version >= LEADER_HINT_VERSION {
            put_hints(self.diverging_epoch, self.current_leader, out);
        }
    }
}

/// Writes the diverging epoch and current leader, which all flexible versions have as tagged
/// fields.
fn put_hints(
    diverging_epoch: Option<EpochEndOffset>,
    current_leader: Option<CurrentLeader>,
    out: &mut Vec<u8>,
) {
    let diverging = diverging_epoch.map(EpochEndOffset::tagged_bytes);
    let leader = current_leader.map(leader_bytes);
    match (&diverging, &leader) {
        (None, None) => put_tagged_fields(out, &[]),
        (Some(diverging), None) => put_tagged_fields(out, &[(DIVERGING_EPOCH_TAG, diverging)]),
        (None, Some(leader)) => put_tagged_fields(out, &[(CURRENT_LEADER_TAG, leader)]),
        (Some(diverging), Some(leader)) => put_tagged_fields(
            out,
            &[(DIVERGING_EPOCH_TAG, diverging), (CURRENT_LEADER_TAG, leader)],
        ),
    }
}

impl EpochEndOffset {
    /// Encodes the value of the tagged field: epoch, end offset and an empty tag section.
    fn tagged_bytes(self) -> [u8; 13] {
        let mut bytes = [0; 13];
        bytes[..4].copy_from_slice(&self.epoch.0.to_be_bytes());
        bytes[4..12].copy_from_slice(&self.end_offset.0.to_be_bytes());
        bytes
    }
}
