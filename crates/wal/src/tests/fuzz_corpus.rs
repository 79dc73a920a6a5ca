//! Replays the corpus of the `wal_recovery` fuzz target without a fuzzer.

#[path = "../../../../tests/fuzz/bodies/wal_recovery.rs"]
mod body;
#[path = "../../../../tests/fuzz/bodies/corpus.rs"]
mod corpus;

#[test]
fn every_input_of_the_corpus_passes() {
    corpus::replay("wal_recovery", body::run);
}

#[test]
fn the_fuzz_targets_data_directories_are_deterministic() {
    for end in 0..body::ENDS {
        let [first, second] = [body::image(end), body::image(end)];
        assert_eq!(first.files(), second.files(), "directory {end}");
        for path in first.files() {
            let same = first.contents(&path).unwrap() == second.contents(&path).unwrap();
            assert!(same, "directory {end}: {}", path.display());
        }
    }
}
