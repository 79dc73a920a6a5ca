//! Tests that a cluster refuses to grow beyond its limits, and that each refusal's remedy works.

use std::process::Command;

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{finish, run, tidelog},
    node::{Node, Options},
    status::{wait_for_finding, wait_until_fixed},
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
    cluster[2].wait_for_log(PARTITIONS);
    run(command(&cluster[2], &["config", "set", "cluster.partitions.max=4", "--yes"]), "");
    run(create("second"), "");
}

#[test]
fn the_limit_of_nodes_shows_its_use_and_is_a_problem_only_once_it_refuses_a_node() {
    const USAGE: &str = r#"tidelog_limit_usage_ratio{setting="cluster.nodes.max"}"#;
    const REJECTING: &str = r#"tidelog_limit_rejecting{setting="cluster.nodes.max"}"#;
    let options = Options::default().expect_node_failures().expect_log("cluster.nodes.max");
    let mut cluster = Cluster::new(2, options.clone());
    cluster.spawn();
    cluster.wait_until_ready();
    let flags = format!("-b {}", cluster[1].bootstrap());
    let metrics = |node: &Node| [USAGE, REJECTING].map(|series| node.metric(series).ok());
    let set_limit = |node: &Node, limit: u32| {
        run(command(node, &["config", "set", &format!("cluster.nodes.max={limit}"), "--yes"]), "");
    };
    assert_eq!(metrics(&cluster[1]), [Some(0.02), Some(0.0)]);
    set_limit(&cluster[1], 2);
    assert_eq!(metrics(&cluster[1]), [Some(1.0), Some(0.0)]);
    run(command(&cluster[1], &["status", "--wait"]), "");

    let refused = cluster.add(options);
    cluster[refused].spawn();
    assert!(!cluster[refused].wait_for_exit(CLUSTER_TIMEOUT).success());
    let text = wait_for_finding(&flags, "limit_reached").text;
    assert!(text.contains("rejects new nodes: 2 of 2 are in use (cluster.nodes.max)"), "{text}");
    assert_eq!(metrics(&cluster[1]), [Some(1.0), Some(1.0)]);
    set_limit(&cluster[1], 4);
    wait_until_fixed(&flags, "limit_reached");
    assert_eq!(metrics(&cluster[1]), [Some(0.5), Some(0.0)]);
}
