//! Tests that a new replica catches up no faster than the replication throttle allows (KIP-73).

use std::time::{Duration, Instant};

use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    batch::Batch,
    cluster::Cluster,
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use crate::{long_timeouts, requests::reassign};

const MIB: usize = 1 << 20;
const COPIED: usize = 4 * MIB;
/// The throttle rate, in bytes per second.
const RATE: usize = MIB;
/// The minimum duration of the reassignment. The throttle allows a burst of one second's bytes, and
/// charges the last megabyte only after it was sent.
const AT_LEAST: Duration = Duration::from_secs(((COPIED - RATE - MIB) / RATE) as u64);

#[test]
fn a_new_replica_obeys_the_leader_and_follower_throttles() {
    let cluster = Cluster::start(3, long_timeouts());
    let mut wire = cluster[1].wire();
    for (side, limited) in [("leader", 1), ("follower", 3)] {
        let topic = &format!("of-a-limited-{side}");
        NewTopic::on(topic, &[&[1, 2]]).create(&cluster[1]);
        for _ in 0..COPIED / (MIB / 2) {
            let batch = Batch::new(vec![vec![b'x'; MIB / 2]]).encode().freeze();
            assert_eq!(wire.produce(topic, batch).expect("an answer").0, 0);
        }
        wait_until_in_sync(&cluster, topic, 2);
        let [rate, replicas] =
            ["rate", "replicas"].map(|what| format!("{side}.replication.throttled.{what}"));
        assert_eq!(alter(&mut wire, ConfigResource::Topic(topic), &replicas, Some("*")), 0);
        let limit = RATE.to_string();
        assert_eq!(alter(&mut wire, ConfigResource::Node(limited), &rate, Some(&limit)), 0);
        let began = Instant::now();
        reassign(&mut wire, topic, &[1, 2, 3]);
        wait_until_all(&cluster, topic, "on three nodes", |it| it.isr.len() == 3);
        let took = began.elapsed();
        eprintln!("with a limit at the {side}: {took:?}");
        assert!(took >= AT_LEAST, "with a limit at the {side}: {took:?}");
    }
}
