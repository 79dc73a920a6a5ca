//! Replays the corpora of the fuzz targets `jaas`, `scram` and `token`, without a fuzzer.

#[path = "../../../tests/fuzz/bodies/corpus.rs"]
mod corpus;
#[path = "../../../tests/fuzz/bodies/jaas.rs"]
mod jaas;
#[path = "../../../tests/fuzz/bodies/scram.rs"]
mod scram;
#[path = "../../../tests/fuzz/bodies/token.rs"]
mod token;

use corpus::replay;

#[test]
fn the_jaas_corpus_passes() {
    replay("jaas", jaas::run);
}

#[test]
fn the_scram_corpus_passes() {
    replay("scram", scram::run);
}

#[test]
fn the_token_corpus_passes() {
    replay("token", token::run);
}
