//! Tests the simulator through its command line, with each run in its own process.

use std::{
    collections::BTreeSet,
    process::{Command, Output},
};

use tidelog_testkit::{is_full, sized};

/// Situations that few histories with transactions, tiered storage, backups or a mirror reach, so
/// the default sample may miss them.
const RARE_SITUATIONS: [&str; 10] = [
    "retention-passed-transaction",
    "late-end-txn-rejected",
    "marker-removed",
    "store-won",
    "object-held",
    "deleted-topic-restored",
    "restore-begun-again",
    "stopped-by-recreation",
    "mirror-verified",
    "mirror-differs",
];

/// Runs the simulator with these arguments.
fn simulate(arguments: &[&str]) -> Output {
    let output = Command::new(env!("CARGO_BIN_EXE_tidelog-sim")).args(arguments).output();
    output.expect("the simulator can be started")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Runs these seeds, and returns the situations that none of them reached.
fn unreached(mode: &str, seeds: &str, options: &[&str]) -> BTreeSet<String> {
    unreached_by(&[&["--mode", mode, "--seeds", seeds], options].concat())
}

fn unreached_by(arguments: &[&str]) -> BTreeSet<String> {
    let output = simulate(arguments);
    let report = text(&output.stderr);
    assert!(output.status.success(), "{report}");
    let unreached = report.lines().filter_map(|line| line.trim_start().strip_prefix("0 "));
    unreached.map(str::to_owned).collect()
}

#[test]
fn the_written_scenarios_and_a_sample_of_both_modes_pass_and_reach_every_situation() {
    let mut never = unreached_by(&["--every-scenario", "--seeds", sized("0..1", "0..5")]);
    never = &never & &unreached("safety", "0..100", &[]);
    never = &never & &unreached("liveness", "0..80", &[]);
    never = &never & &unreached("safety", "0..26", &["--tiering"]);
    never = &never & &unreached("liveness", "0..8", &["--tiering"]);
    never = &never & &unreached("safety", "0..14", &["--backups"]);
    never = &never & &unreached("liveness", "0..4", &["--backups"]);
    never = &never & &unreached("safety", "0..24", &["--mirror"]);
    never = &never & &unreached("liveness", "0..4", &["--mirror"]);
    if is_full() {
        never = &never & &unreached("safety", "100..900", &["--only-transactions"]);
        never = &never & &unreached("safety", "26..200", &["--tiering"]);
        never = &never & &unreached("safety", "14..150", &["--backups"]);
        never = &never & &unreached("safety", "24..160", &["--mirror"]);
    } else {
        never.retain(|situation| !RARE_SITUATIONS.contains(&situation.as_str()));
    }
    assert_eq!(never, BTreeSet::new());
}

#[test]
fn every_planted_bug_is_detected_by_its_expected_check() {
    let output = simulate(&["--every-planted-bug"]);
    assert!(output.status.success(), "{}", text(&output.stderr));
}

#[test]
fn the_same_seed_gives_the_same_history() {
    // Seed 5 has transactions, seed 8 unclean elections, 201 tiered storage and 904 backups.
    let safety = ["0", "1", "5", "8", "201", "904"].map(|seed| ("--mode=safety", seed));
    let others =
        [("--mode=liveness", "0"), ("--mirror", "0"), ("--scenario=isolated-leader-returns", "0")];
    for (scenario, seed) in safety.into_iter().chain(others) {
        let arguments = ["--trace", scenario, "--seed", seed];
        let [one, other] = [(); 2].map(|()| text(&simulate(&arguments).stdout));
        assert!(one.contains("a fault") && one.contains("the history ends"), "seed {seed}:\n{one}");
        let differs = one.lines().zip(other.lines()).find(|(one, other)| one != other);
        assert_eq!(differs, None, "seed {seed}");
        assert_eq!(one.len(), other.len(), "seed {seed}");
    }
}

#[test]
fn a_failing_run_is_reported_and_minimized() {
    let planted_bug = ["--seed", "0", "--planted-bug", "acknowledged-at-once"];
    let output = simulate(&planted_bug);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).starts_with("seed 0: "), "{}", text(&output.stderr));
    let short = simulate(&[&planted_bug[..], &["--minimize"]].concat());
    assert!(text(&short.stderr).contains("To see the history: cargo sim --seed 0"));
}

#[test]
fn an_idle_learner_has_no_more_to_do_in_a_larger_cluster() {
    let sizes: &[&str] = if is_full() { &["7", "50", "100"] } else { &["7"] };
    for nodes in sizes {
        let output = simulate(&["--idle", nodes]);
        let report = text(&output.stderr);
        assert!(output.status.success(), "{report}");
        let learner = report.lines().find_map(|line| line.strip_prefix("learner")).unwrap();
        let rates: Vec<u64> = learner.split_whitespace().map(|it| it.parse().unwrap()).collect();
        assert!(rates[0] <= 22 && rates[1] == 0, "{nodes} nodes:\n{report}");
    }
}

/// Runs a written scenario for a bug that the simulator has found. Its steps fail unless they reach
/// the situation of that bug.
fn assert_passes(scenario: &str) {
    let output = simulate(&["--scenario", scenario, "--seeds", "1..3"]);
    assert!(output.status.success(), "{}", text(&output.stderr));
}

#[test]
fn the_model_follows_a_damaged_leader_whose_followers_lack_the_high_watermark() {
    assert_passes("leader-commits-damaged-batches");
}

#[test]
fn writes_continue_beside_a_follower_whose_syncs_take_about_the_lag_limit() {
    assert_passes("syncs-exceed-the-lag-limit");
}

#[test]
fn a_disk_read_that_a_truncation_overtakes_returns_no_aborted_record() {
    assert_passes("truncation-overtakes-a-disk-read");
}

#[test]
fn a_replica_in_the_elr_keeps_its_mirrored_log_when_a_new_leader_has_uncommitted_gaps() {
    assert_passes("eligible-follower-meets-uncommitted-gaps");
}
