//! Tests that nodes catch up after a network partition or a kill, using the produce, catch-up and
//! verify scripts.

use std::process::Output;

use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::Cluster,
    cluster_under_load::{JAVA_TOPIC, OFFSETS_TOPIC},
    external_programs::{finish, python, run},
    java_service::Service,
    network_faults::LinkState,
    replica_comparison::{CompareMode, assert_agree},
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{REPLICAS, options};

const TOPIC: &str = "bulk";
const JAVA_PARTITIONS: [usize; 3] = [0, 1, 2];

#[test]
fn nodes_that_were_cut_off_or_dead_get_every_record() {
    // A node logs this if the network outage lasts two seconds.
    let options =
        options().short_sessions().expect_log("closed a connection to the controller listener");
    let mut cluster = Cluster::start_linked(3, options);
    let brokers = cluster.bootstrap();
    let produce = |records: &str| {
        let mut script = python("scripts/produce_bulk.py");
        script.args(["--bootstrap-server", &brokers, "--topic", TOPIC, "--records", records]);
        run(script, "");
    };
    NewTopic::new(TOPIC, 1, REPLICAS).create(&cluster[1]);
    // Node 3 must know the topic before it is isolated. Otherwise a script that queries node 3
    // tries to create the topic.
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    // Java clients run only at full size, because starting Java takes seconds.
    let mut java = sized(false, true).then(|| start_java(&cluster));

    cluster.links().set_links_of(3, LinkState::Silent);
    produce("50000");
    if let Some(java) = &mut java {
        java.expect_progress(&JAVA_PARTITIONS);
    }
    let early = wait_for_catchup(&brokers, 3, "50000", "0.5");
    assert!(!early.status.success(), "it is cut off: {early:?}");
    cluster.links().set_links_of(3, LinkState::Open);
    let caught_up = wait_for_catchup(&brokers, 3, "50000", "60");
    assert!(caught_up.status.success(), "{caught_up:?}");

    if java.is_some() {
        wait_until_java_is_replicated(&cluster);
    }
    cluster[2].kill();
    produce("30000");
    if let Some(java) = &mut java {
        java.expect_progress(&JAVA_PARTITIONS);
    }
    cluster.restart();
    let caught_up = wait_for_catchup(&brokers, 2, "80000", "60");
    assert!(caught_up.status.success(), "{caught_up:?}");

    let mut verify = python("scripts/verify_consumption.py");
    verify.args(["--bootstrap-server", &brokers, "--topic", TOPIC]);
    let output_text = run(verify, "");
    assert!(output_text.starts_with("consumed 80000 records"), "{output_text}");
    let mut topics = vec![(TOPIC, CompareMode::Bytes)];
    if let Some(java) = java {
        java.finish();
        topics.extend([(JAVA_TOPIC, CompareMode::Bytes), (OFFSETS_TOPIC, CompareMode::Bytes)]);
    }
    assert_agree(&mut cluster, &topics);
}

/// Starts the Java service. Each node leads one of its partitions, so both the isolation and the
/// kill hit a leader.
fn start_java(cluster: &Cluster) -> Service {
    NewTopic::on(JAVA_TOPIC, &[&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]]).create(&cluster[1]);
    // Without `linger.ms`, the producer uses all available CPU time.
    let settings = ["linger.ms=50"];
    let mut java = Service::start_with(&cluster.bootstrap(), JAVA_TOPIC, "service", &settings);
    java.expect_progress(&JAVA_PARTITIONS);
    wait_until_java_is_replicated(cluster);
    java
}

fn wait_until_java_is_replicated(cluster: &Cluster) {
    for topic in [JAVA_TOPIC, OFFSETS_TOPIC] {
        wait_until_in_sync(cluster, topic, REPLICAS);
    }
}

fn wait_for_catchup(brokers: &str, node: usize, records: &str, seconds: &str) -> Output {
    let mut script = python("scripts/wait_for_catchup.py");
    script.args(["--node", &node.to_string(), "--topic", TOPIC, "--expected-offset", records]);
    script.args(["--bootstrap-server", brokers, "--timeout", seconds]);
    finish(script, "")
}
