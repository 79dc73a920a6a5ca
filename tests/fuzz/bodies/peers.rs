//! A connection between nodes, in pieces: no panic, what can be read can be written, and room only
//! for what has come.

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
/// Room that a connection may have for nothing.
const EAGER_BYTES: usize = 64 << 10;

/// The first byte says what comes, the second in pieces of which size.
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
