//! Tests a rolling restart, in which each node restarts as soon as the previous one reports ready.

use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::Cluster,
    cluster_under_load::{Scenario, TOPIC},
    producer_load::pause_limit,
    topics::{partitions, wait_until_all},
};

use crate::options;

/// The longest pause in writes, in seconds. Leadership moves at once, but librdkafka refreshes
/// metadata only once a second, and sometimes needs two refreshes.
const PAUSE_MAX: &str = "4";

#[test]
fn a_rolling_restart_that_waits_for_readiness_fails_no_write_and_ends_with_even_leaders() {
    let mut scenario =
        Scenario::start(Cluster::start(3, options().real_timeouts()), &pause_limit(PAUSE_MAX));
    for _ in 0..sized(1, 2) {
        for node in scenario.cluster.numbers() {
            assert!(scenario.cluster[node].terminate().success());
            scenario.cluster[node].restart();
            let known = partitions(&scenario.cluster[node], TOPIC).expect("a response");
            assert!(
                known.iter().all(|partition| partition.isr.contains(&node)),
                "node {node} is ready and not in sync: {known:?}"
            );
        }
    }
    wait_until_all(&scenario.cluster, TOPIC, "led by their preferred leaders", |partition| {
        partition.leader == Some(partition.replicas[0])
    });
    scenario.load.wait_for_each(10);
    scenario.finish(&[]);
}
