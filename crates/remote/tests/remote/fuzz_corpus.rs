//! Replays the corpora of the fuzz targets `chunk` and `manifest` without a fuzzer.

#[path = "../../../../tests/fuzz/bodies/chunk.rs"]
mod chunk;
#[path = "../../../../tests/fuzz/bodies/corpus.rs"]
mod corpus;
#[path = "../../../../tests/fuzz/bodies/envelope.rs"]
mod envelope;
#[path = "../../../../tests/fuzz/bodies/input.rs"]
mod input;
#[path = "../../../../tests/fuzz/bodies/manifest.rs"]
mod manifest;

#[test]
fn every_input_of_the_chunk_corpus_passes() {
    corpus::replay("chunk", |input| _ = chunk::run(input));
}

#[test]
fn every_input_of_the_manifest_corpus_passes() {
    corpus::replay("manifest", |input| _ = manifest::run(input));
}

/// Fails if a format changes so that the targets no longer get past its checksums.
#[test]
fn the_targets_decode_their_intact_inputs() {
    assert_eq!(chunk::run(include_bytes!("../../../../tests/fuzz/corpus/chunk/two-blocks")), 3);
    let manifest = include_bytes!("../../../../tests/fuzz/corpus/manifest/page-and-chunks");
    let page = include_bytes!("../../../../tests/fuzz/corpus/manifest/page");
    assert_eq!([manifest::run(manifest), manifest::run(page)], [3, 2]);
}
