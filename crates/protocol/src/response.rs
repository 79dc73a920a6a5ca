//! Encodes responses with the kafka-protocol crate.

use kafka_protocol::protocol::Encodable;

use crate::{
    encoded_response::{Outgoing, begin_frame},
    header::RequestHeader,
    primitive_types::Writer as _,
    request::codec_version,
    throttle_time,
};

/// A response that cannot be encoded in its API version. This indicates a bug in the broker.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot encode the {api} response in version {version}: {reason}")]
pub struct EncodeError {
    /// Kafka's name of the API.
    pub api: &'static str,
    /// The response's version.
    pub version: i16,
    /// The error message from the kafka-protocol crate.
    pub reason: String,
}

/// Encodes a response in the request's API version.
///
/// # Errors
/// If a field is set that the version doesn't have.
pub fn encode<R: Encodable>(
    request: &RequestHeader,
    response: &R,
) -> Result<Outgoing, EncodeError> {
    encode_as(request, request.api_version, response)
}

/// Encodes a response that consists of a throttle time and one result for each item. Only one
/// result is in memory at a time. `result_of` also gets the size of the response so far.
///
/// # Errors
/// As [`encode`].
pub fn encode_each<T, R: Encodable>(
    request: &RequestHeader,
    items: impl ExactSizeIterator<Item = T>,
    mut result_of: impl FnMut(T, usize) -> R,
) -> Result<Outgoing, EncodeError> {
    let (api, version) = (request.api_key, request.api_version);
    let mut frame = begin_frame(api, version, request.correlation_id, 0);
    frame.put_int32(0);
    frame.put_count(api.is_flexible(version), Some(items.len()));
    for item in items {
        put_result(&result_of(item, frame.len()), request, &mut frame)?;
    }
    frame.put_no_tagged_fields(api.is_flexible(version));
    Ok(Outgoing::from_frame(frame))
}

/// Encodes a response that consists of a throttle time, if its version has one, and of topics that
/// each have a name and one result for each partition. Only one result is in memory at a time.
///
/// # Errors
/// As [`encode`].
pub fn encode_by_topic<'a, P: 'a, R: Encodable>(
    request: &RequestHeader,
    topics: impl ExactSizeIterator<Item = (&'a str, &'a [P])>,
    mut result_of: impl FnMut(&P) -> R,
) -> Result<Outgoing, EncodeError> {
    let (api, version) = (request.api_key, request.api_version);
    let flexible = api.is_flexible(version);
    let mut frame = begin_frame(api, version, request.correlation_id, 0);
    if throttle_time::first_version(api).is_some_and(|first| version >= first) {
        frame.put_int32(0);
    }
    frame.put_count(flexible, Some(topics.len()));
    for (name, partitions) in topics {
        frame.put_string(flexible, Some(name));
        frame.put_count(flexible, Some(partitions.len()));
        for partition in partitions {
            put_result(&result_of(partition), request, &mut frame)?;
        }
        frame.put_no_tagged_fields(flexible);
    }
    frame.put_no_tagged_fields(flexible);
    Ok(Outgoing::from_frame(frame))
}

fn put_result<R: Encodable>(
    result: &R,
    request: &RequestHeader,
    frame: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    let (api, version) = (request.api_key, request.api_version);
    let encoded = result.encode(frame, codec_version(api, version));
    encoded.map_err(|error| EncodeError { api: api.name(), version, reason: error.to_string() })
}

/// Encodes a response in the given API version, which may differ from the request's.
pub(crate) fn encode_as<R: Encodable>(
    request: &RequestHeader,
    version: i16,
    response: &R,
) -> Result<Outgoing, EncodeError> {
    let api = request.api_key;
    let encode_error = |reason: String| EncodeError { api: api.name(), version, reason };
    let codec_version = codec_version(api, version);
    let size =
        response.compute_size(codec_version).map_err(|error| encode_error(error.to_string()))?;
    let mut frame = begin_frame(api, version, request.correlation_id, size);
    let header_len = frame.len();
    response.encode(&mut frame, codec_version).map_err(|error| encode_error(error.to_string()))?;
    assert_eq!(
        frame.len() - header_len,
        size,
        "the encoded response differs from its computed size"
    );
    Ok(Outgoing::from_frame(frame))
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::{
        ListOffsetsResponse, TopicName,
        list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse},
    };

    use super::*;
    use crate::ApiKey;

    fn header(api_key: ApiKey, api_version: i16) -> RequestHeader {
        RequestHeader { api_key, api_version, correlation_id: 0x0102_0304, client_id: None }
    }

    #[test]
    fn list_offsets_11_is_encoded_though_the_codec_ends_at_10() {
        let response = ListOffsetsResponse::default().with_throttle_time_ms(9);
        let outgoing = encode(&header(ApiKey::ListOffsets, 11), &response).unwrap();
        let expected = [0, 0, 0, 11, 1, 2, 3, 4, 0, 0, 0, 0, 9, 1, 0];
        assert_eq!(outgoing.to_bytes(), expected[..]);
    }

    #[test]
    fn a_response_that_is_encoded_by_topic_equals_the_codecs() {
        let result =
            |index: &i32| ListOffsetsPartitionResponse::default().with_partition_index(*index);
        let topics: [(&str, &[i32]); 2] = [("a", &[3, 1]), ("b", &[])];
        let expected = topics.map(|(name, indexes)| {
            ListOffsetsTopicResponse::default()
                .with_name(TopicName(name.into()))
                .with_partitions(indexes.iter().map(result).collect())
        });
        let expected = ListOffsetsResponse::default().with_topics(expected.into());
        for version in 1..=11 {
            let header = header(ApiKey::ListOffsets, version);
            let encoded = encode_by_topic(&header, topics.into_iter(), result);
            assert_eq!(encoded, encode(&header, &expected), "version {version}");
        }
    }

    #[test]
    fn a_field_that_the_version_does_not_have_is_an_encode_error() {
        use kafka_protocol::messages::{InitProducerIdResponse, MetadataResponse};
        let response = MetadataResponse::default().with_cluster_authorized_operations(1);
        let result = encode(&header(ApiKey::Metadata, 12), &response);
        assert!(result.is_err(), "{result:?}");
        let response = InitProducerIdResponse::default();
        assert!(encode(&header(ApiKey::InitProducerId, 0), &response).is_ok());
    }
}
