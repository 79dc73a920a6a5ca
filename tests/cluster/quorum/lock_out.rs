//! The operator socket of any node ends a lock-out, without a restart.

use std::{fs, process::Command};

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{finish, tidelog, wait_until},
    node::{Options, STANDARD_AUTHORIZER},
};

/// Runs a command, and returns its exit code and its output on both streams.
fn run(servers: &str, line: &str) -> (Option<i32>, String) {
    let mut command = Command::new(tidelog());
    command.args(line.split(' ')).args(["-b", servers]);
    let output = finish(command, "");
    (
        output.status.code(),
        String::from_utf8([output.stdout, output.stderr].concat()).expect("text"),
    )
}

#[test]
fn the_operator_socket_ends_a_deny_for_all_in_a_cluster_without_super_users() {
    let options = Options::default()
        .expect_node_failures()
        .set("cluster.plaintext.allowed", "true")
        .set("authorizer.class.name", STANDARD_AUTHORIZER)
        .set("allow.everyone.if.no.acl.found", "true");
    let cluster = Cluster::start(3, options);
    let deny_all = "--deny --user * --operation all --cluster --topic * --group *";
    let wait_for_all_nodes = |line: &str, expected: &str| {
        for number in cluster.numbers() {
            let holds = || run(&cluster[number].bootstrap(), line).1.contains(expected);
            wait_until(&format!("{line} on node {number}: {expected}"), CLUSTER_TIMEOUT, holds);
        }
    };
    // A follower forwards the operator's request, and the controller executes it itself.
    for number in [cluster.follower(), cluster.leader()] {
        let (code, output) = run(&cluster.bootstrap(), &format!("acl add {deny_all}"));
        assert_eq!(code, Some(0), "{output}");
        wait_for_all_nodes("acl list", "CLUSTER_AUTHORIZATION_FAILED");
        wait_for_all_nodes(
            "acl add -u * --operation all --cluster",
            "CLUSTER_AUTHORIZATION_FAILED",
        );

        let socket = format!("unix:{}", cluster[number].dir().display());
        let (_, why) = run(&socket, "acl why");
        assert!(why.contains("Deny User:* from * to All Cluster kafka-cluster"), "{why}");
        let (code, output) = run(&socket, &format!("acl delete --yes {deny_all}"));
        assert_eq!(code, Some(0), "{output}");
        wait_for_all_nodes("acl list", "no ACL;");
    }
    // Each node has refused a listing, and the controller the forwarded changes.
    let (code, why) = run(&cluster.bootstrap(), "acl why");
    assert_eq!((code, why.matches("now allowed").count()), (Some(0), 2), "{why}");
    let deletions = || {
        let path = |number: usize| cluster[number].dir().join("audit/changes.log");
        let logs: String = cluster.numbers().flat_map(|it| fs::read_to_string(path(it))).collect();
        logs.matches(r#""principal":"Operator:socket","api":"DeleteAcls""#).count()
    };
    wait_until("every deleted ACL is audited once", CLUSTER_TIMEOUT, || deletions() == 6);
}
