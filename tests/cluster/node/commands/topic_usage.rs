//! Tests the lists of topics with their sizes, last writes and groups.

use serde_json::{Value, json};
use tidelog_tests::{
    apache_kafka::ApacheKafka,
    batch::Batch,
    cluster::Cluster,
    console::{Console, column},
    external_programs::wait_until,
    groups::{await_coordinator, commit, join_alone},
    mirror::Commands,
    node::{NODE_TIMEOUT, Node, Options, STANDARD_AUTHORIZER},
    topics::NewTopic,
    wire::produce_request,
};

use super::{
    everyday_commands::run,
    names_stay_text::{NAME, shell},
};

/// Noon on 15 June of 2020 and of 2099, so that the day is the same in most time zones.
const PAST_MS: i64 = 1_592_222_400_000;
const FUTURE_MS: i64 = 4_085_208_000_000;
const MARKUP: &str = "<script>alert(1)</script>";

fn options() -> Options {
    Options::default()
        .set("log.retention.ms", "-1")
        .set("log.message.timestamp.after.max.ms", &i64::MAX.to_string())
        .set("group.initial.rebalance.delay.ms", "0")
        .set("offsets.topic.num.partitions", "1")
}

fn write(node: &Node, topic: &str, partition: i32, timestamp_ms: i64, bytes: usize) {
    let batch = Batch { timestamp_ms, ..Batch::new(vec![vec![7; bytes]]) };
    let mut request = produce_request(topic, batch.encode().freeze(), -1);
    request.topic_data[0].partition_data[0].index = partition;
    let response = node.wire().call(&request, 9).expect("a response");
    assert_eq!(response.responses[0].partition_responses[0].error_code, 0, "{topic}");
}

fn listed(node: &Node, flags: &str) -> Value {
    run(node, &format!("tidelog topic list {flags} -o json 2>/dev/null")).parse().expect("JSON")
}

/// Starts a node with one topic for each kind of last write.
fn with_topics(options: Options) -> Node {
    let node = Node::start(options);
    run(&node, "tidelog topic create never emptied undated old newer future -p 2");
    write(&node, "emptied", 0, PAST_MS, 1);
    run(&node, "tidelog topic trim emptied --before end --yes");
    write(&node, "undated", 0, -1, 2000);
    write(&node, "old", 1, PAST_MS, 9000);
    write(&node, "newer", 0, PAST_MS - 5, 1);
    write(&node, "newer", 1, PAST_MS + 5, 1);
    write(&node, "newer", 1, PAST_MS - 9, 4000);
    write(&node, "future", 0, FUTURE_MS, 1000);
    await_coordinator(&mut node.wire(), "newer"); // commits for the group `nobody`
    node
}

#[test]
fn the_command_shows_last_writes_and_groups_on_request_and_sorts_by_them() {
    let node = with_topics(options());
    let mut member = node.wire();
    assert_eq!(commit(&mut member, NAME, "newer", 0).unwrap(), 0);
    join_alone(&mut member, "uncommitted", "never");
    run(&node, "tidelog group reset queue --create -t old --to start --yes");

    let rows = listed(&node, "--sort last-write");
    let fields = ["topic", "last_write_state", "last_write_ms", "groups", "groups_complete"];
    let rows = rows.as_array().unwrap().iter().map(|row| fields.map(|field| row[field].clone()));
    let expected = json!([
        ["never", "never", null, ["uncommitted"], true],
        ["emptied", "emptied", null, [], true],
        ["old", "dated", PAST_MS, ["queue"], true],
        ["newer", "dated", PAST_MS + 5, [NAME, "nobody"], true],
        ["future", "future", FUTURE_MS, [], true],
        ["undated", "undated", null, [], true],
    ]);
    assert_eq!(json!(Vec::from_iter(rows)), expected);
    let order = |flags| column(&listed(&node, flags), "/topic");
    assert_eq!(order("--sort size")[..4], ["old", "newer", "undated", "future"]);
    assert_eq!(order("--sort groups"), ["emptied", "future", "undated", "never", "old", "newer"]);
    assert_eq!(order("--long --regex 'ne.*'"), ["never", "newer"]);

    let table = shell(&node, "tidelog topic list --long");
    assert_eq!(table.lines().count(), 7, "no note, and one line for each topic: {table}");
    for expected in
        ["SIZE  RETENTION  LAST WRITE", "2099-06-1", "(future)", "2020-06-1", "', nobody\n"]
    {
        assert!(table.contains(expected), "{expected}: {table}");
    }
    let plain = run(&node, "tidelog topic list never");
    assert_eq!(plain, "TOPIC  PARTITIONS  REPLICAS  SIZE\nnever           2         1   0 B\n");
    let expected = json!([{
        "topic": "never", "partitions": 2, "replicas": 1, "internal": false, "bytes": 0,
        "bytes_at_least": 0, "remote_bytes": null, "remote_bytes_at_least": null,
        "state": "in sync",
    }]);
    assert_eq!(listed(&node, "never"), expected);
}

