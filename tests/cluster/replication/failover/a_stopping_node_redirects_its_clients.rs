//! Tests that a stopping node keeps its clients' connections after the handover.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    topics::{NewTopic, wait_until_in_sync},
};

use crate::options;

const TOPIC: &str = "handed-over";
const NOT_LEADER_OR_FOLLOWER: i16 = 6;

#[test]
fn a_connection_stays_open_for_a_second_after_the_handover() {
    let mut cluster = Cluster::start(3, options());
    let (stopping, controller) = (cluster.follower(), cluster.leader());
    NewTopic::on(TOPIC, &[&[stopping, controller]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    let mut client = cluster[stopping].wire();
    let mut last_code = client.list_offset(TOPIC, -1).expect("a response").0;

    // The handover comes after the last request that the node serves as the leader.
    let mut led_at = Instant::now();
    let mut sent_at = led_at;
    cluster[stopping].signal(Signal::TERM);
    while let Ok((code, _)) = client.list_offset(TOPIC, -1) {
        if code == 0 {
            led_at = sent_at;
        }
        (last_code, sent_at) = (code, Instant::now());
        assert!(led_at.elapsed() < CLUSTER_TIMEOUT, "the node doesn't stop");
    }
    assert_eq!(last_code, NOT_LEADER_OR_FOLLOWER);
    assert!(led_at.elapsed() >= Duration::from_secs(1), "closed after {:?}", led_at.elapsed());
    assert!(cluster[stopping].wait_for_exit(CLUSTER_TIMEOUT).success());
}
