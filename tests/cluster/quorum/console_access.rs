//! Tests that every node's console shows and changes only what its user's ACLs allow.

use std::fs;

use serde_json::{Value, json};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    console::{Console, column},
    external_programs::wait_until,
    http,
    node::{Node, Options},
    status::run_line,
};

/// `alice` may read the topic `open` with the group `shared`. `ops` may describe both, and the
/// cluster. Everything else is for `root` alone.
const FIXTURE: &str = "
    tidelog acl add --user alice --consumer --topic open --group shared
    tidelog acl add --user ops --operation describe --cluster --topic open --group shared
    tidelog topic create open payroll -p 3 -r 3
    for partition in 0 1 2; do
        echo open-value | tidelog produce open -p $partition
        echo payroll-value | tidelog produce payroll -p $partition
    done
    tidelog group reset shared --create -t open -t payroll --to start --yes
    tidelog group reset other --create -t open --to start --yes";
const PAGES: [&str; 19] = [
    "",
    "topics?internal=1",
    "topics/open",
    "topics/open/settings",
    "topics/open/records",
    "topics/open/records/1/0",
    "topics/open/records?format=events",
    "topics/payrol",
    "groups",
    "groups/shared",
    "groups/shared/reset",
    "groups/shared/delete",
    "groups/othe",
    "cluster",
    "cluster/clients",
    "cluster/load",
    "cluster/nodes/2",
    "cluster/transactions",
    "cluster/access",
];

pub fn start_cluster() -> Cluster {
    let users = ["root", "alice", "ops", "nobody"];
    let users = users.map(|name| format!("SCRAM-SHA-256=[name={name},password=secret]"));
    let options = Options::default()
        .arguments(&["serve"])
        .set("admin.metrics.anonymous", "true")
        .set("sasl.enabled.mechanisms", "SCRAM-SHA-256")
        .set("sasl.scram.initial.users", &users.join(" "))
        .set("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer")
        .set("super.users", "User:root")
        .set("console.write", "true");
    let mut cluster =
        Cluster::new(3, options.expect_node_failures().set("cluster.plaintext.allowed", "true"));
    for number in cluster.numbers() {
        let (controller, node) = (cluster.address(number), &mut cluster[number]);
        let listeners = format!("SASL_PLAINTEXT://{},CONTROLLER://{controller}", node.bootstrap());
        let (dir, admin) =
            (node.dir().display().to_string(), format!("127.0.0.1:{}", node.admin_port()));
        node.change(|it| it.set("listeners", &listeners).set("advertised.listeners", &listeners));
        node.change(|it| it.set("log.dirs", &dir).set("admin.listener", &admin));
    }
    cluster.restart();
    for number in cluster.numbers() {
        wait_until("the users exist", CLUSTER_TIMEOUT, || {
            console(&cluster[number], "root").get("").0 == 200
        });
    }
    let (exit, output) = run_line(&format!(
        "set -e; export TIDELOG_COMMAND_CONFIG={} TIDELOG_BOOTSTRAP_SERVERS={} {FIXTURE}",
        command_config(&cluster, "root"),
        cluster.bootstrap()
    ));
    assert_eq!(exit, 0, "{output}");
    cluster
}

/// Writes the file with a user's login, and returns its path.
pub fn command_config(cluster: &Cluster, user: &str) -> String {
    let config = cluster.scratch_path(&format!("{user}.properties"));
    let login = format!(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n\
         sasl.username={user}\nsasl.password=secret"
    );
    fs::write(&config, login).expect("a writable directory");
    config.display().to_string()
}

pub fn console(node: &Node, user: &str) -> Console {
    Console::of(node, &["--user", &format!("{user}:secret")])
}

/// Returns which of some telling texts appear anywhere in a user's pages or their JSON.
fn seen_by(user: &Console) -> Vec<&'static str> {
    let all = PAGES.map(|page| user.get(page).1 + &user.json(page).to_string()).concat();
    let texts = [
        "payroll",
        "\"other\"",
        "other?",
        "open-value",
        "\"nobody\"",
        "retention.ms",
        "\"produce_p99_ms\"",
        "\"__consumer_offsets\"",
    ];
    texts.into_iter().filter(|text| all.contains(text)).collect()
}