#[test]
fn the_console_shows_last_writes_and_groups_on_request_and_sorts_by_them() {
    let node = with_topics(options().set("group.check.interval.ms", "100"));
    assert_eq!(commit(&mut node.wire(), MARKUP, "old", 0).unwrap(), 0);
    let console = Console::of(&node, &[]);
    let expected = json!([[], [], [], ["nobody"], [MARKUP], []]);
    wait_until("the groups are measured", NODE_TIMEOUT, || {
        json!(column(&console.json("topics?usage=1")["topics"], "/group_names")) == expected
    });
    let (status, page) = console.get("topics?usage=1&topics.sort=last_write_order");
    assert!(status == 200 && !page.contains(MARKUP) && page.contains("&lt;script&gt;"), "{page}");
    let rows = ["never", "emptied", "old", "newer", "future", "undated"];
    let positions = rows.map(|topic| page.find(&format!("/topics/{topic}\"")).expect(topic));
    assert!(positions.is_sorted() && page.contains("2099-06-1"), "{page}");
    let (_, page) = console.get("topics");
    assert!(page.contains("topics?usage=1") && !page.contains("2099-06-1"), "{page}");
}

#[test]
fn the_number_of_requests_does_not_grow_with_each_topic() {
    let node = Node::start(options());
    run(&node, "tidelog topic create t{1..300} -p 4");
    write(&node, "t1", 0, PAST_MS, 1);
    let requests = || node.metric(r#"tidelog_requests_total{api="ListOffsets"}"#).unwrap_or(0.0);
    let before = requests();
    let states = column(&listed(&node, "--sort last-write"), "/last_write_state");
    assert_eq!(states, [vec!["never"; 299], vec!["dated"]].concat());
    assert_eq!(requests() - before, 5.0, "starts and ends twice, and one search");
}

#[test]
fn a_user_with_few_rights_learns_what_is_left_out() {
    let options = options().set("authorizer.class.name", STANDARD_AUTHORIZER);
    let node = with_topics(options.set("allow.everyone.if.no.acl.found", "true"));
    assert_eq!(commit(&mut node.wire(), "secret", "old", 0).unwrap(), 0);
    let operator = Commands(format!("unix:{}", node.dir().display()));
    for (resource, notes) in [
        ("--group secret", &["cannot read the offsets of 1 group"][..]),
        ("--cluster", &["the sizes are left out", "only the groups that it may describe"]),
    ] {
        operator.succeed(&[&format!("tidelog acl add -u other --operation describe {resource}")]);
        let shown = run(&node, "tidelog topic list --long old");
        assert!(notes.iter().all(|note| shown.contains(note)), "{shown}");
        assert!(shown.contains("2020-06-1") && shown.contains(" ?\n"), "{shown}");
        assert!(!shown.contains("secret"), "{shown}");
        assert_eq!(listed(&node, "--long old")[0]["groups_complete"], false);
    }
}

#[test]
fn a_topic_with_an_unavailable_partition_has_no_last_write_and_comes_last() {
    let mut cluster = Cluster::start(3, options().expect_node_failures());
    NewTopic::on("partial", &[&[1], &[3]]).create(&cluster[1]);
    NewTopic::on("whole", &[&[1]]).create(&cluster[1]);
    write(&cluster[1], "partial", 0, PAST_MS, 9000);
    write(&cluster[1], "whole", 0, PAST_MS + 1, 1);
    cluster[3].kill();
    for key in ["last-write", "size"] {
        let rows = listed(&cluster[1], &format!("--long --sort {key}"));
        assert_eq!(column(&rows, "/topic"), ["whole", "partial"]);
        assert_eq!(column(&rows, "/last_write_state"), ["dated", "unknown"]);
        assert!(rows[1]["bytes"].is_null() && rows[1]["bytes_at_least"].as_u64() > Some(9000));
    }
    let shown = run(&cluster[1], "tidelog topic list --long");
    for note in ["the size of 1 topic is incomplete", "its leader doesn't respond: partial"] {
        assert!(shown.contains(note), "{shown}");
    }
}

#[test]
#[ignore = "needs Apache Kafka"]
fn last_writes_and_groups_are_listed_on_apache_kafka() {
    let kafka = ApacheKafka::start("", &[("offsets.topic.replication.factor", "1".to_owned())]);
    let commands = Commands(kafka.bootstrap());
    commands.succeed(&[
        "tidelog topic create written emptied never",
        "echo a | tidelog produce written",
        "echo a | tidelog produce emptied",
        "tidelog topic trim emptied --before end --yes",
        "tidelog consume written --group billing --max 1",
    ]);
    let rows = commands.check("tidelog topic list --sort last-write -o json", 0, "");
    let rows: Value = rows.parse().unwrap();
    assert_eq!(column(&rows, "/last_write_state"), ["never", "emptied", "dated"]);
    assert_eq!(json!(column(&rows, "/groups")), json!([[], [], ["billing"]]));
}
