//! Fuzzes one request body. A body that passes the shape check must decode within the memory that
//! the check estimated.

use bytes::Bytes;
use tidelog_protocol::{
    ApiKey,
    api_versions::TABLE,
    request,
    request_schema_check::{self, MEMORY_FACTOR, MEMORY_SLACK_BYTES},
};

use super::{counting_allocator::peak_of, input::Input};

/// The memory that the Produce and Fetch decoders may use beyond twice the frame size.
const OWN_SLACK_BYTES: usize = 64 << 10;
/// The memory allocated when a frame's buffer is first split.
const SPLIT_BYTES: usize = 64;

/// Runs one input. The first byte selects the API, and the second its version.
pub fn run(data: &[u8]) {
    let mut input = Input(data);
    let api = &TABLE[usize::from(input.byte()) % TABLE.len()];
    let versions = i32::from(api.max - api.served_min) + 1;
    let version = api.served_min + (i32::from(input.byte()) % versions) as i16;
    let body = Bytes::copy_from_slice(input.rest());
    match api.key {
        ApiKey::Produce | ApiKey::Fetch => own_decoder(api.key, version, body, 2),
        ApiKey::StreamsGroupHeartbeat
        | ApiKey::StreamsGroupDescribe
        | ApiKey::StreamsGroupTopologyDescriptionUpdate => {
            own_decoder(api.key, version, body, MEMORY_FACTOR);
        }
        key => codec(key, version, body),
    }
}

fn own_decoder(api: ApiKey, version: i16, body: Bytes, factor: usize) {
    let promised = factor * body.len() + OWN_SLACK_BYTES;
    let (decoded, peak) = peak_of(|| request::decode_any(api, version, body));
    assert!(peak <= promised, "{peak} bytes for {api:?} version {version}: {decoded:?}");
}

fn codec(api: ApiKey, version: i16, body: Bytes) {
    let (cost, walked) = peak_of(|| request_schema_check::check(api, version, &body));
    assert_eq!(walked, 0, "a walk allocates nothing");
    let promised = match &cost {
        Ok(cost) => cost.bytes_in_memory + SPLIT_BYTES,
        Err(_) => MEMORY_SLACK_BYTES,
    };
    assert!(promised <= MEMORY_FACTOR * body.len() + MEMORY_SLACK_BYTES + SPLIT_BYTES);
    let (decoded, peak) = peak_of(|| request::decode_any(api, version, body));
    assert!(peak <= promised, "{peak} bytes for {api:?} version {version}: {cost:?}");
    assert_eq!(decoded.err(), cost.err(), "{api:?} version {version}");
}