#[test]
fn a_user_sees_and_changes_only_what_kafkas_protocol_allows() {
    let cluster = start_cluster();
    let [root, alice, ops] = ["root", "alice", "ops"].map(|user| console(&cluster[1], user));
    let last_lag = |user: &Console| {
        let history = &user.json("groups/shared")["history"];
        let seconds = column(history, "/lag_seconds").pop();
        (column(history, "/lag").pop(), seconds.as_ref().is_some_and(Value::is_number))
    };
    wait_until("the lags are measured", CLUSTER_TIMEOUT, || {
        column(&root.json("groups")["groups"], "/lag") == [3, 6]
            && last_lag(&root) == (Some(json!(6)), true)
&& [&alice, &ops].map(last_lag) == [(Some(json!(3)), true), (Some(json!(3)), false)]
// Describe on the cluster lists all groups, but reveals none of their offsets.
&& column(&ops.json("groups")["groups"], "/lag") == [Value::Null, json!(3)]
    });
    wait_until("only root sees the traffic of the payroll topic", CLUSTER_TIMEOUT, || {
        assert_eq!(root.post("topics/payroll/produce", "value=more").0, 303);
        let is_busy = root.json("")["busiest_topics"].to_string().contains("payroll");
        assert!(!ops.json("").to_string().contains("payroll"));
        is_busy
    });
    assert_eq!(seen_by(&root).len(), 8, "each text is somewhere");
    wait_until("only Describe on the cluster shows other users' load", CLUSTER_TIMEOUT, || {
        assert_eq!(root.post("topics/payroll/produce", "value=more").0, 303);
        let [by_root, by_ops, by_alice] = ["root", "ops", "alice"].map(|user| {
            let (config, servers) = (command_config(&cluster, user), cluster.bootstrap());
            let (_, table) =
                run_line(&format!("tidelog top -b {servers} --command-config {config}"));
            ["User:root ", "User:alice ", "\npayroll "].map(|name| table.contains(name))
        });
        assert!(!by_alice[0] && !alice.get("cluster/load").1.contains("User:root"));
        assert!(!by_ops[2] && !by_alice[2], "only root may describe that topic");
        [by_root, by_ops, by_alice] == [[true; 3], [true, true, false], [false, true, false]]
    });

    for node in cluster.numbers().map(|number| &cluster[number]) {
        let [alice, ops, nobody] = ["alice", "ops", "nobody"].map(|user| console(node, user));
        assert_eq!(nobody.get("").0, 200);
        assert_eq!(seen_by(&nobody), [""; 0]);
        assert_eq!(seen_by(&alice), ["open-value"]);
        assert_eq!(seen_by(&ops), ["\"other\"", "\"nobody\"", "\"produce_p99_ms\""]);
        assert_eq!(column(&alice.json("topics/open/records")["records"], "/offset"), [0; 3]);
        let download = "topics/open/records/download?records=0.0_2.0";
        assert_eq!(
            (alice.get(download).1.matches("open-value").count(), ops.get(download).0),
            (2, 403)
        );
        for page in [
            "topics/payroll",
            "topics/payroll/records",
            "topics/payroll/records/download?records=0.0",
            "topics/absent",
            "groups/other",
        ] {
            assert_eq!(alice.get(page).0, 403, "{page}");
        }
        for (page, form) in [
            ("new-topic", "name=new"),
            ("topics/open/alter", "partitions=4&confirm=1"),
            ("topics/open/delete", "name=open"),
            ("topics/open/produce", "partition=0"),
            ("groups/shared/reset", "topic=payroll&offsets=0.1&confirm=1"),
            ("groups/shared/delete", "confirm=1"),
        ] {
            assert_eq!(alice.post(page, form).0, 403, "{page}");
        }
        for stranger in [Console::of(node, &[]), Console::of(node, &["--user", "root:wrong"])] {
            assert_eq!(stranger.get("").0, 401);
        }
    }
}

#[test]
fn the_console_of_a_node_without_its_cluster_says_what_it_waits_for() {
    let mut cluster = Cluster::new(3, Options::default().expect_node_failures());
    cluster[1].spawn();
    wait_until("the admin port is open", CLUSTER_TIMEOUT, || {
        http::get(cluster[1].admin_port(), "/readyz").is_ok_and(|it| it.1.contains("waiting for"))
    });
    let (status, page) = Console::of(&cluster[1], &[]).get("");
    assert!(status == 503 && page.contains("waiting for the cluster of"), "{page}");
    assert!(page.contains(&cluster.address(2)), "{page}");
    for number in [2, 3] {
        cluster[number].spawn();
    }
    cluster.wait_until_ready();
    wait_until("the console appears", CLUSTER_TIMEOUT, || {
        Console::of(&cluster[1], &[]).get("").0 == 200
    });
}
