//! Runs `tidelog bench verify` against a broker that repeatedly loses power under the load.

use std::{process::Command, thread, time::Duration};

use tidelog_tests::{
    external_programs::{self, PROGRAM_TIMEOUT, wait_until},
    http,
    node::{Node, Options},
    seeded_random::Random,
};

const TIMEOUT: Duration = Duration::from_secs(60);
const LOAD: &str = "bench verify --duration 8s --round 3s --concurrency 6 --partitions 3 \
                    --consumers 2 --rate 3000 --bootstrap-servers";

#[test]
fn bench_verify_finds_everything_there_after_power_losses() {
    let mut random = Random::new("bench_verify_finds_everything_there_after_power_losses");
    let mut node = Node::start(Options::default().small_bounds().power_loss().expect_torn_tails());
    let (mut kills, mut has_retried) = (0, false);
    // On a slow machine, one run has time for fewer kills.
    wait_until("three kills and a retry", PROGRAM_TIMEOUT, || {
        let verdict = verify_under_kills(&mut node, &mut random, &mut kills);
        eprintln!("{kills} kills\n{verdict}");
        assert!(verdict.contains("PASSED"), "{verdict}");
        has_retried |= verdict.contains("\nretried ");
        kills >= 3 && has_retried
    });
}

/// Runs the load once, and returns its verdict.
fn verify_under_kills(node: &mut Node, random: &mut Random, kills: &mut u32) -> String {
    let mut command = Command::new(external_programs::tidelog());
    command.args(LOAD.split_whitespace()).arg(node.bootstrap());
    let load = thread::spawn(move || external_programs::run(command, ""));
    while !load.is_finished() {
        let wanted = produce_requests(node) + random.below(800);
        wait_until("more produce requests, or the end", TIMEOUT, || {
            load.is_finished() || produce_requests(node) >= wanted
        });
        if !load.is_finished() {
            node.kill();
            node.restart();
            *kills += 1;
        }
    }
    load.join().expect("a verdict without a fault")
}

/// Returns the number of produce requests that the broker has handled since it started.
fn produce_requests(node: &Node) -> u64 {
    const NAME: &str = "tidelog_requests_total{api=\"Produce\"} ";
    let (_, metrics) = http::get(node.admin_port(), "/metrics").expect("a broker that runs");
    let counted = metrics.lines().find_map(|line| line.strip_prefix(NAME));
    counted.map_or(0, |count| count.parse().expect("a number"))
}
