//! Encodes the responses whose newest version the kafka-protocol crate lacks: TxnOffsetCommit 6,
//! DeleteGroups 3 and DescribeLogDirs 5. Each function takes that crate's type, in any version.

use bytes::Bytes;
use kafka_protocol::{
    messages::{DeleteGroupsResponse, DescribeLogDirsResponse, TxnOffsetCommitResponse},
    protocol::{Decodable, Encodable as _},
};

use crate::{
    ApiKey,
    encoded_response::{Outgoing, begin_frame},
    error::Malformed,
    header::RequestHeader,
    leader_hint::put_tagged_fields,
    newest_requests::TXN_TOPIC_IDS_FROM,
    primitive_types::{Reader, Writer as _},
    response::{self, EncodeError},
};

/// First version of DeleteGroups with an error message for each group.
const DELETION_MESSAGES_FROM: i16 = 3;
/// First version of DescribeLogDirs with `IsCordoned` (KIP-1066).
const IS_CORDONED_FROM: i16 = 5;

/// Encodes a TxnOffsetCommit response, with the `topic_ids` of its request.
///
/// # Errors
/// As [`response::encode`].
pub fn txn_offset_commit(
    request: &RequestHeader,
    response: &TxnOffsetCommitResponse,
    topic_ids: &[uuid::Uuid],
) -> Result<Outgoing, EncodeError> {
    if request.api_version < TXN_TOPIC_IDS_FROM {
        return response::encode(request, response);
    }
    assert_eq!(response.topics.len(), topic_ids.len(), "each topic must have an id");
    let mut frame = begin(request, response.throttle_time_ms);
    frame.put_count(true, Some(topic_ids.len()));
    for (topic, id) in response.topics.iter().zip(topic_ids) {
        frame.raw(id.as_bytes());
        frame.put_count(true, Some(topic.partitions.len()));
        for partition in &topic.partitions {
            frame.put_int32(partition.partition_index);
            frame.put_int16(partition.error_code);
            frame.put_no_tagged_fields(true);
        }
        frame.put_no_tagged_fields(true);
    }
    frame.put_no_tagged_fields(true);
    Ok(Outgoing::from_frame(frame))
}

/// Encodes a DeleteGroups response. Its messages are null, so clients show their text for the code.
///
/// # Errors
/// As [`response::encode`].
pub fn delete_groups(
    request: &RequestHeader,
    response: &DeleteGroupsResponse,
) -> Result<Outgoing, EncodeError> {
    if request.api_version < DELETION_MESSAGES_FROM {
        return response::encode(request, response);
    }
    let mut frame = begin(request, response.throttle_time_ms);
    frame.put_count(true, Some(response.results.len()));
    for result in &response.results {
        frame.put_string(true, Some(result.group_id.as_str()));
        frame.put_int16(result.error_code);
        frame.put_string(true, None);
        frame.put_no_tagged_fields(true);
    }
    frame.put_no_tagged_fields(true);
    Ok(Outgoing::from_frame(frame))
}

/// Encodes a DescribeLogDirs response. `is_cordoned` applies to all its directories.
///
/// # Errors
/// As [`response::encode`].
pub fn describe_log_dirs(
    request: &RequestHeader,
    response: &DescribeLogDirsResponse,
    is_cordoned: bool,
) -> Result<Outgoing, EncodeError> {
    let (api, version) = (request.api_key.name(), request.api_version);
    if version < IS_CORDONED_FROM {
        return response::encode(request, response);
    }
    let mut frame = begin(request, response.throttle_time_ms);
    frame.put_int16(response.error_code);
    frame.put_count(true, Some(response.results.len()));
    for directory in &response.results {
        let encoded = directory.encode(&mut frame, IS_CORDONED_FROM - 1);
        encoded.map_err(|error| EncodeError { api, version, reason: error.to_string() })?;
        assert!(directory.unknown_tagged_fields.is_empty(), "its tag section must be one byte");
        frame.insert(frame.len() - 1, is_cordoned.into());
    }
    let tags = response.unknown_tagged_fields.iter().map(|(tag, bytes)| (*tag as u32, &bytes[..]));
    put_tagged_fields(&mut frame, &Vec::from_iter(tags));
    Ok(Outgoing::from_frame(frame))
}

/// Decodes the body of this broker's own response to a change, for the audit log.
#[must_use]
pub fn decode_own<R: Decodable>(api: ApiKey, version: i16, mut body: Bytes) -> Option<R> {
    if api == ApiKey::DeleteGroups && version >= DELETION_MESSAGES_FROM {
        let mut older = without_deletion_messages(&body).ok()?;
        return R::decode(&mut older, DELETION_MESSAGES_FROM - 1).ok();
    }
    R::decode(&mut body, version).ok()
}

fn without_deletion_messages(body: &[u8]) -> Result<Bytes, Malformed> {
    let (mut reader, mut older, mut copied) = (Reader::new(body), Vec::new(), 0);
    reader.int32()?; // the throttle time
    for _ in 0..reader.required_count(true)? {
        reader.required_string(true)?; // the group id
        reader.int16()?; // the error code
        older.raw(&body[copied..reader.position()]);
        reader.string(true)?;
        copied = reader.position();
        reader.skip_tagged_fields()?;
    }
    older.raw(&body[copied..]);
    Ok(older.into())
}

fn begin(request: &RequestHeader, throttle_time_ms: i32) -> Vec<u8> {
    let mut frame = begin_frame(request.api_key, request.api_version, request.correlation_id, 0);
    frame.put_int32(throttle_time_ms);
    frame
}
