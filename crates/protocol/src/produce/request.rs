//! Decodes Produce requests, versions 3 to 13.

use std::ops::Range;

use bytes::Bytes;
use kafka_protocol::protocol::StrBytes;

use crate::{
    ApiKey,
    error::{Malformed, RequestError},
    header::text,
    primitive_types::Reader,
    request_topic_arrays::{SLACK_BYTES, TopicRef, Topics, TopicsLayout},
};

/// First version that names topics by id (KIP-516).
const TOPIC_ID_VERSION: i16 = 13;

/// A decoded Produce request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProduceRequest {
    /// Set by transactional producers.
    pub transactional_id: Option<StrBytes>,
    /// The required acknowledgements. [`tidelog_types::Acks::from_wire`] validates the value.
    pub acks: i16,
    /// How long to wait for replicas, in milliseconds.
    pub timeout_ms: i32,
    topics: Topics<PartitionRecords>,
}

/// One partition of a Produce request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionRecords {
    /// The partition index.
    pub index: i32,
    /// The unvalidated records, which should be exactly one batch. They are a slice of the frame.
    pub records: Option<Bytes>,
}

impl ProduceRequest {
    /// Decodes a request body. Trailing bytes are ignored, as in Kafka.
    ///
    /// Allocates at most the body size plus 64 KiB.
    ///
    /// # Errors
    /// If the request is malformed or needs too much memory. The caller must close the connection.
    pub fn decode(version: i16, body: Bytes) -> Result<ProduceRequest, RequestError> {
        assert!(ApiKey::Produce.serves(version), "unsupported Produce version {version}");
        let flexible = ApiKey::Produce.is_flexible(version);
        let mut reader = Reader::new(&body);
        let transactional_id = reader.string(flexible)?;
        let (acks, timeout_ms) = (reader.int16()?, reader.int32()?);
        let form = TopicsLayout {
            api_key: ApiKey::Produce,
            flexible,
            has_ids: version >= TOPIC_ID_VERSION,
            body_bytes: body.len(),
            memory_bytes_max: body.len() + SLACK_BYTES,
        };
        let topics = Topics::decode(
            form,
            &body,
            &mut reader,
            |reader| read_partition(flexible, reader),
            |(index, range)| PartitionRecords { index, records: range.map(|r| body.slice(r)) },
        )?;
        if flexible {
            reader.skip_tagged_fields()?;
        }
        let transactional_id = transactional_id.map(|range| text(body.slice(range))).transpose()?;
        Ok(ProduceRequest { transactional_id, acks, timeout_ms, topics })
    }

    /// The topics in the request's order, each with its partitions.
    pub fn topics(&self) -> impl ExactSizeIterator<Item = (&TopicRef, &[PartitionRecords])> {
        self.topics.iter()
    }
}

fn read_partition(
    flexible: bool,
    reader: &mut Reader<'_>,
) -> Result<(i32, Option<Range<usize>>), Malformed> {
    let index = reader.int32()?;
    let records = reader.bytes(flexible)?;
    if flexible {
        reader.skip_tagged_fields()?;
    }
    Ok((index, records))
}
