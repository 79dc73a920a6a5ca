//! Tests that a restarted node automatically becomes leader of its preferred partitions again.

use tidelog_tests::{
    cluster::Cluster,
    cluster_under_load::{Scenario, TOPIC},
    topics::{NewTopic, wait_until_all},
};

use crate::options;

#[test]
fn preferred_replicas_lead_again_by_themselves_under_load() {
    let options = options().real_timeouts().set("leader.imbalance.check.interval.seconds", "1");
    let cluster = Cluster::start(3, options);
    NewTopic::on(TOPIC, &[&[1, 2, 3], &[2, 3, 1], &[3, 1, 2], &[1, 3, 2]]).create(&cluster[1]);
    let mut scenario = Scenario::start_on(cluster, &["--rate", "400"]);
    scenario.wait_until_in_sync();
    scenario.cluster[1].kill();
    wait_until_all(&scenario.cluster, TOPIC, "led by others", |partition| {
        partition.leader.is_some_and(|leader| leader != 1)
    });
    scenario.cluster.restart();
    wait_until_all(&scenario.cluster, TOPIC, "led by their first replicas", |partition| {
        partition.leader == Some(partition.replicas[0])
    });
    scenario.load.wait_for_each(10);
    scenario.finish(&[]);
}
