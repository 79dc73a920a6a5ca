//! Groups that began on a single node don't depend on it once others have joined.

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    groups::{await_coordinator, commit, committed},
    programs::wait_until,
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{REPLICAS, short_sessions};

const TOPIC: &str = "read";
const GROUP: &str = "readers";

#[test]
fn offsets_of_a_former_single_node_outlive_it() {
    let mut cluster = Cluster::new(3, short_sessions());
    let alone = cluster.address(1);
    cluster[1].change(|options| options.set("cluster.seeds", &alone));
    cluster[1].restart();
    NewTopic::new(TOPIC, 1, 1).create(&cluster[1]);
    let mut wire = cluster[1].wire();
    await_coordinator(&mut wire, TOPIC);
    assert_eq!(commit(&mut wire, GROUP, TOPIC, 7).expect("an answer"), 0);
    // As the page about clusters says.
    assert!(cluster[1].terminate().success());
    cluster.introduce(1);
    cluster.restart();
    wait_until_in_sync(&cluster, "__consumer_offsets", REPLICAS);
    cluster[1].kill();
    goes_on(&cluster, 7, 8);
    cluster.restart();
}

/// Some node that is left looks after the group, and knows what was committed.
fn goes_on(cluster: &Cluster, known: i64, next: i64) {
    let mut coordinator = None;
    wait_until("the group has a coordinator", PATIENCE, || {
        let running = cluster.numbers().filter(|node| cluster[*node].is_running());
        coordinator = running.map(|node| cluster[node].wire()).find_map(|mut wire| {
            let found = committed(&mut wire, GROUP, TOPIC);
            found.map(|offset| (wire, offset))
        });
        coordinator.is_some()
    });
    let (mut wire, offset) = coordinator.expect("it was waited for");
    assert_eq!(offset, known);
    assert_eq!(commit(&mut wire, GROUP, TOPIC, next).expect("an answer"), 0);
    assert_eq!(committed(&mut wire, GROUP, TOPIC), Some(next));
}
