//! Tests the simulator through its command line, with each run in its own process.

use std::{
    collections::BTreeSet,
    ops::Range,
    process::{Command, Output},
};

use tidelog_testkit::{is_full, sized};

/// One kind of random history.
struct Sample {
    options: &'static [&'static str],
    seeds_per_round: u64,
}

const SAMPLES: [Sample; 8] = [
    Sample { options: &["--mirror"], seeds_per_round: 6 },
    Sample { options: &["--tiering"], seeds_per_round: 3 },
    Sample { options: &["--backups"], seeds_per_round: 2 },
    Sample { options: &[], seeds_per_round: 12 },
    Sample { options: &["--mode=liveness"], seeds_per_round: 8 },
    Sample { options: &["--mode=liveness", "--mirror"], seeds_per_round: 1 },
    Sample { options: &["--mode=liveness", "--tiering"], seeds_per_round: 1 },
    Sample { options: &["--mode=liveness", "--backups"], seeds_per_round: 1 },
];
/// The number of rounds of [`SAMPLES`] after which a situation counts as unreachable.
const ROUNDS_MAX: u64 = 10;

/// Runs the simulator with these arguments.
fn simulate(arguments: &[&str]) -> Output {
    let output = Command::new(env!("CARGO_BIN_EXE_tidelog-sim")).args(arguments).output();
    output.expect("the simulator can be started")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Runs these seeds, and returns the situations that none of them reached.
fn unreached(seeds: Range<u64>, options: &[&str]) -> BTreeSet<String> {
    let output = simulate(&[&["--seeds", &format!("{seeds:?}")], options].concat());
    let report = text(&output.stderr);
    assert!(output.status.success(), "{report}");
    let unreached = report.lines().filter_map(|line| line.trim_start().strip_prefix("0 "));
    unreached.map(str::to_owned).collect()
}

/// Any change of the broker changes the random histories. So the sample grows for as long as a
/// situation is missing, and no seed has to be lucky.
#[test]
fn the_written_scenarios_and_a_sample_of_both_modes_pass_and_reach_every_situation() {
    let mut never = unreached(0..sized(1, 5), &["--every-scenario"]);
    for round in 0..ROUNDS_MAX {
        for Sample { options, seeds_per_round } in SAMPLES {
            if round < sized(2, ROUNDS_MAX) || !never.is_empty() {
                let first = round * seeds_per_round;
                never = &never & &unreached(first..first + seeds_per_round, options);
            }
        }
    }
    assert_eq!(never, BTreeSet::new(), "write scenarios that reach these situations");
    if is_full() {
        unreached(120..900, &["--only-transactions"]);
        unreached(30..200, &["--tiering"]);
        unreached(20..150, &["--backups"]);
        unreached(60..160, &["--mirror"]);
    } else {
        // These two kinds cost the least. With the two rounds, CI runs 200 seeds.
        unreached(24..76, &[]);
        unreached(16..96, &["--mode=liveness"]);
    }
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
fn a_follower_replaces_a_leader_whose_unreplicated_batch_is_damaged() {
    assert_passes("damage-before-replication");
    assert_passes("damage-below-the-minimum-isr");
}

#[test]
fn a_leader_without_followers_commits_no_damaged_batch_and_a_restarted_follower_replaces_it() {
    assert_passes("follower-restarts-behind-damage");
}

#[test]
fn a_former_leader_whose_start_finds_its_unreplicated_batch_damaged_rejoins_the_isr() {
    assert_passes("damaged-leader-restarts");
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
