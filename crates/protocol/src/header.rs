//! Decodes request headers and encodes response headers.

use bytes::{Buf as _, Bytes};
use kafka_protocol::protocol::StrBytes;

use crate::{
    api_versions::ApiKey,
    error::{Malformed, RequestError},
    primitive_types::{Reader, Writer},
};

/// A request's header (version 1, or 2 for flexible requests).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestHeader {
    /// The API key.
    pub api_key: ApiKey,
    /// The API version: a served version, or any version for ApiVersions.
    pub api_version: i16,
    /// The id that the client chose and the response echoes.
    pub correlation_id: i32,
    /// The client's `client.id`.
    pub client_id: Option<StrBytes>,
}

/// Splits a frame into header and body.
///
/// For an ApiVersions request with an unsupported version, only the correlation id is read and the
/// returned body is empty, because the layout of future versions is unknown.
///
/// # Errors
/// If the header is malformed or the API is not served. The caller must close the connection.
pub fn decode_request_header(frame: Bytes) -> Result<(RequestHeader, Bytes), RequestError> {
    let mut reader = Reader::new(&frame);
    let (key, api_version) = (reader.int16()?, reader.int16()?);
    let correlation_id = reader.int32()?;
    let not_served = RequestError::NotServed { api_key: key, api_version };
    let api_key = ApiKey::from_wire(key).ok_or(not_served.clone())?;
    let mut header = RequestHeader { api_key, api_version, correlation_id, client_id: None };
    if !api_key.serves(api_version) {
        return match api_key {
            ApiKey::ApiVersions => Ok((header, Bytes::new())),
            _ => Err(not_served),
        };
    }
    // The client id has a two-byte length even in flexible versions.
    let client_id = reader.string(false)?;
    if api_key.is_flexible(api_version) {
        reader.skip_tagged_fields()?;
    }
    let body_start = reader.position();
    header.client_id = client_id.map(|range| text(frame.slice(range))).transpose()?;
    let mut body = frame;
    body.advance(body_start);
    Ok((header, body))
}

/// Extracts the client id from a partly read request. `rest` holds the bytes after the API key and
/// version. The client id has the same position in every header version.
#[must_use]
pub fn client_id_of(rest: &[u8]) -> Option<&str> {
    let mut reader = Reader::new(rest);
    reader.int32().ok()?;
    let range = reader.string(false).ok()??;
    std::str::from_utf8(&rest[range]).ok()
}

/// Appends a response header (version 0, or 1 for flexible responses).
///
/// ApiVersions responses always use header version 0, so that a client can parse them before it
/// knows the broker's versions (KIP-511).
pub fn encode_response_header(
    api_key: ApiKey,
    version: i16,
    correlation_id: i32,
    out: &mut Vec<u8>,
) {
    out.put_int32(correlation_id);
    out.put_no_tagged_fields(api_key != ApiKey::ApiVersions && api_key.is_flexible(version));
}

/// Converts bytes to a string, checking that they are UTF-8.
pub(crate) fn text(bytes: Bytes) -> Result<StrBytes, Malformed> {
    let error = Malformed { reason: "a string is not UTF-8", position: 0 };
    StrBytes::from_utf8(bytes).map_err(|_| error)
}

#[cfg(test)]
mod tests {
    use kafka_protocol::{messages, protocol::Encodable};
    use proptest::prelude::*;

    use super::*;
    use crate::api_versions::TABLE;

    fn not_served(api_key: i16, api_version: i16) -> Result<(RequestHeader, Bytes), RequestError> {
        Err(RequestError::NotServed { api_key, api_version })
    }

    fn frame(api_key: i16, api_version: i16, rest: &[u8]) -> Bytes {
        let start = [api_key.to_be_bytes(), api_version.to_be_bytes()].concat();
        [&start, &[0, 0, 0, 9][..], rest].concat().into()
    }

    #[test]
    fn unsupported_apis_and_versions_are_rejected() {
        for (api_key, api_version) in
            [(0, 2), (0, 14), (0, -1), (1, 3), (1, 19), (3, 14), (4, 0), (27, 0), (-1, 0), (999, 0)]
        {
            let decoded = decode_request_header(frame(api_key, api_version, &[0xff, 0xff]));
            assert_eq!(decoded, not_served(api_key, api_version));
        }
    }

    #[test]
    fn the_correlation_id_of_an_unknown_api_versions_version_is_decoded() {
        let api_key = ApiKey::ApiVersions;
        for api_version in [6, 99, i16::MAX, -1] {
            for rest in [&[][..], &[0xff, 0xff, 0], &[0x7f; 40]] {
                let decoded = decode_request_header(frame(18, api_version, rest));
                let header =
                    RequestHeader { api_key, api_version, correlation_id: 9, client_id: None };
                assert_eq!(decoded, Ok((header, Bytes::new())));
            }
        }
    }

    #[test]
    fn the_client_id_is_read_from_a_partial_header() {
        let whole = [0, 0, 0, 9, 0, 3, b'k', b'c', b'a', 0, 0];
        assert_eq!(client_id_of(&whole), Some("kca"));
        assert_eq!(client_id_of(&[0, 0, 0, 9, 0xff, 0xff]), None);
        for length in 0..9 {
            assert_eq!(client_id_of(&whole[..length]), None, "{length}");
        }
    }

    #[test]
    fn a_frame_too_short_for_a_header_is_rejected() {
        let whole = frame(3, 12, &[0, 3, b'k', b'c', b'a', 0]);
        for length in 0..whole.len() {
            let decoded = decode_request_header(whole.slice(..length));
            assert!(matches!(decoded, Err(RequestError::Malformed(_))), "{length}: {decoded:?}");
        }
        assert!(decode_request_header(whole).is_ok());
    }

    #[test]
    fn the_codecs_headers_are_read_in_every_version() {
        for api in TABLE {
            for version in api.served_min..=api.max {
                let flexible = api.key.is_flexible(version);
                for client_id in [None, Some(StrBytes::from_static_str("rdkafka"))] {
                    let codec = messages::RequestHeader::default()
                        .with_request_api_key(api.key.code())
                        .with_request_api_version(version)
                        .with_correlation_id(77)
                        .with_client_id(client_id.clone());
                    let mut frame = Vec::new();
                    codec.encode(&mut frame, if flexible { 2 } else { 1 }).unwrap();
                    frame.extend(b"body");
                    let expected = RequestHeader {
                        api_key: api.key,
                        api_version: version,
                        correlation_id: 77,
                        client_id,
                    };
                    let decoded = decode_request_header(frame.into());
                    assert_eq!(decoded, Ok((expected, Bytes::from_static(b"body"))));
                }
            }
        }
    }

    proptest! {
        #[test]
        fn no_frame_panics(frame: Vec<u8>, api in 0..TABLE.len(), version in -1_i16..20) {
            let key = TABLE[api].key.code();
            let with_valid_api = [&key.to_be_bytes()[..], &version.to_be_bytes(), &frame].concat();
            let _ = decode_request_header(with_valid_api.into());
            let _ = decode_request_header(frame.into());
        }
    }
}
