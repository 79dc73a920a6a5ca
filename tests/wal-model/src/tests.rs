//! The rules are enough, and each is needed.

use std::{fs, path::Path};

use crate::{
    choices::Choices,
    command,
    history::play,
    kept,
    rules::{Rule, Rules},
    search::choices,
};

const HISTORIES: u64 = 5_000;

#[test]
fn with_all_rules_every_promise_is_kept() {
    let known = kept::all();
    for seed in 0..HISTORIES {
        let told = play(choices(seed, &known), Rules::ALL_ON, false);
        assert_eq!(told.broken, None, "`cargo run -- show {seed}` tells the history");
    }
}

#[test]
fn without_any_rule_its_history_breaks_a_promise() {
    for rule in Rule::ALL {
        let told = kept::again(*rule).unwrap_or_else(|error| panic!("{rule:?}: {error}"));
        let kept = fs::read_to_string(kept::path(*rule)).expect("it was read before");
        let again = kept::text(*rule, &told);
        let hint = "the model has changed: `cargo run --release -- keep 1000000` searches again";
        assert!(told.broken.is_some() && again == kept, "{rule:?}: {hint}\n{again}");
    }
}

#[test]
fn with_all_rules_the_same_histories_keep_every_promise() {
    for rule in Rule::ALL {
        let choices = kept::choices(*rule).expect("each rule has a history");
        let told = play(Choices::repeat(&choices), Rules::ALL_ON, false);
        assert_eq!(told.broken, None, "{rule:?}");
    }
}

#[test]
fn a_run_fails_if_a_promise_is_broken() {
    assert_eq!(command(&["run", "100"]), Ok(()));
    assert!(command(&["run", "100", "AnswerAfterSync"]).is_err());
}

#[test]
fn the_readme_explains_every_rule() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("README.md");
    let readme = fs::read_to_string(path).expect("the README");
    let is_missing = |rule: &&Rule| !readme.contains(&format!("histories/{rule:?}.txt"));
    let missing: Vec<&Rule> = Rule::ALL.iter().filter(is_missing).collect();
    assert!(missing.is_empty(), "README.md lacks {missing:?}");
}
