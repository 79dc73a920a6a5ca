//! Replays the corpora of the fuzz targets for this crate and for `types`, without a fuzzer.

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
#[path = "../../../../tests/fuzz/bodies/topic_policy.rs"]
mod topic_policy;
#[path = "../../../../tests/fuzz/bodies/user_import.rs"]
mod user_import;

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

#[test]
fn every_input_of_the_topic_policy_corpus_passes() {
    corpus::replay("topic_policy", topic_policy::run);
}

#[test]
fn every_input_of_the_user_import_corpus_passes() {
    corpus::replay("user_import", user_import::run);
}
