//! Minimal support for StreamsGroupDescribe (KIP-1071), which the kafka-protocol crate lacks:
//! enough for a broker without streams groups, and for a mirror of one that has them.

use std::collections::BTreeSet;

use bytes::Bytes;
use kafka_protocol::{
    messages::{ConsumerGroupDescribeRequest, GroupId},
    protocol::Decodable as _,
};
use tidelog_types::ErrorCode;

use crate::{
    ApiKey, RequestHeader,
    encoded_response::{Outgoing, begin_frame},
    error::{Malformed, RequestError},
    primitive_types::{Reader, Writer},
    request_schema_check,
};

/// The version of ConsumerGroupDescribe whose request has the same fields.
pub const TWIN_VERSION: i16 = 0;
/// The value of `authorized_operations` that means "not requested".
const AUTHORIZED_OPERATIONS_OMITTED: i32 = i32::MIN;
/// The most topics in a topology. It bounds the memory of a decoded response.
const TOPICS_MAX: usize = 100_000;

/// The error entry for a group that cannot be described.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupError {
    /// The group id from the request.
    pub group_id: GroupId,
    /// The group's error code.
    pub error_code: ErrorCode,
    /// A human-readable error message.
    pub error_message: String,
}

/// Decodes a request and returns its group ids.
///
/// # Errors
/// If the request is malformed or too large. The caller must close the connection.
pub fn decode(version: i16, mut body: Bytes) -> Result<Vec<GroupId>, RequestError> {
    request_schema_check::check(ApiKey::StreamsGroupDescribe, version, &body)?;
    let reason = "the request passed the schema check, but cannot be decoded";
    let request = ConsumerGroupDescribeRequest::decode(&mut body, TWIN_VERSION);
    Ok(request.map_err(|_| Malformed { reason, position: 0 })?.group_ids)
}

/// Encodes a response with an error for each group.
#[must_use]
pub fn encode(request: &RequestHeader, groups: &[GroupError]) -> Outgoing {
    let RequestHeader { api_key, api_version, correlation_id, .. } = *request;
    let mut frame = begin_frame(api_key, api_version, correlation_id, 64 * groups.len());
    frame.put_int32(0); // throttle time
    frame.put_count(true, Some(groups.len()));
    for group in groups {
        frame.put_int16(group.error_code.code());
        frame.put_string(true, Some(&group.error_message));
        frame.put_string(true, Some(&group.group_id));
        frame.put_string(true, Some("")); // group state
        frame.put_int32(0); // group epoch
        frame.put_int32(0); // assignment epoch
        frame.raw(&(-1_i8).to_be_bytes()); // no topology
        frame.put_count(true, Some(0)); // members
        frame.put_int32(AUTHORIZED_OPERATIONS_OMITTED);
        frame.put_no_tagged_fields(true);
    }
    frame.put_no_tagged_fields(true);
    Outgoing::from_frame(frame)
}

/// Returns the topics in the topology of a response's first group, or none if it has no topology,
/// as after an error. `frame` begins with the response header.
///
/// # Errors
/// If the response is malformed.
pub fn decode_topics(frame: &[u8]) -> Result<BTreeSet<String>, Malformed> {
    let (reader, mut topics) = (&mut Reader::new(frame), BTreeSet::new());
    reader.int32()?; // correlation id
    reader.skip_tagged_fields()?;
    reader.int32()?; // throttle time
    reader.required_count(true)?;
    let error_code = reader.int16()?;
    for _ in ["error message", "group id", "group state"] {
        reader.string(true)?;
    }
    reader.take(8)?; // group epoch and assignment epoch
    if error_code != 0 || reader.int8()? < 0 {
        return Ok(topics);
    }
    reader.int32()?; // topology epoch
    for _ in 0..reader.count(true)?.unwrap_or(0) {
        reader.string(true)?; // subtopology id
        // Sources, repartition sinks, changelogs and repartition sources.
        for has_settings in [false, false, true, true] {
            for _ in 0..reader.required_count(true)? {
                topics.insert(reader.owned_text()?);
                if topics.len() > TOPICS_MAX {
                    return Err(reader.malformed("a topology has too many topics"));
                }
                if has_settings {
                    skip_topic_settings(reader)?;
                }
            }
        }
        reader.skip_tagged_fields()?;
    }
    Ok(topics)
}

fn skip_topic_settings(reader: &mut Reader<'_>) -> Result<(), Malformed> {
    reader.take(6)?; // partitions and replication factor
    for _ in 0..reader.required_count(true)? {
        reader.string(true)?;
        reader.string(true)?;
        reader.skip_tagged_fields()?;
    }
    reader.skip_tagged_fields().map(drop)
}

#[cfg(test)]
mod tests {
    use kafka_protocol::protocol::StrBytes;

    use super::*;

    #[test]
    fn requests_and_responses_use_the_layout_of_kafka_4_2() {
        let body = Bytes::from_static(&[3, 2, b'a', 1, 0, 0]); // two groups, no operations, no tags
        let ids = ["a", ""].map(|id| GroupId(StrBytes::from_static_str(id)));
        assert_eq!(decode(0, body), Ok(ids.to_vec()));
        let [group_id, _] = ids;
        let error_message = "no".to_owned();
        let missing =
            GroupError { group_id, error_code: ErrorCode::GroupIdNotFound, error_message };
        let header = RequestHeader {
            api_key: ApiKey::StreamsGroupDescribe,
            api_version: 0,
            correlation_id: 7,
            client_id: None,
        };
        let group =
            [0, 69, 3, b'n', b'o', 2, b'a', 1, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 1, 0x80, 0, 0, 0, 0];
        let head = [0, 0, 0, 34, 0, 0, 0, 7, 0, 0, 0, 0, 0, 2];
        let expected = [&head[..], &group, &[0]].concat();
        assert_eq!(encode(&header, &[missing]).to_bytes(), expected);
        assert_eq!(decode_topics(&expected[4..]), Ok(BTreeSet::new()));
    }
}
