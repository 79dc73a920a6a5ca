//! Tests what a node tells a client that keeps producing to it although another node leads.

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    topics::{NewTopic, partitions_by, wait_until_in_sync},
    wire::Wire,
};

use crate::{
    REPLICAS, options,
    requests::{connect, write},
};

const TOPIC: &str = "orders";
const NOT_LEADER_OR_FOLLOWER: i16 = 6;

#[test]
fn only_that_connection_of_librdkafka_sees_the_partition_without_a_leader_and_only_once() {
    let cluster = Cluster::start(REPLICAS, options().keep_leaders());
    NewTopic::on(TOPIC, &[&[1, 2], &[1, 2]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    let [mut java, mut stuck, mut bystander] =
        ["apache-kafka-java", "librdkafka", "librdkafka"].map(|name| connect(&cluster[2], name));

    let mut shown = Vec::new();
    wait_until("the node hides the leader", CLUSTER_TIMEOUT, || {
        for producer in [&mut java, &mut stuck] {
            assert_eq!(write(producer, TOPIC, 1, -1), Some(NOT_LEADER_OR_FOLLOWER));
        }
        for other in [&mut java, &mut bystander] {
            assert_eq!(leaders(other), [Some(1), Some(1)]);
        }
        shown = leaders(&mut stuck);
        shown != [Some(1), Some(1)]
    });
    assert_eq!(shown, [Some(1), None]);
    assert_eq!(leaders(&mut stuck), [Some(1), Some(1)]);
}

fn leaders(wire: &mut Wire) -> Vec<Option<usize>> {
    let partitions = partitions_by(wire, TOPIC).expect("a response");
    partitions.iter().map(|partition| partition.leader).collect()
}
