//! Tests that nodes that all get SIGTERM at the same time don't wait for one another.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tidelog_testkit::check_speed;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    topics::NewTopic,
};

use crate::options;

const STOPS_WITHIN: Duration = Duration::from_secs(10);
const HANDOVER_TIMED_OUT: &str = "controlled shutdown timed out";

#[test]
fn all_nodes_stop_promptly_when_they_are_signalled_at_once() {
    let mut cluster = Cluster::new(3, options());
    for node in cluster.numbers() {
        cluster[node].change(|options| options.env("TIDELOG_LOG", "info,tidelog_broker=debug"));
    }
    cluster.restart();
    for (topic, replicas) in [("three", 3), ("one", 1)] {
        NewTopic::new(topic, 3, replicas).create(&cluster[1]);
        let signalled = Instant::now();
        for node in cluster.numbers() {
            cluster[node].signal(Signal::TERM);
        }
        for node in cluster.numbers() {
            let status = cluster[node].wait_for_exit(CLUSTER_TIMEOUT);
            assert!(status.success(), "{status}");
            assert!(!cluster[node].log_text().contains(HANDOVER_TIMED_OUT), "node {node} waited");
        }
        check_speed(
            &format!("the stop with {replicas} replicas"),
            signalled.elapsed(),
            STOPS_WITHIN,
        );
        cluster.restart();
    }
}
