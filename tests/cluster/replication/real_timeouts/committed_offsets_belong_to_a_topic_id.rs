//! A topic that is deleted and created again has no committed offsets.

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    groups::{commit, committed, coordinator, group_coordinated_by},
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{REPLICAS, options};

const TOPIC: &str = "again";

#[test]
fn a_topic_that_is_created_again_while_the_coordinator_is_paused_has_no_offsets() {
    let mut cluster =
        Cluster::start(3, options().short_sessions().set("offsets.topic.num.partitions", "3"));
    let (controller, paused) = (cluster.leader(), cluster.follower());
    let create =
        |cluster: &Cluster| NewTopic::on(TOPIC, &[&[controller]]).create(&cluster[controller]);
    create(&cluster);
    let mut admin = cluster[controller].wire();
    let group = group_coordinated_by(&mut admin, paused);
    wait_until_in_sync(&cluster, "__consumer_offsets", REPLICAS);
    wait_until("the offset is committed", CLUSTER_TIMEOUT, || {
        commit(&mut cluster[paused].wire(), &group, TOPIC, 900).is_ok_and(|code| code == 0)
    });
    cluster[paused].pause();
    assert_eq!(admin.delete_topic(TOPIC).expect("a response"), 0);
    create(&cluster);
    let mut offset = None;
    wait_until("another node coordinates the group", CLUSTER_TIMEOUT, || {
        let next = coordinator(&mut admin, &group).filter(|node| *node != paused);
        offset = next.and_then(|node| committed(&mut cluster[node].wire(), &group, TOPIC));
        offset.is_some()
    });
    assert_eq!(offset, Some(-1));
}
