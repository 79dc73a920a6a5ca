//! Tests that no acknowledged record is lost when any node, including a leader, gets `kill -9`.

use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::Cluster,
    cluster_under_load::{RATE, Scenario, options},
    producer_load::pause_limit,
    seeded_random::Random,
};

/// The longest time, in seconds, that a partition may go without acknowledging a write.
const PAUSE_MAX: &str = "5";

#[test]
fn nothing_is_lost_and_writes_resume_within_seconds_while_nodes_are_killed() {
    let mut random = Random::new("nothing_is_lost_and_writing_goes_on_within_seconds");
    let cluster = Cluster::start(3, options());
    let mut scenario = Scenario::start(cluster, &pause_limit(PAUSE_MAX));
    for kill in 0..sized(3, 20) {
        // Wait for a full ISR first. With two nodes down at once, a partition may be unavailable
        // until one returns.
        scenario.wait_until_in_sync();
        scenario.load.wait_for_each(1 + random.below(RATE / 4));
        let victim = match kill % 3 {
            0 => scenario.cluster.leader(),
            1 => scenario.leader_of(random.index(4)),
            _ => 1 + random.index(3),
        };
        scenario.cluster[victim].kill();
        scenario.load.wait_for_each(1 + random.below(RATE / 4));
        scenario.cluster.restart();
    }
    scenario.finish(&[]);
}

/// Kills nodes before the previous victim is back in sync, so writes may stall for a while.
#[test]
fn nothing_is_lost_while_nodes_are_killed_before_others_have_caught_up() {
    let mut random = Random::new("nothing_is_lost_while_nodes_are_killed_before_others");
    let mut scenario = Scenario::start(Cluster::start(3, options().small_bounds()), &[]);
    for _ in 0..sized(3, 40) {
        let victim = 1 + random.index(3);
        scenario.cluster[victim].kill();
        if random.below(2) == 0 {
            scenario.cluster[victim % 3 + 1].kill();
        }
        scenario.cluster.restart();
        scenario.load.wait_for_each(1 + random.below(100));
    }
    scenario.finish(&[]);
}
