//! Tests that the controller removes a node by itself, running or dead, and that it stays removed.

use kafka_protocol::messages::{
    DescribeConfigsRequest, describe_configs_request::DescribeConfigsResource,
};
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    groups::{commit, committed, coordinator},
    node::Node,
    topics::{NewTopic, partitions, wait_until_all, wait_until_in_sync},
    wire::text,
};

use crate::{faults::WIPED_NODE_LOGS, options, requests::write_at};

const DECOMMISSION: &str = "broker.decommission.enable";
const OFFSETS: &str = "__consumer_offsets";
const TOPIC: &str = "kept";
const PARTITIONS: usize = 4;
const GROUP: &str = "readers";
const BROKER_RESOURCE: i8 = 4;
const STAYS_OUT: &str = "was removed from the cluster, so its data directory can't be used again";

#[test]
fn the_controller_removes_its_own_node_and_then_a_dead_one() {
    let options = options().set("offsets.topic.num.partitions", "4").expect_log(STAYS_OUT);
    let options = WIPED_NODE_LOGS.iter().fold(options, |options, line| options.expect_log(line));
    let mut cluster = Cluster::start(4, options);
    let mut nodes = Vec::from_iter(cluster.numbers());
    NewTopic::new(TOPIC, PARTITIONS, 2).create(&cluster[1]);
    (0..PARTITIONS).for_each(|partition| write_at(&cluster, &nodes, TOPIC, partition));
    wait_until("an offset is committed", CLUSTER_TIMEOUT, || {
        let node = coordinator(&mut cluster[1].wire(), GROUP);
        node.is_some_and(|it| commit(&mut cluster[it].wire(), GROUP, TOPIC, 1).unwrap() == 0)
    });

    let controller = cluster.leader();
    nodes.retain(|node| *node != controller);
    decommission(&cluster[nodes[0]], controller);
    NewTopic::new("meanwhile", PARTITIONS, 2).create(&cluster[nodes[0]]);
    assert!(cluster[controller].wait_for_exit(CLUSTER_TIMEOUT).success());
    cluster[controller].wait_for_log("stopping: this node was removed from the cluster");
    wait_for_members(&cluster, &nodes, 3.0);
    assert_stays_out(&mut cluster[controller]);

    let controller = cluster.leader();
    let dead = nodes.remove(nodes.iter().position(|node| *node != controller).unwrap());
    NewTopic::on("only-copy", &[&[dead]]).create(&cluster[controller]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    cluster[dead].kill();
    decommission(&cluster[controller], dead);
    assert_eq!(described(&cluster[controller], dead).as_deref(), Some("true"));
    for topic in [TOPIC, "meanwhile", OFFSETS] {
        wait_until_all(&cluster, topic, "moved", |it| it.isr.len() == 2 && it.replicas.len() == 2);
        wait_until_all(&cluster, topic, "off the dead node", |it| !it.replicas.contains(&dead));
    }
    assert_eq!(partitions(&cluster[controller], "only-copy").unwrap()[0].replicas, [dead]);
    assert_eq!(cluster[controller].wire().delete_topic("only-copy").unwrap(), 0);
    wait_for_members(&cluster, &nodes, 1.0);
    assert_stays_out(&mut cluster[dead]);
    assert_eq!(described(&cluster[controller], dead), None);

    (0..PARTITIONS).for_each(|partition| write_at(&cluster, &nodes, TOPIC, partition));
    wait_until("the group has its offset", CLUSTER_TIMEOUT, || {
        nodes.iter().any(|it| committed(&mut cluster[*it].wire(), GROUP, TOPIC) == Some(1))
    });
    cluster[dead].wipe();
    cluster[dead].restart();
    wait_until_in_sync(&cluster, OFFSETS, 3);
    assert_eq!(described(&cluster[controller], dead).as_deref(), Some("false"));
}

fn decommission(via: &Node, node: usize) {
    assert_eq!(alter(&mut via.wire(), ConfigResource::Node(node), DECOMMISSION, Some("true")), 0);
}

/// Returns a node's `broker.decommission.enable`, as another node describes it.
fn described(via: &Node, node: usize) -> Option<String> {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(BROKER_RESOURCE)
        .with_resource_name(text(&node.to_string()))
        .with_configuration_keys(Some(vec![text(DECOMMISSION)]));
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let response = via.wire().call(&request, 4).expect("a response");
    Some(response.results[0].configs.first()?.value.as_ref()?.to_string())
}

/// Waits until the metadata quorum has only these nodes, with this many voters.
fn wait_for_members(cluster: &Cluster, nodes: &[usize], voters: f64) {
    let expected = [Some(voters), Some(nodes.len() as f64 - voters)];
    wait_until("the node has left the quorum", CLUSTER_TIMEOUT, || {
        nodes.iter().all(|node| {
            let count = |kind| cluster[*node].metric(&format!("tidelog_raft_{kind}")).ok();
            ["voters", "learners"].map(count) == expected
        })
    });
}

/// Starts a removed node again, as a supervisor would.
fn assert_stays_out(node: &mut Node) {
    node.spawn();
    assert_eq!(node.wait_for_exit(CLUSTER_TIMEOUT).code(), Some(1));
    node.wait_for_log(STAYS_OUT);
}
