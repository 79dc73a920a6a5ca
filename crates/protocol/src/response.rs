//! Encodes responses with the kafka-protocol crate.

use kafka_protocol::protocol::Encodable;

use crate::{
    encoded_response::{Outgoing, begin_frame},
    header::RequestHeader,
    primitive_types::Writer as _,
    request::codec_version,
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
        let encoded = result_of(item, frame.len()).encode(&mut frame, version);
        encoded.map_err(|error| EncodeError {
            api: api.name(),
            version,
            reason: error.to_string(),
        })?;
    }
    frame.put_no_tagged_fields(api.is_flexible(version));
    Ok(Outgoing::from_frame(frame))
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
    use kafka_protocol::messages::ListOffsetsResponse;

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
    fn a_field_that_the_version_does_not_have_is_an_encode_error() {
        use kafka_protocol::messages::{InitProducerIdResponse, MetadataResponse};
        let response = MetadataResponse::default().with_cluster_authorized_operations(1);
        let result = encode(&header(ApiKey::Metadata, 12), &response);
        assert!(result.is_err(), "{result:?}");
        let response = InitProducerIdResponse::default();
        assert!(encode(&header(ApiKey::InitProducerId, 0), &response).is_ok());
    }
}
