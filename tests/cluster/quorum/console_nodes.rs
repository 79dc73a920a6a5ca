//! Tests that the console and `status` say only what is true of the nodes and the cluster.

use serde_json::{Value, json};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    console::{Console, column},
    external_programs::wait_until,
    node::Options,
    status::{run_line, succeed, unwrapped, wait_for_finding},
};

use crate::console_access::{command_config, console, start_cluster};

#[track_caller]
fn assert_has(page: &str, present: &[&str], absent: &[&str]) {
    for text in present {
        assert!(page.contains(text), "no {text:?} in {page}");
    }
    for text in absent {
        assert!(!page.contains(text), "{text:?} in {page}");
    }
}

#[test]
fn the_pages_follow_nodes_that_stop_and_restart() {
    let mut cluster = Cluster::start(3, Options::default().expect_node_failures());
    let flags = format!("-b {}", cluster[1].bootstrap());
    succeed(&format!(
        "set -e; tidelog topic create t -p 3 -r 3 {flags}
         tidelog group reset g --create -t t --to start --yes {flags}"
    ));
    let user = Console::of(&cluster[1], &[]);
    let missing = || column(&user.json("")["traffic"], "/missing_nodes");
    wait_until("all nodes have a sample", CLUSTER_TIMEOUT, || missing().contains(&json!([])));

    let url = |node: usize| format!("http://127.0.0.1:{}/console/", cluster[node].admin_port());
    let link = |node| format!("<a class=\"other-console\" href=\"{}\">", url(node));
    assert_has(&user.get("").1, &[&link(2), &link(3), " used, "], &[&link(1)]);
    let node = &user.json("cluster/nodes/2")["node"];
    let bytes = |key: &str| node[key].as_u64().unwrap_or_else(|| panic!("no {key}: {node}"));
    assert_eq!(bytes("used_bytes") + bytes("free_bytes"), bytes("total_bytes"));

    cluster[3].kill();
    let text = wait_for_finding(&flags, "under_replicated").text;
    assert!(text.starts_with("3 partitions and 50 internal partitions under-"), "{text}");
    let counts = "1 topic with 3 partitions, plus 50 internal partitions";
    assert_has(&user.get("").1, &[counts, "Node 3 at", "without node 3"], &["Broker 3"]);

    cluster[3].restart();
    wait_until("the restarted node has a sample", CLUSTER_TIMEOUT, || {
        missing().last() == Some(&json!([]))
    });
    assert!(missing().contains(&json!([3])), "its earlier samples are lost");
    // Node 2 has missed the first sample too if it was still starting then.
    let was_late = missing().contains(&json!([2, 3]));
    let note = format!("lack the samples of {}.", if was_late { "nodes 2, 3" } else { "node 3" });
    assert_has(&user.get("").1, &["line c0 dashed", &note], &[]);

    // Without a controller, the metadata keeps listing a dead node as leader and as in sync.
    wait_until("all replicas are in sync", CLUSTER_TIMEOUT, || {
        user.json("")["status"]["well"] == true
    });
    cluster[2].kill();
    cluster[3].kill();
    wait_for_finding(&flags, "majority_lost");
    let (status, page) = user.get("cluster/nodes/2");
    assert_eq!(status, 200, "{page}");
    let untrue = [">leader<", ">follower<", "in sync", "No samples yet"];
    assert_has(&page, &["Node 2 at", " is down:", "start it again", ">offline<"], &untrue);
}

#[test]
fn a_user_with_few_rights_gets_dashes_and_only_the_tabs_that_work() {
    let cluster = start_cluster();
    let [root, ops, nobody] = ["root", "ops", "nobody"].map(|user| console(&cluster[1], user));
    let replicas = |user: &Console, key: &str| column(&user.json("")["status"]["brokers"], key);
    assert_eq!(replicas(&root, "/replicas"), [56; 3]);
    assert_eq!(replicas(&ops, "/replicas"), [Value::Null, Value::Null, Value::Null]);
    assert_eq!(replicas(&ops, "/replicas_at_least"), [3; 3]);

    let (status, page) = nobody.get("cluster");
    assert_eq!(status, 200, "{page}");
    let hidden = ["/cluster/clients", "/cluster/access"];
    assert_has(&page, &["/cluster/nodes/3", "/cluster/load"], &hidden);
    for page in ["cluster/load", "cluster/transactions"] {
        assert_has(&nobody.get(page).1, &["/cluster/load"], &hidden);
        assert_has(&ops.get(page).1, &hidden, &[]);
    }

    let flags = |user| {
        format!("-b {} --command-config {}", cluster.bootstrap(), command_config(&cluster, user))
    };
    let grant = "tidelog acl add --user nobody --operation describe --cluster";
    succeed(&format!("{grant} {}", flags("root")));
    wait_until("the right applies", CLUSTER_TIMEOUT, || nobody.get("cluster/clients").0 == 200);
    assert_eq!(replicas(&nobody, "/leaders_hidden"), [true; 3]);
    assert_has(&nobody.get("").1, &["You lack the right to see this"], &["No traffic"]);
    let text = unwrapped(&run_line(&format!("tidelog status {}", flags("nobody"))).1);
    assert_has(&text, &[" free        -         -\n", "only what this user may describe"], &[]);

    assert_eq!(root.json("cluster/access")["super_users"], json!(["User:root"]));
    assert_has(&root.get("cluster/access").1, &["no ACL applies: <bdi>User:root"], &[]);
    assert_has(&ops.get("cluster/access").1, &["you need DescribeConfigs"], &["no super users"]);
}
