//! Tests that a new replica catches up no faster than the replication throttle allows (KIP-73).

use std::time::{Duration, Instant};

use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    batch::Batch,
    cluster::Cluster,
    topics::{NewTopic, partitions, wait_until_in_sync},
};

use crate::{options, requests::reassign};

const MIB: usize = 1 << 20;
const COPIED: usize = 4 * MIB;
/// The throttle rate, in bytes per second.
const RATE: usize = MIB;
const REASSIGNMENT_RATE: &str = "reassignment.throttled.rate";
/// The minimum duration of the reassignment. The throttle allows a burst of one second's bytes, and
/// charges the last megabyte only after it was sent.
const AT_LEAST: Duration = Duration::from_secs(((COPIED - RATE - MIB) / RATE) as u64);

#[test]
fn a_new_replica_obeys_the_leader_and_follower_throttles() {
    let cluster = Cluster::start(3, options());
    let mut wire = cluster[1].wire();
    for (side, limited) in [("leader", 1), ("follower", 3)] {
        let topic = &format!("of-a-limited-{side}");
        create_filled(&cluster, topic);
        let [rate, replicas] =
            ["rate", "replicas"].map(|what| format!("{side}.replication.throttled.{what}"));
        assert_eq!(alter(&mut wire, ConfigResource::Topic(topic), &replicas, Some("*")), 0);
        let limit = RATE.to_string();
        assert_eq!(alter(&mut wire, ConfigResource::Node(limited), &rate, Some(&limit)), 0);
        let took = add_third_replica(&cluster, topic);
        eprintln!("with a limit at the {side}: {took:?}");
        assert!(took >= AT_LEAST, "with a limit at the {side}: {took:?}");
    }
}

#[test]
fn the_follower_throttle_spares_replicas_that_are_in_sync() {
    let cluster = Cluster::start(3, options());
    let mut wire = cluster[1].wire();
    let rate = "follower.replication.throttled.rate";
    assert_eq!(alter(&mut wire, ConfigResource::EveryNode, rate, Some("1")), 0);
    let topic = NewTopic::on("listed", &[&[1, 2]]);
    topic.set("follower.replication.throttled.replicas", "*").create(&cluster[1]);
    wait_until_in_sync(&cluster, "listed", 2);
    fill(&cluster, "listed");
    assert_eq!(partitions(&cluster[1], "listed").unwrap()[0].isr.len(), 2);
}

#[test]
fn the_reassignment_throttle_limits_only_adding_replicas_and_ends_with_them() {
    let mut cluster = Cluster::start(3, options().set("min.insync.replicas", "1"));
    let set_rate = |cluster: &Cluster, resource, rate: usize| {
        let rate = rate.to_string();
        assert_eq!(alter(&mut cluster[1].wire(), resource, REASSIGNMENT_RATE, Some(&rate)), 0);
    };
    for limited in [1, 3] {
        let (topic, node) = (&format!("limited-at-{limited}"), ConfigResource::Node(limited));
        create_filled(&cluster, topic);
        set_rate(&cluster, node, RATE);
        let took = add_third_replica(&cluster, topic);
        assert!(took >= AT_LEAST, "with a limit at node {limited}: {took:?}");
        assert_eq!(alter(&mut cluster[1].wire(), node, REASSIGNMENT_RATE, None), 0);
    }

    // At one byte a second, the new replica would need weeks. An old one catches up meanwhile.
    create_filled(&cluster, "held");
    set_rate(&cluster, ConfigResource::EveryNode, 1);
    reassign(&mut cluster[1].wire(), "held", &[1, 2, 3]);
    assert!(cluster[2].terminate().success());
    fill(&cluster, "held");
    cluster[2].restart();
    assert!(!partitions(&cluster[1], "held").unwrap()[0].isr.contains(&3));
    set_rate(&cluster, ConfigResource::EveryNode, 1000 * RATE);
    wait_until_in_sync(&cluster, "held", 3);
    cluster[1].wait_for_log(&format!("from=\"{}\" to=\"{}\"", 1000 * RATE, i64::MAX));
}

/// Creates a topic with [`COPIED`] bytes on nodes 1 and 2.
fn create_filled(cluster: &Cluster, topic: &str) {
    NewTopic::on(topic, &[&[1, 2]]).create(&cluster[1]);
    fill(cluster, topic);
    wait_until_in_sync(cluster, topic, 2);
}

fn fill(cluster: &Cluster, topic: &str) {
    let mut wire = cluster[1].wire();
    for _ in 0..COPIED / (MIB / 2) {
        let batch = Batch::new(vec![vec![b'x'; MIB / 2]]).encode().freeze();
        assert_eq!(wire.produce(topic, batch).expect("a response").0, 0);
    }
}

/// Gives a topic a replica on node 3, and returns how long that took.
fn add_third_replica(cluster: &Cluster, topic: &str) -> Duration {
    let began = Instant::now();
    reassign(&mut cluster[1].wire(), topic, &[1, 2, 3]);
    wait_until_in_sync(cluster, topic, 3);
    began.elapsed()
}
