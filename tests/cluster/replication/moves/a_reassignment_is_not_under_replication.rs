//! Tests that a reassignment doesn't count as under-replication, and completes while a replica is
//! down.

use std::process::Command;

use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{finish, tidelog, wait_until},
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use crate::{options, requests::reassign};

const TOPIC: &str = "moved";
const RATE: &str = "leader.replication.throttled.rate";
const UNDER_REPLICATED: &str = "tidelog_partitions_under_replicated";

#[test]
fn a_reassignment_raises_no_alert_and_completes_while_a_remaining_replica_is_down() {
    let mut cluster = Cluster::start(3, options());
    let topic = NewTopic::on(TOPIC, &[&[1, 2]]).set("min.insync.replicas", "1");
    topic.set("leader.replication.throttled.replicas", "*").create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    let mut wire = cluster[1].wire();
    for _ in 0..2 {
        let batch = Batch::new(vec![vec![b'x'; 512 << 10]]).encode().freeze();
        assert_eq!(wire.produce(TOPIC, batch).expect("a response").0, 0);
    }
    // The first batch exhausts the throttle, so the reassignment lasts until the throttle is
    // removed.
    assert_eq!(alter(&mut wire, ConfigResource::Node(1), RATE, Some("1")), 0);
    reassign(&mut wire, TOPIC, &[3, 2]);
    wait_until_all(&cluster, TOPIC, "moving", |it| it.replicas == [3, 2, 1] && it.isr.len() == 2);
    assert_eq!(cluster[1].metric(UNDER_REPLICATED).expect("a metric"), 0.0);
    let mut status = Command::new(tidelog());
    status.args(["status", "-b", &cluster.bootstrap()]);
    let status = finish(status, "");
    assert!(status.status.success(), "{status:?}");

    cluster[2].kill();
    wait_until("a dead replica counts", CLUSTER_TIMEOUT, || {
        cluster[1].metric(UNDER_REPLICATED).is_ok_and(|count| count == 1.0)
    });
    assert_eq!(alter(&mut wire, ConfigResource::Node(1), RATE, None), 0);
    wait_until_all(&cluster, TOPIC, "moved", |it| it.replicas == [3, 2] && it.isr == [3]);
}
