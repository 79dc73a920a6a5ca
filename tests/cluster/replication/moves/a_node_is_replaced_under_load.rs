//! Tests replacing node 1 with a fourth node, using Kafka's own tools, while clients produce.

use std::{collections::BTreeSet, fs};

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    cluster_under_load::{OFFSETS_TOPIC, RATE, Scenario, TOPIC},
    external_programs::{java, run, wait_until},
    groups::{commit, committed, group_coordinated_by},
    machine::expect_jvms,
    producer_load::pause_limit,
    replica_comparison::CompareMode,
    topics::{partitions, wait_until_all},
    wire::Wire,
};

use crate::options;

/// Number of groups that commit an offset before the reassignment. They cover most partitions of
/// the offsets topic.
const GROUPS: i64 = 50;

#[test]
fn a_new_node_takes_the_place_of_another_under_load() {
    expect_jvms(1);
    let scenario = Scenario::start(Cluster::start(3, options()), &pause_limit("5"));
    let mut scenario = scenario.with_java_at_full_size(&[]);
    let _ = group_coordinated_by(&mut scenario.cluster[1].wire(), 1); // creates the offsets topic
    let topics: BTreeSet<&str> = scenario.topics().iter().copied().chain([OFFSETS_TOPIC]).collect();
    at_each_coordinator(&scenario.cluster, |wire, group, offset| {
        commit(wire, group, TOPIC, offset).expect("a response") == 0
    });
    scenario.wait_for_each(RATE / 4);
    let new = scenario.cluster.join(options());
    let plan = scenario.cluster.scratch_path("plan.json");
    fs::write(&plan, plan_without(&scenario.cluster, &topics, 1, new))
        .expect("a place of the test's own");
    let file = plan.to_str().expect("a name of ours");
    let reassign = |what: &str| {
        let arguments = ["--reassignment-json-file", file, what];
        tool("reassign.ReassignPartitionsCommand", &scenario.cluster, &arguments)
    };
    let output_text = reassign("--execute");
    assert!(output_text.contains("Successfully started partition reassignments"), "{output_text}");
    // The tool may read any node's metadata.
    for topic in &topics {
        wait_until_all(&scenario.cluster, topic, "moved from node 1", |it| {
            !it.replicas.contains(&1) && it.isr.len() == 3
        });
    }
    let output_text = reassign("--verify");
    assert!(
        output_text.contains("is completed") && !output_text.contains("still in progress"),
        "{output_text}"
    );
    assert!(scenario.cluster[1].terminate().success());
    let output_text = tool("ClusterTool", &scenario.cluster, &["unregister", "--id", "1"]);
    assert!(output_text.contains("Broker 1 is no longer registered"), "{output_text}");
    scenario.cluster.remove_first();
    scenario.wait_for_each(RATE / 4);
    at_each_coordinator(&scenario.cluster, |wire, group, offset| {
        let found = committed(wire, group, TOPIC);
        found.inspect(|found| assert_eq!(*found, offset, "{group}")).is_some()
    });
    scenario.finish(&[(OFFSETS_TOPIC, CompareMode::Bytes)]);
}

/// For each group and its offset, retries `works` on every node until it succeeds on one.
fn at_each_coordinator(cluster: &Cluster, works: impl Fn(&mut Wire, &str, i64) -> bool) {
    let mut wires: Vec<Wire> = cluster.numbers().map(|node| cluster[node].wire()).collect();
    for offset in 0..GROUPS {
        let group = format!("group-{offset}");
        wait_until(&format!("{group} has a coordinator"), CLUSTER_TIMEOUT, || {
            wires.iter_mut().any(|wire| works(wire, &group, offset))
        });
    }
}

/// Returns the JSON for `kafka-reassign-partitions` that replaces node `old` with `new` in every
/// partition.
fn plan_without(cluster: &Cluster, topics: &BTreeSet<&str>, old: usize, new: usize) -> String {
    let moves = topics.iter().flat_map(|topic| {
        let known = partitions(&cluster[new], topic).expect("a response");
        known.into_iter().enumerate().map(move |(index, partition)| {
            let mut replicas = partition.replicas;
            replicas.iter_mut().filter(|node| **node == old).for_each(|node| *node = new);
            format!(r#"{{"topic":"{topic}","partition":{index},"replicas":{replicas:?}}}"#)
        })
    });
    let moves: Vec<String> = moves.collect();
    format!(r#"{{"version":1,"partitions":[{}]}}"#, moves.join(","))
}

/// Runs one of Kafka's own tools.
fn tool(class: &str, cluster: &Cluster, arguments: &[&str]) -> String {
    let mut command = java("java", &format!("org.apache.kafka.tools.{class}"));
    command.args(arguments).args(["--bootstrap-server", &cluster.bootstrap()]);
    run(command, "")
}
