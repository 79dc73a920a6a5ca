//! Replays the corpus of the `peers` fuzz target, without a fuzzer.

#[path = "../../../../tests/fuzz/bodies/peers.rs"]
mod body;
#[path = "../../../../tests/fuzz/bodies/corpus.rs"]
mod corpus;

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::fuzz_decoder::StreamDecoder;

#[test]
fn every_input_of_the_corpus_passes() {
    corpus::replay("peers", body::run);
}

#[test]
fn the_corpus_has_valid_frames_for_every_stream_kind() {
    static UNDERSTOOD: [AtomicUsize; body::SPEECHES.len()] =
        [const { AtomicUsize::new(0) }; body::SPEECHES.len()];
    corpus::replay("peers", |input| {
        let index = usize::from(input[0]) % body::SPEECHES.len();
        let frames = StreamDecoder::new(body::SPEECHES[index]).feed(&input[2..]);
        UNDERSTOOD[index].fetch_add(frames.unwrap_or(0), Ordering::Relaxed);
    });
    let understood = UNDERSTOOD.each_ref().map(|frames| frames.load(Ordering::Relaxed));
    assert!(understood.iter().all(|frames| *frames > 0), "{understood:?}");
}
