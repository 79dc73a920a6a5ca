//! Tests what the commands, the console and the metrics show of a mirror, and who may see it.

use std::fs;

use kafka_protocol::messages::DescribeClusterRequest;
use serde_json::{Value, json};
use tidelog_tests::{
    batch::Batch,
    console::{Console, column},
    external_programs::{wait_until, wait_with_backoff},
    groups::commit,
    http,
    mirror::SourceFiles,
    node::{NODE_TIMEOUT, Node, Options, STANDARD_AUTHORIZER},
    status::{unwrapped, wait_for_finding},
};

use crate::{
    commands::{
        everyday_commands::run,
        names_stay_text::{NAME, SHOWN, shell},
    },
    disks::lost_transaction_records::Producer,
};

/// The destination's `wal.file.bytes`. A larger batch stops its partition.
const WAL_FILE_BYTES: usize = 1 << 20;

/// Two nodes. The destination has the file for the mirror `old`.
struct Pair {
    source: Node,
    destination: Node,
    _files: SourceFiles,
}

#[test]
fn an_operator_sees_what_keeps_a_mirror_from_its_promotion_and_forces_it() {
    let Pair { source, destination: node, .. } = &Pair::start();
    create_with_a_moved_group(source, node);
    check_open_transaction(source, node);
    check_stopped_partition(source, node);
    check_rights(node);

    let operator = format!("--yes -b unix:{}", node.dir().display());
    expect(node, 1, &format!("tidelog mirror delete old {operator}"), &["promote them first"]);
    let forced = [
        "the open transactions: 1 in orders-0",
        "at least 1 record",
        "as by Flink",
        "\norders  0:5\nsecret  0:1\n",
        "restart the topics' producers",
    ];
    expect(node, 0, &format!("tidelog mirror promote old --force {operator}"), &forced);
    run(node, "echo own | tidelog produce orders");
    expect(node, 0, &format!("tidelog mirror delete old {operator}"), &["deleted the mirror"]);
    expect(node, 3, "tidelog mirror describe old", &["there is no mirror old"]);
    assert!(!Console::of(node, &[]).get("").1.contains("Mirrors"));

    let changes = || {
        let text = fs::read_to_string(node.dir().join("audit/changes.log")).unwrap_or_default();
        let lines = text.lines().filter_map(|line| line.parse::<Value>().ok());
        let lines = lines.filter(|line| line["api"] == "DescribeCluster");
        Value::from_iter(lines.map(|line| json!([line["change"], line["result"]])))
    };
    wait_until("the deletion is audited", NODE_TIMEOUT, || {
        changes().to_string().contains("delete")
    });
    let expected = json!([
        ["create the mirror old of topics orders|secret|\x1b", "OK"],
        ["promote topics .* of the mirror old by force", "OK"],
        ["delete the mirror old", "OK"],
    ]);
    assert_eq!(changes(), expected);
}

