//! Tests that a cluster refuses to grow beyond its limits, and that each refusal's remedy works.

use std::process::Command;

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{finish, run, tidelog},
    node::{Node, Options},
    topics::partitions,
};

fn command(node: &Node, arguments: &[&str]) -> Command {
    let mut command = Command::new(tidelog());
    command.args(arguments).args(["-b", &node.bootstrap()]);
    command
}

#[test]
fn a_refusal_names_the_limit_and_the_command_that_raises_it_without_a_restart() {
    const NODES: &str = "tidelog config set cluster.nodes.max=N";
    const PARTITIONS: &str = "tidelog config set cluster.partitions.max=N";
    let options = Options::default().set("cluster.nodes.max", "1");
    let options = options.set("cluster.partitions.max", "2").expect_node_failures();
    let mut cluster = Cluster::new(2, options.expect_log(NODES).expect_log(PARTITIONS));
    cluster.spawn();
    cluster[1].wait_until_ready();
    assert!(!cluster[2].wait_for_exit(CLUSTER_TIMEOUT).success());
    assert!(cluster[2].log_text().contains(NODES), "{}", cluster[2].log_text());
    run(command(&cluster[1], &["config", "set", "cluster.nodes.max=2", "--yes"]), "");
    cluster[2].restart();

    let create = |name| command(&cluster[2], &["topic", "create", name, "--partitions", "2"]);
    run(create("first"), "");
    let refusal = String::from_utf8(finish(create("second"), "").stderr).unwrap();
    assert!(refusal.contains("limit of 2") && refusal.contains(PARTITIONS), "{refusal}");
    let refusal = partitions(&cluster[2], "automatic").unwrap_err();
    assert_eq!(refusal.to_string(), "automatic: error 44");
    cluster[1].wait_for_log(PARTITIONS);
    run(command(&cluster[2], &["config", "set", "cluster.partitions.max=4", "--yes"]), "");
    run(create("second"), "");
}
