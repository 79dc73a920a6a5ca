//! Replays the corpora of the fuzz targets `batch`, `frame` and `shape` without a fuzzer.

#[path = "../../../../tests/fuzz/bodies/batch.rs"]
mod batch;
#[path = "../../../../tests/fuzz/bodies/corpus.rs"]
mod corpus;
#[path = "../../../../tests/fuzz/bodies/frame.rs"]
mod frame;
#[path = "../../../../tests/fuzz/bodies/input.rs"]
mod input;
#[path = "../../../../tests/fuzz/bodies/shape.rs"]
mod shape;

use crate::common::counting_allocator;

#[test]
fn every_input_of_the_batch_corpus_passes() {
    corpus::replay("batch", batch::run);
}

#[test]
fn every_input_of_the_frame_corpus_passes() {
    corpus::replay("frame", frame::run);
}

#[test]
fn every_input_of_the_shape_corpus_passes() {
    corpus::replay("shape", shape::run);
}
