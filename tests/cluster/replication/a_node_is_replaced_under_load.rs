//! A fourth node takes the place of the first, with Kafka's own tools, while clients write.

use std::{collections::BTreeSet, fs};

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    full_run::pause_limit,
    groups::{commit, committed, group_at},
    programs::{java, run, wait_until},
    replicas::Common,
    topics::partitions,
    wire::Wire,
};

use crate::{
    options,
    scene::{OFFSETS_TOPIC, RATE, Scene, TOPIC},
};

/// Groups that commit an offset before the move: they fill most partitions of the offsets topic.
const GROUPS: i64 = 50;

#[test]
fn a_new_node_takes_the_place_of_another_under_load() {
    let scene = Scene::start(Cluster::start(3, options()), &pause_limit("5"));
    let mut scene = scene.with_java_at_full_size(&[]);
    let _ = group_at(&mut scene.cluster[1].wire(), 1); // which has the offsets topic made
    let topics: BTreeSet<&str> = scene.topics().iter().copied().chain([OFFSETS_TOPIC]).collect();
    at_each_coordinator(&scene.cluster, |wire, group, offset| {
        commit(wire, group, TOPIC, offset).expect("an answer") == 0
    });
    scene.wait_for_each(RATE / 4);
    let new = scene.cluster.join(options());
    let plan = scene.cluster.beside("plan.json");
    fs::write(&plan, plan_without(&scene.cluster, &topics, 1, new))
        .expect("a place of the test's own");
    let file = plan.to_str().expect("a name of ours");
    let reassign = |what: &str| {
        let arguments = ["--reassignment-json-file", file, what];
        tool("reassign.ReassignPartitionsCommand", &scene.cluster, &arguments)
    };
    let said = reassign("--execute");
    assert!(said.contains("Successfully started partition reassignments"), "{said}");
    wait_until("node 1 is empty", PATIENCE, || {
        let known = |topic: &&str| partitions(&scene.cluster[new], topic).expect("an answer");
        let mut known = topics.iter().flat_map(known);
        known.all(|it| !it.replicas.contains(&1) && it.isr.len() == 3)
    });
    let said = reassign("--verify");
    assert!(said.contains("is completed") && !said.contains("still in progress"), "{said}");
    assert!(scene.cluster[1].terminate().success());
    let said = tool("ClusterTool", &scene.cluster, &["unregister", "--id", "1"]);
    assert!(said.contains("Broker 1 is no longer registered"), "{said}");
    scene.cluster.remove_first();
    scene.wait_for_each(RATE / 4);
    at_each_coordinator(&scene.cluster, |wire, group, offset| {
        let found = committed(wire, group, TOPIC);
        found.inspect(|found| assert_eq!(*found, offset, "{group}")).is_some()
    });
    scene.finish(&[(OFFSETS_TOPIC, Common::Bytes)]);
}

/// Tries something with each group and its offset at one node after the other, until it works.
fn at_each_coordinator(cluster: &Cluster, works: impl Fn(&mut Wire, &str, i64) -> bool) {
    let mut wires: Vec<Wire> = cluster.numbers().map(|node| cluster[node].wire()).collect();
    for offset in 0..GROUPS {
        let group = format!("group-{offset}");
        wait_until(&format!("{group} has a coordinator"), PATIENCE, || {
            wires.iter_mut().any(|wire| works(wire, &group, offset))
        });
    }
}

/// Each partition's replicas, with one node for another, as Kafka's tool wants to be told.
fn plan_without(cluster: &Cluster, topics: &BTreeSet<&str>, old: usize, new: usize) -> String {
    let moves = topics.iter().flat_map(|topic| {
        let known = partitions(&cluster[new], topic).expect("an answer");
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
