//! All nodes lose power at the same moment.

use tidelog_tests::{cluster::Cluster, seed::Random};

use crate::{
    options,
    scene::{RATE, Scene},
    sized,
};

#[test]
fn nothing_is_lost_when_all_nodes_lose_power_under_load() {
    let mut random = Random::new("nothing_is_lost_when_all_nodes_lose_power");
    let cluster = Cluster::start(3, options().small_bounds().held());
    let mut scene = Scene::start(cluster, &[]).with_java(&[]);
    for _ in 0..sized(3, 20) {
        scene.wait_for_each(1 + random.below(RATE / 4));
        scene.cluster.kill();
        scene.cluster.restart();
    }
    scene.wait_for_each(1);
    scene.finish(&[]);
}
