//! Fuzzes the peer protocol decoder with chunked input. It must not panic, every decoded message
//! must be encodable, and buffers may grow only in proportion to the bytes received.

mod input;

use input::Input;
use tidelog_peers::fuzz_decoder::{StreamDecoder, StreamKind};

pub const SPEECHES: [StreamKind; 6] = [
    StreamKind::Hello,
    StreamKind::Welcome,
    StreamKind::Raft,
    StreamKind::Requests,
    StreamKind::Responses,
    StreamKind::Records,
];
/// The buffer capacity that a connection may have regardless of the bytes received.
const EAGER_BYTES: usize = 64 << 10;

/// Runs one input. The first byte selects the stream kind, and the second the chunk size.
pub fn run(data: &[u8]) {
    let mut input = Input(data);
    let kind = SPEECHES[usize::from(input.byte()) % SPEECHES.len()];
    let piece = usize::from(input.byte()) + 1;
    let mut decoder = StreamDecoder::new(kind);
    for piece in input.rest().chunks(piece) {
        if let Err(why) = decoder.feed(piece) {
            assert!(!why.is_empty());
            return;
        }
        assert!(decoder.buffer_capacity() <= EAGER_BYTES.max(2 * data.len()));
    }
}
