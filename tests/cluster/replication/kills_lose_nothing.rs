//! `kill -9` of any node, the leaders among them.

use tidelog_tests::{cluster::Cluster, full_run::pause_limit, seed::Random};

use crate::{
    options,
    scene::{RATE, Scene},
    sized,
};

/// Longest time in which a partition may acknowledge nothing, in seconds.
const PAUSE_MAX: &str = "5";

#[test]
fn nothing_is_lost_and_writing_goes_on_within_seconds_while_nodes_are_killed() {
    let mut random = Random::new("nothing_is_lost_and_writing_goes_on_within_seconds");
    let cluster = Cluster::start(3, options());
    let mut scene = Scene::start(cluster, &pause_limit(PAUSE_MAX));
    for kill in 0..sized(3, 20) {
        // Two nodes that are away at once may stop a partition for as long as they are.
        scene.wait_until_in_sync();
        scene.load.wait_for_each(1 + random.below(RATE / 4));
        let victim = match kill % 3 {
            0 => scene.cluster.leader(),
            1 => scene.leader_of(random.index(4)),
            _ => 1 + random.index(3),
        };
        scene.cluster[victim].kill();
        scene.load.wait_for_each(1 + random.below(RATE / 4));
        scene.cluster.restart();
    }
    scene.finish(&[]);
}

/// Kills that come before the last victim is in sync again: writing may have to wait.
#[test]
fn nothing_is_lost_while_nodes_are_killed_before_others_have_caught_up() {
    let mut random = Random::new("nothing_is_lost_while_nodes_are_killed_before_others");
    let mut scene = Scene::start(Cluster::start(3, options().small_bounds()), &[]);
    for _ in 0..sized(3, 40) {
        let victim = 1 + random.index(3);
        scene.cluster[victim].kill();
        if random.below(2) == 0 {
            scene.cluster[victim % 3 + 1].kill();
        }
        scene.cluster.restart();
        scene.load.wait_for_each(1 + random.below(100));
    }
    scene.finish(&[]);
}
