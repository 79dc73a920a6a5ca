//! Fuzzes request framing and decoding with chunked input: no panic, and memory stays within
//! limits.

use bytes::Bytes;
use tidelog_protocol::{
    ApiKey,
    frame::FrameDecoder,
    header::decode_request_header,
    request,
    request_schema_check::{MEMORY_FACTOR, MEMORY_SLACK_BYTES},
};

use super::{counting_allocator::peak_of, input::Input};

const FRAME_BYTES_MAX: usize = 1 << 20;
/// The memory that the Produce and Fetch decoders may use beyond twice the frame size.
const OWN_SLACK_BYTES: usize = 64 << 10;
/// The memory that may be allocated for a length prefix before the frame's bytes arrive.
const EAGER_BYTES: usize = 64 << 10;

/// Runs one input. The first byte selects the size of the chunks in which the rest arrives.
pub fn run(data: &[u8]) {
    let mut input = Input(data);
    let piece = usize::from(input.byte()) + 1;
    let mut decoder = FrameDecoder::new(FRAME_BYTES_MAX);
    for mut piece in input.rest().chunks(piece) {
        while !piece.is_empty() {
            let before = piece.len();
            let Ok(frame) = decoder.decode(&mut piece) else { return };
            assert!(piece.len() < before, "a decoder takes what it is given, or refuses it");
            let arrived = FRAME_BYTES_MAX.min(data.len());
            assert!(decoder.allocated_bytes() <= EAGER_BYTES.max(2 * arrived));
            if let Some(frame) = frame {
                handle(frame);
            }
        }
    }
}

fn handle(frame: Bytes) {
    let bytes = frame.len();
    let (cost, peak) = peak_of(|| request::cost(&frame));
    assert!(peak <= MEMORY_SLACK_BYTES, "{peak} bytes to learn a request's cost");
    let Ok((header, body)) = decode_request_header(frame) else { return };
    let key = header.api_key;
    let (decoded, peak) = peak_of(|| request::decode_any(key, header.api_version, body));
    let promised = match key {
        ApiKey::Produce | ApiKey::Fetch => 2 * bytes + OWN_SLACK_BYTES,
        _ => MEMORY_FACTOR * bytes + MEMORY_SLACK_BYTES,
    };
    assert!(peak <= promised, "{peak} bytes for {key:?} of {bytes}, cost {cost}: {decoded:?}");
}
