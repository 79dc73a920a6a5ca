//! Plays histories as a person would, each in a process of its own.

use std::{
    collections::BTreeSet,
    process::{Command, Output},
};

/// Rules that only one history in a hundred needs: these take minutes.
const RARE: &str =
    "failed-sync-ignored,received-is-held,entries-acknowledged-too-early,elected-outside-isr";

/// Plays with these arguments.
fn play(arguments: &[&str]) -> Output {
    let played = Command::new(env!("CARGO_BIN_EXE_tidelog-sim")).args(arguments).output();
    played.expect("the simulator can be started")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Plays these seeds, and returns the situations that none of them reached.
fn unreached(mode: &str, seeds: &str) -> BTreeSet<String> {
    let played = play(&["--mode", mode, "--seeds", seeds]);
    let report = text(&played.stderr);
    assert!(played.status.success(), "{report}");
    let unreached = report.lines().filter_map(|line| line.trim_start().strip_prefix("0 "));
    unreached.map(str::to_owned).collect()
}

#[test]
fn a_sample_of_both_modes_passes_and_reaches_every_situation() {
    let never = &unreached("safety", "0..100") & &unreached("liveness", "0..50");
    assert_eq!(never, BTreeSet::new());
}

#[test]
fn every_lapse_is_noticed_by_its_own_check() {
    let mut arguments = vec!["--every-lapse"];
    if std::env::var_os("TIDELOG_TEST_FULL").is_none() {
        arguments.extend(["--but", RARE]);
    }
    let played = play(&arguments);
    assert!(played.status.success(), "{}", text(&played.stderr));
}

#[test]
fn the_same_seed_gives_the_same_history() {
    for (mode, seed) in [("safety", "0"), ("safety", "1"), ("safety", "2"), ("liveness", "0")] {
        let arguments = ["--trace", "--mode", mode, "--seed", seed];
        let [one, other] = [(); 2].map(|()| text(&play(&arguments).stdout));
        assert!(one.contains("a fault") && one.contains("the history ends"), "seed {seed}:\n{one}");
        let differs = one.lines().zip(other.lines()).find(|(one, other)| one != other);
        assert_eq!(differs, None, "seed {seed}");
        assert_eq!(one.len(), other.len(), "seed {seed}");
    }
}

#[test]
fn a_history_that_fails_is_told_and_made_short() {
    let lapse = ["--seed", "0", "--lapse", "acknowledged-at-once"];
    let played = play(&lapse);
    assert_eq!(played.status.code(), Some(1));
    assert!(text(&played.stderr).starts_with("seed 0: "), "{}", text(&played.stderr));
    let short = play(&[&lapse[..], &["--minimize"]].concat());
    assert!(
        text(&short.stderr).contains("To see the history: cargo run -p tidelog-sim -- --seed 0")
    );
}
