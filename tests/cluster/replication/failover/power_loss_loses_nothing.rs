//! Tests that no acknowledged record is lost when all nodes lose power at the same time.

use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::Cluster,
    cluster_under_load::{RATE, Scenario},
    machine::expect_jvms,
    seeded_random::Random,
};

use crate::options;

#[test]
fn nothing_is_lost_when_all_nodes_lose_power_under_load() {
    expect_jvms(1);
    let mut random = Random::new("nothing_is_lost_when_all_nodes_lose_power");
    let cluster = Cluster::start(3, options().small_bounds().power_loss());
    // By default a Java consumer that reaches no node drops its metadata and rejoins the group. It
    // then reads again from its last offset commit, which this test would count as a fault.
    let mut scenario =
        Scenario::start(cluster, &[]).with_java(&["metadata.recovery.strategy=none"]);
    for _ in 0..sized(3, 20) {
        scenario.wait_for_each(1 + random.below(RATE / 4));
        scenario.cluster.kill();
        scenario.cluster.restart();
    }
    scenario.wait_for_each(1);
    scenario.finish(&[]);
}
