//! One node after the other is restarted, each as soon as the last one says that it is ready.

use tidelog_tests::{cluster::Cluster, full_run::pause_limit, topics::partitions};

use crate::{
    options,
    scene::{Scene, TOPIC},
    sized,
};

/// Others lead at once, but librdkafka asks only once a second who that is, and sometimes twice.
const PAUSE_MAX: &str = "4";

#[test]
fn a_rolling_restart_that_waits_for_readiness_fails_no_write() {
    let mut scene = Scene::start(Cluster::start(3, options()), &pause_limit(PAUSE_MAX));
    for _ in 0..sized(1, 2) {
        for node in scene.cluster.numbers() {
            assert!(scene.cluster[node].terminate().success());
            scene.cluster[node].restart();
            let known = partitions(&scene.cluster[node], TOPIC).expect("an answer");
            assert!(
                known.iter().all(|partition| partition.isr.contains(&node)),
                "node {node} is ready and not in sync: {known:?}"
            );
        }
    }
    scene.load.wait_for_each(10);
    scene.finish(&[]);
}
