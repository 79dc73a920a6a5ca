//! Tests a topic policy on several nodes: whose defaults it judges, and previews of moves.

use tidelog_tests::{cluster::Cluster, mirror::Commands, node::Options};

#[test]
fn the_defaults_of_every_broker_count_and_those_of_a_controller_do_not() {
    let with_role = |role| Options::default().expect_node_failures().set("process.roles", role);
    let mut cluster = Cluster::start(1, with_role("controller").set("log.retention.bytes", "1"));
    cluster.join(with_role("broker"));
    cluster.join(with_role("broker").set("log.retention.hours", "-1"));
    let commands = Commands(cluster[2].bootstrap());
    let policy = set_policy(r"retention.ms = ..604800000\nretention.bytes = 2..");
    commands.succeed(&["tidelog topic create old -r 2", &policy]);
    for (line, exit, text) in [
        ("topic create t -r 1 -c retention.bytes=2", 1, "retention.ms is -1"),
        ("topic create t -r 1 -c retention.ms=604800000", 0, ""),
        ("topic alter t --unset retention.ms --yes", 1, "retention.ms is -1"),
        ("topic alter old -c max.message.bytes=5000 --yes", 0, ""),
        ("topic alter old -c retention.ms=-1 --yes", 1, "retention.ms is -1"),
        ("topic policy check", 5, "1 violation in the 2 topics"),
        ("config set log.retention.ms=604800000 --node 3 --yes", 0, ""),
        ("topic create u -r 1", 0, ""),
    ] {
        commands.check(&format!("tidelog {line}"), exit, text);
    }
}

#[test]
fn a_preview_of_moves_reports_a_violation_and_moves_nothing() {
    let cluster = Cluster::start(3, Options::default());
    let commands = Commands(cluster[cluster.follower()].bootstrap());
    let policy = set_policy(r"replicas = 2..\n[safe]\nmin.insync.replicas = 2");
    commands.succeed(&[&policy, "tidelog topic create safe t -r 3"]);
    for (line, exit, text) in [
        ("alter t --replicas 1 --dry-run", 1, "replicas is 1"),
        ("move t -p 0 --to 1 --dry-run", 1, "replicas is 1"),
        ("alter safe t --replicas 2 --yes", 1, "safe: min.insync.replicas is 1"),
        ("alter t --replicas 2 --dry-run", 0, ""),
        ("alter t --replicas 3 --yes", 0, "has 3 replicas already"),
        ("alter t --replicas 2 --yes", 0, "finished 1 move"),
    ] {
        commands.check(&format!("tidelog topic {line}"), exit, text);
    }
}

fn set_policy(rules: &str) -> String {
    format!(r"printf '[*]\n{rules}' | tidelog topic policy set /dev/stdin --yes")
}
