//! Tests that groups created on a single node survive its failure once other nodes have joined.

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    groups::{await_coordinator, commit, committed},
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{REPLICAS, options};

const TOPIC: &str = "read";
const GROUP: &str = "readers";

#[test]
fn offsets_of_a_former_single_node_outlive_it() {
    let mut cluster = Cluster::new(3, options());
    let alone = cluster.address(1);
    cluster[1].change(|options| options.set("cluster.seeds", &alone));
    cluster[1].restart();
    NewTopic::new(TOPIC, 1, 1).create(&cluster[1]);
    let mut wire = cluster[1].wire();
    await_coordinator(&mut wire, TOPIC);
    assert_eq!(commit(&mut wire, GROUP, TOPIC, 7).expect("a response"), 0);
    // Grow the single node into a cluster, as the documentation on clusters describes.
    assert!(cluster[1].terminate().success());
    cluster.configure_node(1);
    cluster.restart();
    wait_until_in_sync(&cluster, "__consumer_offsets", REPLICAS);
    cluster[1].kill();
    assert_group_survives(&cluster, 7, 8);
    cluster.restart();
}

/// Asserts that a surviving node coordinates the group, has the `known` offset, and accepts a
/// commit of `next`.
fn assert_group_survives(cluster: &Cluster, known: i64, next: i64) {
    let mut coordinator = None;
    wait_until("the group has a coordinator", CLUSTER_TIMEOUT, || {
        let running = cluster.numbers().filter(|node| cluster[*node].is_running());
        coordinator = running.map(|node| cluster[node].wire()).find_map(|mut wire| {
            let found = committed(&mut wire, GROUP, TOPIC);
            found.map(|offset| (wire, offset))
        });
        coordinator.is_some()
    });
    let (mut wire, offset) = coordinator.expect("it was waited for");
    assert_eq!(offset, known);
    assert_eq!(commit(&mut wire, GROUP, TOPIC, next).expect("a response"), 0);
    assert_eq!(committed(&mut wire, GROUP, TOPIC), Some(next));
}
