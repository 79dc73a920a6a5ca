//! Decodes Fetch requests, versions 4 to 18.

use bytes::Bytes;
use kafka_protocol::protocol::StrBytes;
use tidelog_types::{BrokerId, LeaderEpoch, Offset};

use crate::{
    ApiKey,
    error::{Malformed, RequestError},
    header::text,
    primitive_types::Reader,
    request_topic_arrays::{SLACK_BYTES, TopicRef, Topics, TopicsLayout},
};

/// The first API version that has each field.
const LOG_START_OFFSET_VERSION: i16 = 5;
const SESSION_VERSION: i16 = 7; // KIP-227
const LEADER_EPOCH_VERSION: i16 = 9; // KIP-320
const RACK_VERSION: i16 = 11; // KIP-392
const LAST_FETCHED_EPOCH_VERSION: i16 = 12; // KIP-595
const TOPIC_ID_VERSION: i16 = 13; // KIP-516
const REPLICA_STATE_VERSION: i16 = 15; // KIP-903

/// The memory limit for the decoded topics and partitions of one request: about 100,000 partitions.
const MEMORY_BYTES_MAX: usize = 4 << 20;

/// The tag of the `ReplicaState` field, which identifies a follower.
const REPLICA_STATE_TAG: u32 = 1;

/// A decoded Fetch request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchRequest {
    /// The fetching follower's broker id, or [`FetchRequest::CONSUMER`] for a consumer.
    pub replica_id: BrokerId,
    /// The follower's broker epoch, or -1 if unknown (KIP-903).
    pub replica_epoch: i64,
    /// The maximum time to wait for `min_bytes`, in milliseconds.
    pub max_wait_ms: i32,
    /// The minimum number of bytes to accumulate before responding.
    pub min_bytes: i32,
    /// The soft limit on the record bytes of all partitions together.
    pub max_bytes: i32,
    /// Whether records of open transactions stay hidden (KIP-98).
    pub read_committed: bool,
    /// The fetch session, 0 for none.
    pub session_id: i32,
    /// The fetch session epoch: 0 creates a session, -1 requests no session (KIP-227).
    pub session_epoch: i32,
    /// The consumer's rack, or empty if not set.
    pub rack_id: StrBytes,
    topics: Topics<FetchPartition>,
    forgotten: Topics<i32>,
}

/// One partition of a Fetch request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchPartition {
    /// The offset to fetch from.
    pub fetch_offset: Offset,
    /// A follower's log start offset, -1 from a consumer.
    pub log_start_offset: Offset,
    /// The partition index.
    pub partition: i32,
    /// The leader epoch known to the client, or [`LeaderEpoch::NONE`] if not set.
    pub current_leader_epoch: LeaderEpoch,
    /// The epoch of the client's last fetched record, or [`LeaderEpoch::NONE`] if not set.
    pub last_fetched_epoch: LeaderEpoch,
    /// The soft limit on the record bytes of this partition.
    pub partition_max_bytes: i32,
}

impl FetchRequest {
    /// The replica id of a consumer.
    pub const CONSUMER: BrokerId = BrokerId(-1);

    /// Decodes a request body. Trailing bytes are ignored, as in Kafka.
    ///
    /// Allocates at most twice the body size plus 64 KiB, and never more than 4 MiB.
    ///
    /// # Errors
    /// If the request is malformed or needs too much memory. The caller must close the connection.
    pub fn decode(version: i16, body: Bytes) -> Result<FetchRequest, RequestError> {
        assert!(ApiKey::Fetch.serves(version), "unsupported Fetch version {version}");
        let mut reader = Reader::new(&body);
        let mut request = FetchRequest::decode_limits(version, &mut reader)?;
        let flexible = ApiKey::Fetch.is_flexible(version);
        let mut form = TopicsLayout {
            api_key: ApiKey::Fetch,
            flexible,
            has_ids: version >= TOPIC_ID_VERSION,
            body_bytes: body.len(),
            memory_bytes_max: (2 * body.len() + SLACK_BYTES).min(MEMORY_BYTES_MAX),
        };
        let read = |reader: &mut Reader<'_>| read_partition(version, reader);
        request.topics = Topics::decode(form, &body, &mut reader, read, |kept| kept)?;
        form.memory_bytes_max = form.memory_bytes_max.saturating_sub(request.topics.memory_bytes());
        if version >= SESSION_VERSION {
            let read = |reader: &mut Reader<'_>| reader.int32();
            request.forgotten = Topics::decode(form, &body, &mut reader, read, |kept| kept)?;
        }
        if version >= RACK_VERSION {
            request.rack_id = text(body.slice(reader.required_string(flexible)?))?;
        }
        if flexible {
            request.decode_tagged_fields(version, &mut reader)?;
        }
        Ok(request)
    }