#[test]
fn an_operator_sees_the_state_of_a_way_back_and_ends_it_with_the_mirror() {
    const GROUP: &str = "tidelog-way-back-old";
    let Pair { source, destination: node, .. } = &Pair::start();
    run(source, "tidelog topic create orders; tidelog topic create shared");
    run(node, "tidelog mirror create old --yes");
    wait_until("a round completes", NODE_TIMEOUT, || describe(node)["round_age_ms"].is_u64());
    let advice = ["without a group", "also denies", "keep `tidelog mirror copy-back old` running"];
    expect(node, 0, "tidelog mirror promote old --force --yes", &advice);
    let hold = |topic: &str, groups: &str| {
        run(node, &format!("tidelog group reset {GROUP} --create -t {topic} --to 0 --yes"));
        run(node, &format!("tidelog topic alter {topic} -c retention.groups={groups} --yes"));
    };
    run(node, "tidelog group reset billing --create -t shared --to 0 --yes");
    hold("orders", GROUP);
    hold("shared", &format!("billing,{GROUP}"));

    report_way_back(node, json!({ "topics": 2, "lag_records": 7 }));
    let lag = "copies 2 topics to the source, and is 7 records and 0s behind";
    expect(node, 0, "tidelog status", &[lag]);
    let stopped = json!({
        "kind": "stopped", "detail": "why; act", "cause": "why", "remedy": "act",
        "is_recorded_loss": false,
    });
    report_way_back(node, json!({ "topics": 2, "problems": [stopped] }));
    let finding = wait_for_finding(&format!("-b {}", node.bootstrap()), "way_back_broken");
    expect(node, 0, &finding.command, &["the way back is broken: why; act"]);
    let console = Console::of(node, &[]);
    assert_eq!(console.json("")["status"]["ways_back"][0]["state"], "stopped");
    assert!(console.get("").1.contains("Ways back"));
    wait_until("the metrics have the problem", NODE_TIMEOUT, || {
        metrics_of(node).contains(r#"tidelog_mirror_way_back_broken{mirror="old"} 1"#)
    });

    expect(node, 0, "tidelog mirror alter old --exclude shared --yes", &["stops copying"]);
    expect(node, 0, "tidelog mirror delete old --yes", &["ends the way back", "and deleted it"]);
    let get = |topic: &str| run(node, &format!("tidelog topic describe {topic} -o json"));
    assert!(!(get("orders") + &get("shared")).contains(GROUP));
    assert!(get("shared").contains(r#""billing""#));
    expect(node, 3, &format!("tidelog group describe {GROUP}"), &[]);
    // A second run finishes what an interrupted one has left.
    hold("orders", GROUP);
    expect(node, 0, "tidelog mirror delete old --yes", &["is deleted, but", "and deleted it"]);
    assert!(!get("orders").contains(GROUP));
    expect(node, 3, "tidelog mirror delete old --yes", &["there is no mirror old"]);
}

/// Sends a report as `tidelog mirror copy-back old` does.
fn report_way_back(node: &Node, report: Value) {
    const MIRROR_TAG: i32 = 10_003;
    let request = json!({ "report_way_back": { "name": "old", "report": report } });
    let fields = [(MIRROR_TAG, request.to_string().into())].into();
    let request = DescribeClusterRequest::default().with_unknown_tagged_fields(fields);
    assert_eq!(node.wire().call(&request, 0).expect("a response").error_code, 0);
}

fn create_with_a_moved_group(source: &Node, node: &Node) {
    run(
        source,
        "seq 3 | tidelog produce orders --create; echo a | tidelog produce secret --create",
    );
    shell(source, r#"tidelog group reset "$NAME" --create -t orders --to 1 --yes"#);
    expect(node, 0, "tidelog mirror describe", &["has no mirror"]);
    expect(node, 1, r#"tidelog mirror create "$NAME" --yes"#, &["a mirror's name must have"]);
    expect(node, 1, "tidelog mirror create other --yes", &["other.properties"]);
    expect(node, 1, r#"tidelog mirror create old --yes -c "$NAME=1""#, &[SHOWN]);
    let create = r"tidelog mirror create old --topics $'orders|secret|\e'";
    let preview = ["2 topics with 2 partitions", r"secret|\u{1b}", "silently omits", "--acls"];
    expect(node, 2, create, &preview);
    expect(node, 0, &format!("{create} --dry-run -o json"), &[r#""orders": 1"#]);
    expect(node, 0, &format!("{create} --yes"), &["`tidelog mirror promote old`"]);
    wait_with_backoff("the group commits here", NODE_TIMEOUT, || {
        describe(node)["round_age_ms"].is_u64()
            && commit(&mut node.wire(), NAME, "orders", 2).is_ok_and(|code| code == 0)
    });
    wait_until("the preview names the group", NODE_TIMEOUT, || {
        let fence = ["'User:*' --operation Write --topic orders --topic secret\n", "locks out"];
        expect(node, 0, "tidelog mirror promote old --dry-run", &fence).contains(SHOWN)
    });
    expect(node, 0, "tidelog mirror verify old", &["equal the source's", "2 partitions"]);
    wait_until("the broker responds within the producer's timeout", NODE_TIMEOUT, || {
        shell(node, "echo a | tidelog produce orders --timeout 1s").contains("is mirrored")
    });
    expect(node, 1, "tidelog topic trim orders --before end --yes", &["follows its source"]);
}

fn check_open_transaction(source: &Node, node: &Node) {
    Producer::init(node); // `status` looks for transactions only if their topic exists
    Producer::init(source).write(source, "open");
    wait_with_backoff("the transaction is copied", NODE_TIMEOUT, || {
        describe(node)["topics"][0]["partitions"][0]["open_transactions"] == 1
    });
    let status = expect(node, 0, "tidelog status", &["old is 0 records and "]);
    assert!(!status.contains("transaction abort"), "{status}");
    let abort = "tidelog transaction abort --topic orders --partition 0 --yes";
    expect(node, 1, abort, &["orders-0 is mirrored"]);
    // The first response may be about a cycle that began before the transaction.
    wait_until("the promotion names the transaction", NODE_TIMEOUT, || {
        let promote = "tidelog mirror promote old --topics orders --timeout 100ms --dry-run";
        expect(node, 0, promote, &[]).contains("orders-0 has an open transaction")
    });
    let cause = "still not ready:\n  at the source, orders-0 has an open transaction";
    let promote = "tidelog mirror promote old --topics orders --timeout 100ms --yes";
    expect(node, 1, promote, &["nothing was changed", cause]);
    assert_eq!(column(&describe(node)["topics"], "/state"), ["copying"; 2]);
    expect(node, 0, "tidelog status --stalled-after 1ms", &["the group offsets of mirror old are"]);
}

fn check_stopped_partition(source: &Node, node: &Node) {
    let batch = Batch::new(vec![vec![7; WAL_FILE_BYTES]]).encode().freeze();
    assert_eq!(source.wire().produce("secret", batch).expect("a response"), (0, 1));
    let finding = wait_for_finding(&format!("-b {}", node.bootstrap()), "mirror_stopped");
    assert!(finding.text.contains("secret-0: the batch at offset 1 is larger"), "{finding:?}");
    assert_eq!(finding.remedy, "raise that on every node");
    let series = [
        r#"tidelog_mirror_lag_records{mirror="old"} 1"#,
        r#"tidelog_mirror_problem{kind="stopped",mirror="old"} 1"#,
    ];
    wait_until("the metrics have the lag and the problem", NODE_TIMEOUT, || {
        let metrics = metrics_of(node);
        series.iter().all(|line| metrics.contains(line))
    });
    expect(node, 5, "tidelog status", &["old is 1 record and "]);
    expect(node, 0, &finding.command, &["secret  stopped", "SOURCE-END"]);
    let console = Console::of(node, &[]);
    let row = &console.json("")["status"]["mirrors"][0];
    assert_eq!(json!([row["state"], row["lag_records"]]), json!(["stopped", 1]));
    for (page, text) in [("", "Mirrors"), ("", "secret-0"), ("topics/secret", "Lag: 1 record")] {
        let (_, body) = console.get(page);
        assert!(body.contains(text) && !body.contains('\x1b'), "{page} lacks {text}: {body}");
    }
}

/// A resource's first ACL takes the other rights on it from everybody else.
fn check_rights(node: &Node) {
    let operator = format!("-b unix:{}", node.dir().display());
    let add_acl = |flags: &str| run(node, &format!("tidelog acl add {flags} {operator}"));
    add_acl("-u other --operation describe --topic secret");
    add_acl("-u other --operation describe --cluster");
    expect(node, 1, "tidelog mirror describe", &["CLUSTER_AUTHORIZATION_FAILED"]);
    add_acl("-u ANONYMOUS --operation describe --cluster");
    for change in ["create old --yes", "verify old", "promote old --force --yes", "delete old -y"] {
        expect(node, 1, &format!("tidelog mirror {change}"), &["CLUSTER_AUTHORIZATION_FAILED"]);
    }
    assert_eq!(column(&describe(node)["topics"], "/name"), ["orders"]);
    let status = expect(node, 5, "tidelog status", &["a topic that you may not describe"]);
    for shown in [status, describe(node).to_string(), Console::of(node, &[]).get("").1] {
        assert!(!shown.contains("secret-0"), "{shown}");
    }
}

/// Returns the metrics of mirrors, from a node that has one.
pub fn mirror_metrics() -> String {
    let Pair { destination: node, .. } = &Pair::start();
    run(node, "tidelog mirror create old --yes");
    report_way_back(node, json!({}));
    wait_until("the mirror is measured", NODE_TIMEOUT, || {
        metrics_of(node).contains("tidelog_mirror_way_back_lag_records{")
    });
    metrics_of(node).split_inclusive('\n').filter(|it| it.contains("tidelog_mirror_")).collect()
}

impl Pair {
    fn start() -> Pair {
        let options = Options::default().set("offsets.topic.num.partitions", "1");
        let options = options.set("transaction.state.log.num.partitions", "1");
        let source = Node::start(options.clone().set("message.max.bytes", "2000000"));
        let (files, options) = SourceFiles::new(options);
        files.write("old", &format!("bootstrap.servers={}\n", source.bootstrap()));
        let options = options
            .set("wal.file.bytes", &WAL_FILE_BYTES.to_string())
            .set("authorizer.class.name", STANDARD_AUTHORIZER)
            .set("allow.everyone.if.no.acl.found", "true")
            .expect_log("a mirror has stopped copying a partition")
            .expect_log("has aborted the transactions");
        Pair { source, destination: Node::start(options), _files: files }
    }
}

/// Runs a line, and checks its exit code and that its output has these parts.
#[track_caller]
fn expect(node: &Node, code: i32, line: &str, parts: &[&str]) -> String {
    let output = unwrapped(&shell(node, &format!("{line}; echo exit $?")));
    assert!(output.ends_with(&format!("exit {code}\n")), "{line}: {output}");
    for part in parts {
        assert!(output.contains(part), "{line} lacks {part:?}: {output}");
    }
    output
}

fn describe(node: &Node) -> Value {
    let described: Value = run(node, "tidelog mirror describe old -o json").parse().expect("JSON");
    described["mirrors"][0].clone()
}

fn metrics_of(node: &Node) -> String {
    http::get(node.admin_port(), "/metrics").expect("a response").1
}
