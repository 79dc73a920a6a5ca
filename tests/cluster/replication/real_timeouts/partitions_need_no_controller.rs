//! Tests that partitions with healthy replicas keep working while there is no active controller.

use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::Cluster,
    cluster_under_load::{Scenario, TOPIC},
    producer_load::{PARTITIONS, pause_limit},
    topics::NewTopic,
};

use crate::options;

#[test]
fn writes_continue_without_a_gap_while_the_controller_is_paused() {
    // A Raft election starts after at least 15 ticks.
    let cluster =
        Cluster::start(3, options().real_timeouts().set("raft.tick.ms", sized("100", "200")));
    let leader = cluster.leader();
    let (one, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    NewTopic::on(TOPIC, &[&[one, other][..]; PARTITIONS]).create(&cluster[leader]);
    let mut scenario = Scenario::start_on(cluster, &pause_limit("0.5"));
    let before = scenario.cluster[one].metric("tidelog_raft_term").expect("a metric");
    scenario.cluster[leader].pause();
    while scenario.cluster[one].metric("tidelog_raft_term").expect("a metric") == before {
        scenario.load.wait_for_each(10);
    }
    scenario.load.wait_for_each(100);
    scenario.cluster[leader].resume();
    scenario.cluster.wait_for_full_quorum();
    scenario.finish(&[]);
}