    /// The topics in the request's order, each with its partitions.
    pub fn topics(&self) -> impl Iterator<Item = (&TopicRef, &[FetchPartition])> {
        self.topics.iter()
    }

    /// Returns the partitions to remove from the fetch session.
    pub fn forgotten_topics(&self) -> impl Iterator<Item = (&TopicRef, &[i32])> {
        self.forgotten.iter()
    }

    /// Decodes the fields that precede the topics array.
    fn decode_limits(version: i16, reader: &mut Reader<'_>) -> Result<FetchRequest, Malformed> {
        let mut request = FetchRequest {
            replica_id: FetchRequest::CONSUMER,
            replica_epoch: -1,
            max_wait_ms: 0,
            min_bytes: 0,
            max_bytes: 0,
            read_committed: false,
            session_id: 0,
            session_epoch: -1,
            rack_id: StrBytes::default(),
            topics: Topics::default(),
            forgotten: Topics::default(),
        };
        if version < REPLICA_STATE_VERSION {
            request.replica_id = BrokerId(reader.int32()?);
        }
        request.max_wait_ms = reader.int32()?;
        request.min_bytes = reader.int32()?;
        request.max_bytes = reader.int32()?;
        request.read_committed = reader.int8()? == 1;
        if version >= SESSION_VERSION {
            request.session_id = reader.int32()?;
            request.session_epoch = reader.int32()?;
        }
        Ok(request)
    }

    /// Decodes the top-level tagged fields. The cluster id (tag 0) is ignored: only KRaft
    /// controllers use it, and Tidelog's controllers don't serve Fetch.
    fn decode_tagged_fields(
        &mut self,
        version: i16,
        reader: &mut Reader<'_>,
    ) -> Result<(), Malformed> {
        reader.tagged_fields(|tag, field| {
            if tag == REPLICA_STATE_TAG && version >= REPLICA_STATE_VERSION {
                self.replica_id = BrokerId(field.int32()?);
                self.replica_epoch = field.int64()?;
            }
            Ok(())
        })?;
        Ok(())
    }
}

fn read_partition(version: i16, reader: &mut Reader<'_>) -> Result<FetchPartition, Malformed> {
    let partition = reader.int32()?;
    let current_leader_epoch = match version >= LEADER_EPOCH_VERSION {
        true => LeaderEpoch(reader.int32()?),
        false => LeaderEpoch::NONE,
    };
    let fetch_offset = Offset(reader.int64()?);
    let last_fetched_epoch = match version >= LAST_FETCHED_EPOCH_VERSION {
        true => LeaderEpoch(reader.int32()?),
        false => LeaderEpoch::NONE,
    };
    let log_start_offset = match version >= LOG_START_OFFSET_VERSION {
        true => Offset(reader.int64()?),
        false => Offset(-1),
    };
    let partition_max_bytes = reader.int32()?;
    if ApiKey::Fetch.is_flexible(version) {
        // Ignore the follower's directory id (tag 0) and high watermark (tag 1): a broker has only
        // one data directory, and fetches don't wait on the follower's high watermark.
        reader.skip_tagged_fields()?;
    }
    Ok(FetchPartition {
        fetch_offset,
        log_start_offset,
        partition,
        current_leader_epoch,
        last_fetched_epoch,
        partition_max_bytes,
    })
}
