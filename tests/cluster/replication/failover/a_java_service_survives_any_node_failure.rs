//! Tests that a Java service without error handling keeps working when any node is killed.

use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::Cluster,
    java_service::Service,
    machine::expect_jvms,
    replica_comparison::{CompareMode, assert_agree},
    topics::{NewTopic, leader_of, wait_until_in_sync},
};

use crate::{REPLICAS, options};

const TOPIC: &str = "served";
const PARTITIONS: [usize; 3] = [0, 1, 2];

#[test]
fn a_java_service_keeps_working_in_every_partition_while_any_node_dies() {
    expect_jvms(1);
    let mut cluster = Cluster::start(3, options());
    NewTopic::new(TOPIC, PARTITIONS.len(), REPLICAS).create(&cluster[1]);
    let mut service = Service::start(&cluster.bootstrap(), TOPIC, "service");
    service.expect_progress(&PARTITIONS);
    for round in 0..sized(1, 10) {
        wait_until_in_sync(&cluster, TOPIC, REPLICAS);
        wait_until_in_sync(&cluster, "__consumer_offsets", REPLICAS);
        let led = leader_of(&cluster[1], TOPIC, round % PARTITIONS.len());
        let victim = if round % 2 == 0 { led } else { cluster.leader() };
        cluster[victim].kill();
        service.expect_progress(&PARTITIONS);
        cluster.restart();
    }
    service.finish();
    assert_agree(&mut cluster, &[(TOPIC, CompareMode::Bytes)]);
}
