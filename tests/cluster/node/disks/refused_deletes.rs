//! Tests restores and sweeps in a bucket that refuses or throttles deletes.

use tidelog_tests::{
    external_programs::wait_until,
    node::{NODE_TIMEOUT, Node, Options},
    status::{wait_for_finding, wait_for_findings},
    store_server::{CloudServer, StoreServer},
    tiered_log::STORE_FAILED,
};

use crate::disks::tiered_storage_reports::run;

/// Starts a node that has backed up the topic `t`, in a bucket that locks these keys.
fn with_locked(pattern: &str) -> (CloudServer, Node) {
    let server = CloudServer::google();
    server.set_rule("locked", pattern);
    let options = Options::default().set("backup.enable", "true").expect_log(STORE_FAILED);
    let node = Node::start(server.configure(options));
    run(&node, "seq 3 | tidelog produce t --create; tidelog backup create");
    (server, node)
}

fn count(server: &CloudServer, part: &str) -> usize {
    server.keys().iter().filter(|key| key.contains(part)).count()
}

#[test]
fn a_throttled_key_is_deleted_beside_a_locked_one() {
    let (server, node) = with_locked("copied$");
    server.set_rule("throttled", "written$");
    run(&node, "tidelog backup check || true");
    assert_eq!(["copied", "written"].map(|it| count(&server, it)), [1, 0]);
}

#[test]
fn restores_end_and_release_their_holds_under_a_retention_policy() {
    let (_server, node) = with_locked(".");
    for name in ["first", "second"] {
        run(&node, &format!("tidelog topic restore t --as {name} --yes"));
        assert_eq!(run(&node, &format!("tidelog consume {name} 2>/dev/null")), "1\n2\n3\n");
    }
    assert!(!run(&node, "tidelog backup check; tidelog backup list").contains("restore-"));
}

#[test]
#[ignore = "slow"]
fn the_sweep_passes_locked_objects_and_keeps_what_a_locked_restore_point_needs() {
    let (server, node) = with_locked(".");
    let point = run(&node, "tidelog backup create -o json");
    let time_ms = &serde_json::from_str::<serde_json::Value>(&point).unwrap()["time_ms"];
    server.set_rule("locked", &format!("/points/|/holds/|_{time_ms}_"));
    run(&node, "seq 3 | tidelog produce u --create; tidelog topic delete t u --yes");
    let packs = Vec::from_iter(server.keys().into_iter().filter(|key| key.ends_with(".pack")));
    run(&node, "tidelog config set backup.retention.ms=2000 backup.interval.ms=1000 --yes");
    wait_until("a pack goes", NODE_TIMEOUT, || packs.iter().any(|it| count(&server, it) == 0));
    let flags = format!("-b {}", node.bootstrap());
    assert!(wait_for_finding(&flags, "remote_sweep_failing").text.contains("retention policy"));
    run(
        &node,
        &format!("tidelog topic restore t --at @{time_ms} --yes; tidelog topic delete t -y"),
    );

    server.set_rule("locked", "^$");
    wait_until("the released hold goes", NODE_TIMEOUT, || count(&server, "restore-") == 0);
    wait_for_findings(&flags, <[_]>::is_empty);
}
