//! Nodes that are all told to stop don't wait for one another.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tidelog_tests::{cluster::Cluster, topics::NewTopic};

use crate::options;

const STOPS_WITHIN: Duration = Duration::from_secs(10);

#[test]
fn all_nodes_stop_by_themselves_when_they_are_told_at_once() {
    let mut cluster = Cluster::start(3, options());
    for (topic, replicas) in [("three", 3), ("one", 1)] {
        NewTopic::new(topic, 3, replicas).create(&cluster[1]);
        let told = Instant::now();
        for node in cluster.numbers() {
            cluster[node].signal(Signal::TERM);
        }
        for node in cluster.numbers() {
            let status = cluster[node].wait_for_exit(STOPS_WITHIN);
            assert!(status.success(), "{status}");
        }
        let took = told.elapsed();
        assert!(took < STOPS_WITHIN, "they took {took:?}");
        eprintln!("all stopped after {took:?}, with {replicas} replicas at last");
        cluster.restart();
    }
}
