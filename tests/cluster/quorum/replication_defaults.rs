//! Tests that a cluster with default settings replicates its topics, however it began.

use std::process::Command;

use kafka_protocol::messages::{
    DescribeConfigsRequest, describe_configs_request::DescribeConfigsResource,
};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{run, tidelog, wait_until},
    groups::coordinator,
    node::{Node, Options},
    topics::{NewTopic, partitions, wait_until_all, wait_until_in_sync},
    wire::text,
};

use crate::partition_requests::{produce, record, wait_until_fenced};

const MIN_INSYNC: &str = "min.insync.replicas";
/// Kafka's resource types.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;

#[test]
fn a_new_cluster_has_three_replicas_and_a_minimum_of_two_also_while_a_node_is_down() {
    let options = Options::default().set("offsets.topic.num.partitions", "1");
    let mut cluster = Cluster::start(3, options.expect_node_failures());
    NewTopic::on("pair", &[&[1, 3]]).create(&cluster[1]);
    NewTopic::on("single", &[&[1]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, "pair", 2);
    let mut status = Command::new(tidelog());
    status.args(["status", "-b", &cluster[1].bootstrap()]);
    let status = run(status, "");
    assert!(status.contains("1 topic with a single copy: single\n"), "{status}");

    assert!(cluster[3].terminate().success());
    wait_until_fenced(&cluster, 1, &[3]);
    // A Metadata request creates the topic.
    wait_until_all(&cluster, "orders", "replicated", |it| it.replicas.len() == 3);
    wait_until("the offsets topic is created", CLUSTER_TIMEOUT, || {
        coordinator(&mut cluster[1].wire(), "readers").is_some()
    });
    for topic in ["orders", "pair"] {
        wait_until(&format!("{topic} accepts a write"), CLUSTER_TIMEOUT, || {
            let leader = partitions(&cluster[1], topic).ok().and_then(|known| known[0].leader);
            leader.filter(|leader| *leader != 3).is_some_and(|leader| {
                let response = produce(&mut cluster[leader].wire(), topic, 0, record("kept"));
                response.is_ok_and(|(error_code, _)| error_code == 0)
            })
        });
    }
    let described = [
        (TOPIC, "orders", MIN_INSYNC),
        (TOPIC, "pair", MIN_INSYNC),
        (BROKER, "1", MIN_INSYNC),
        (BROKER, "1", "default.replication.factor"),
    ];
    let values = described.map(|(kind, name, key)| describe(&cluster[1], kind, name, key));
    assert_eq!(values, ["2", "1", "2", "3"]);
}

#[test]
fn a_single_node_that_grows_to_three_gets_the_same_defaults() {
    const FACTOR: &str = "default.replication.factor";
    let mut cluster = Cluster::new(3, Options::default().expect_node_failures());
    let alone = cluster.address(1);
    cluster[1].change(|options| options.set("cluster.seeds", &alone));
    cluster[1].restart();
    wait_until_all(&cluster, "early", "created by a Metadata request", |it| it.replicas == [1]);
    NewTopic::new("explicit", 1, 1).create(&cluster[1]);
    assert_eq!(describe(&cluster[1], BROKER, "1", FACTOR), "1");
    assert!(cluster[1].terminate().success());
    cluster.configure_node(1);
    cluster.restart();
    wait_until_in_sync(&cluster, "early", 3);
    wait_until_in_sync(&cluster, "later", 3);
    wait_until_in_sync(&cluster, "explicit", 1);
    let described =
        [(TOPIC, "early", MIN_INSYNC), (BROKER, "1", MIN_INSYNC), (BROKER, "1", FACTOR)];
    let values = described.map(|(kind, name, key)| describe(&cluster[1], kind, name, key));
    assert_eq!(values, ["2", "2", "3"]);
}

#[test]
fn a_topic_that_grew_onto_a_second_node_shrinks_when_it_is_removed_and_then_grows_again() {
    let mut cluster = Cluster::new(3, Options::default().expect_node_failures());
    let alone = cluster.address(1);
    cluster[1].change(|options| options.set("cluster.seeds", &alone));
    cluster[1].restart();
    wait_until_in_sync(&cluster, "early", 1);
    assert!(cluster[1].terminate().success());
    cluster.configure_node(1);
    cluster[1].restart();
    cluster[2].restart();
    wait_until_in_sync(&cluster, "early", 2);
    cluster[2].kill();
    wait_until_fenced(&cluster, 1, &[2]);

    let mut remove = Command::new(tidelog());
    remove.args(["cluster", "remove", "2", "--yes", "-b", &cluster[1].bootstrap()]);
    let output = run(remove, "");
    assert!(output.contains("removed node 2"), "{output}");
    cluster[3].restart();
    wait_until_all(&cluster, "early", "on nodes 1 and 3", |it| {
        it.isr.len() == 2 && it.isr.contains(&3)
    });
}

#[test]
fn a_minimum_that_changed_in_a_nodes_settings_is_ignored_with_a_warning_that_names_the_command() {
    const COMMAND: &str = "tidelog config set min.insync.replicas=3";
    let options = Options::default().set(MIN_INSYNC, "1").expect_node_failures();
    let mut cluster = Cluster::start(3, options);
    assert!(cluster[2].terminate().success());
    cluster[2].change(|options| options.set(MIN_INSYNC, "3").expect_log(COMMAND));
    cluster[2].restart();
    cluster[2].wait_for_log(COMMAND);
    let log = cluster[2].log();
    assert!(log.iter().any(|line| line.contains("WARN") && line.contains(COMMAND)));
    assert!(!log.iter().any(|line| line.contains("a dynamic setting")), "{log:#?}");
    assert_eq!(describe(&cluster[2], BROKER, "2", MIN_INSYNC), "1");
}

fn describe(node: &Node, kind: i8, name: &str, key: &str) -> String {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(kind)
        .with_resource_name(text(name))
        .with_configuration_keys(Some(vec![text(key)]));
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let mut result = node.wire().call(&request, 4).expect("a response").results.remove(0);
    result.configs.remove(0).value.expect("a value").to_string()
}
