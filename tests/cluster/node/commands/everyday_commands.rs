//! Tests profiles, units, `top`, JSON previews, and the commands that cover several topics.

use serde_json::{Value, json};
use tidelog_tests::{
    console::{Console, column},
    external_programs::wait_until,
    groups::join_alone,
    node::{NODE_TIMEOUT, Node, Options},
    status::run_line,
};

/// Runs a script against the node, and returns its standard output and then its standard error.
pub fn run(node: &Node, script: &str) -> String {
    let prelude = format!("set -e; export TIDELOG_BOOTSTRAP_SERVERS={}", node.bootstrap());
    let (exit, output) = run_line(&format!("{prelude}; {script}"));
    assert_eq!(exit, 0, "{output}");
    output
}

/// Runs each command, and checks its exit code and a part of its output.
pub fn check_all(node: &Node, cases: &[(&str, i32, &str)]) {
    for (command, exit, expected) in cases {
        let found = run_line(&format!("tidelog {command} -b {}", node.bootstrap()));
        assert!(found.0 == *exit && found.1.contains(expected), "{command}: {found:?}");
    }
}

fn json_of(node: &Node, command: &str) -> Value {
    let output = run(node, &format!("tidelog {command} -o json 2>/dev/null"));
    serde_json::from_str(&output).unwrap_or_else(|error| panic!("{command}: {error}: {output}"))
}

#[test]
fn a_profile_supplies_the_flags_that_a_command_lacks() {
    let (nodes, home) =
        ([(); 2].map(|()| Node::start(Options::default())), tempfile::tempdir().unwrap());
    let [first, second] = nodes.each_ref().map(Node::bootstrap);
    let in_home = |script: &str| {
        let home = home.path().display();
        run_line(&format!(
            "set -e; unset TIDELOG_BOOTSTRAP_SERVERS; export XDG_CONFIG_HOME={home}
             cd {home}; {script}"
        ))
    };
    let (exit, output) = in_home(&format!(
        "echo client.id=a > first.properties
         tidelog profile set first -b {first} --command-config first.properties
         tidelog profile set second -b {second} --schema-registry http://a:hunter2@127.0.0.1:1
         tidelog profile use first; cd /
         tidelog topic create on-first; tidelog topic create --profile second -- on-second
         tidelog profile list"
    ));
    assert!(
        exit == 0 && output.contains("first    yes") && !output.contains("hunter2"),
        "{output}"
    );
    for (script, exit, expected) in [
        ("tidelog topic list".to_owned(), 0, "on-first"),
        ("tidelog raft status".to_owned(), 0, "leader"),
        ("TIDELOG_PROFILE=second tidelog topic list".to_owned(), 0, "on-second"),
        (
            format!("TIDELOG_BOOTSTRAP_SERVERS={first} tidelog topic list --profile second"),
            0,
            "on-second",
        ),
        (format!("tidelog topic list --profile second -b {first}"), 0, "on-first"),
        ("tidelog topic create x -r 2 --profile second".to_owned(), 1, &format!("-b {second}`")),
        ("tidelog topic list --profile secnod".to_owned(), 3, "did you mean second?"),
        ("tidelog settings --profile first".to_owned(), 2, "connects to no cluster"),
        ("rm first.properties; tidelog topic list".to_owned(), 2, "first.properties"),
        (format!("tidelog topic list -b {second}"), 0, "on-second"),
        // The file is gone, so these would fail if they used its login.
        (format!("TIDELOG_PROFILE=first tidelog topic list -b {second}"), 0, "on-second"),
        (
            "TIDELOG_COMMAND_CONFIG=first.properties tidelog topic list --profile second"
                .to_owned(),
            0,
            "on-second",
        ),
        (
            "tidelog profile delete first; cat tidelog/profiles.json".to_owned(),
            0,
            "\"current\": null",
        ),
        (
            r#"echo '{"current":"a "}' > tidelog/profiles.json; tidelog profile list 2>&1"#
                .to_owned(),
            0,
            "the current profile \"a \" doesn't exist",
        ),
        ("echo [ > tidelog/profiles.json; tidelog profile list".to_owned(), 2, "profiles.json"),
    ] {
        let found = in_home(&script);
        assert!(found.0 == exit && found.1.contains(expected), "{script}: {found:?}");
    }
}

#[test]
fn settings_take_units_and_previews_are_one_json_object() {
    let node = Node::start(Options::default().set("console.write", "true"));
    run(&node, "tidelog topic create t -p 1 -c retention.ms=2d; seq 3 | tidelog produce t");
    let change = json!({
        "key": "retention.bytes", "old": "-1 (default)", "new": "10737418240 (topic)",
        "old_readable": "unlimited (default)", "new_readable": "10 GiB (topic)", "topics": ["t"],
    });
    for (flags, changes) in
        [("--dry-run", json!([change])), ("-y", json!([change])), ("-y", json!([]))]
    {
        let preview = json_of(&node, &format!("topic alter t -c retention.bytes=10GiB {flags}"));
        assert_eq!((&preview["changes"], &preview["dry_run"]), (&changes, &json!(flags != "-y")));
    }
    let preview = json_of(&node, "config set log.retention.ms=1h --dry-run");
    assert_eq!(preview["changes"][0]["new"], "3600000 (cluster)");
    assert_eq!(json_of(&node, "cluster rebalance --dry-run")["moves"], json!([]));
    let settings = json_of(&node, "group config g share.record.lock.duration.ms=20s");
    assert_eq!(settings[0]["value"], "20000");
    assert!(json_of(&node, "topic list")[0]["bytes"].as_u64() > Some(0));

    let console = Console::of(&node, &[]);
    assert_eq!(console.post("topics/t/alter", "settings=retention.ms%3D3d&confirm=1").0, 303);
    let topic = console.json("topics/t");
    assert_eq!(
        (&topic["records"], &topic["retention"]),
        (&json!(3), &json!("3 days or 10 GiB per partition"))
    );
    let (_, page) = console.get("topics/t/settings");
    assert!(page.contains("1 GiB") && page.contains("How long records are kept"), "{page}");
    assert_eq!(column(&console.json("cluster/nodes/1")["replicas"], "/topic")[0..], [json!("t")]);
    assert_eq!(console.get("cluster/nodes/2").0, 404);
}

#[test]
fn consume_and_reset_cover_several_topics() {
    let node = Node::start(Options::default());
    run(&node, "for t in a b c; do seq 3 | tidelog produce $t --create; done");
    let read =
        |flags: &str| run(&node, &format!("tidelog consume {flags} -F '%t%s\\n' | sort | xargs"));
    assert_eq!(read("a b a -g g"), "a1 a2 a3 b1 b2 b3\n");
    assert_eq!(read("a b c -g g"), "c1 c2 c3\n");
    assert_eq!(read("a b --follow -n 4").split(' ').count(), 4);
    let reset = json_of(&node, "group reset g --to -1 --yes");
    assert_eq!(column(&reset["partitions"], "/topic"), ["a", "b", "c"]);
    assert_eq!(read("a b c -g g"), "a3 b3 c3\n");
    let refusal = run(&node, "! tidelog group reset new --create --to start --yes");
    assert!(refusal.contains("name the topics with --topic"), "{refusal}");
}

#[test]
fn patterns_select_the_topics_to_list_and_to_delete() {
    let node = Node::start(Options::default().set("offsets.topic.num.partitions", "1"));
    run(
        &node,
        "tidelog topic create test-1 test-2 my-test-1 -p 2; seq 3 | tidelog produce test-1
         tidelog consume test-1 -g g",
    );
    let listed = |flags| column(&json_of(&node, &format!("topic list {flags}")), "/topic");
    assert_eq!(listed("-r 'test-.*'"), ["test-1", "test-2"]);
    assert_eq!(listed("-r '_.*' my.* --internal"), ["__consumer_offsets", "my-test-1"]);
    assert_eq!(listed("test-2 my-test-1 test-2"), ["my-test-1", "test-2"]);
    let preview = "TOPIC   PARTITIONS  RECORDS\ntest-1           2        3\n";
    check_all(
        &node,
        &[
            ("topic list -r test", 0, "no topic matches"),
            ("topic list 'test-*'", 3, "add --regex"),
            ("topic list tset-1", 3, "did you mean test-1"),
            ("topic delete 'test-.*' --yes", 3, "add --regex"),
            ("topic delete -r 'test-.*' '(' --yes", 2, "not a regular expression: unclosed group"),
            ("topic delete -r 'test-*' '__.*' --yes", 3, "no topic matches"),
            ("topic delete -r 'test-.*'", 2, preview),
            ("topic delete -r 'test-.*' --dry-run --yes", 0, preview),
            ("topic delete test-1 --dry-run", 0, preview),
            ("topic delete -r 'test-.*' --yes", 0, "deleted topic test-1\ndeleted topic test-2\n"),
        ],
    );
    assert_eq!(listed("--internal"), ["__consumer_offsets", "my-test-1"]);
}

#[test]
fn a_group_loses_only_the_offsets_that_are_named() {
    let options = Options::default().set("group.initial.rebalance.delay.ms", "0");
    let node = Node::start(options.set("offsets.topic.num.partitions", "1"));
    run(
        &node,
        "tidelog topic create a b -p 3; seq 2 | tidelog produce a -p 1
         for g in g running; do tidelog group reset $g --create -t a -t b --to end --yes; done",
    );
    let mut member = node.wire();
    join_alone(&mut member, "running", "a");
    let preview = json_of(&node, "group delete-offsets g -t a --dry-run");
    assert_eq!(column(&preview["partitions"], "/committed"), [0, 2, 0]);
    check_all(
        &node,
        &[
            ("group delete-offsets g -t a", 2, "--yes"),
            ("group delete-offsets h -t a -y", 3, "no group h"),
            ("group delete-offsets g -t c -y", 3, "no topic c"),
            ("group delete-offsets g -t a -p 0 -p 3 -y", 3, "no offset in partition 3 of topic a"),
            ("group delete-offsets running -t a -y", 1, "is subscribed to topic a"),
            ("group delete-offsets g -t a -p 1 -y", 0, "deleted 1 offset of group g"),
            ("group offset-delete g -t a -y", 0, "deleted 2 offsets of group g"),
            ("group delete-offsets g -t a -y", 3, "no offset in topic a"),
        ],
    );
    let left = |group| json_of(&node, &format!("group describe {group}"))[0]["partitions"].take();
    assert_eq!(column(&left("g"), "/topic"), ["b"; 3]);
    assert_eq!(column(&left("running"), "/committed"), [0, 2, 0, 0, 0, 0]);
}

#[test]
fn a_copy_keeps_its_partitions_or_says_that_it_does_not() {
    let node = Node::start(Options::default());
    run(
        &node,
        "tidelog topic create source kept moved -p 4; tidelog topic create small -p 2
         for p in 0 1 2 3; do seq -f \"$p%g:x\" 5 | tidelog produce source -K : -p $p; done",
    );
    let copy = |to| {
        format!(
            "tidelog consume source -o json --key-format hex | tidelog produce {to} --input json"
        )
    };
    let placed = |topic| run(&node, &format!("tidelog consume {topic} -F '%p %k %s\\n' | sort"));
    let note = "--keep-partitions keeps them";
    assert_eq!(run(&node, &copy("moved")).matches(note).count(), 1);
    assert!(!run(&node, &copy("kept --keep-partitions")).contains(note));
    assert_eq!([placed("kept"), placed("moved")].map(|it| it == placed("source")), [true, false]);
    let refusal = run(&node, &format!("! {}", copy("small --keep-partitions")));
    assert!(refusal.contains("line 11: the topic has no partition 2"), "{refusal}");
}

#[test]
fn top_and_the_console_show_who_causes_the_load_and_who_is_throttled() {
    let node = Node::start(Options::default());
    run(
        &node,
        "tidelog topic create t -p 2; tidelog quota set --client-id tidelog-cli --produce 1KiB",
    );
    let console = Console::of(&node, &[]);
    let is_busy = |clients: &Value| {
        let rates = ["produce_bytes", "fetch_bytes", "requests", "throttled"];
        let client = (&clients[0]["principal"], &clients[0]["client_id"]);
        client == (&json!("User:ANONYMOUS"), &json!("tidelog-cli"))
            && rates.iter().all(|rate| clients[0][rate].as_f64() > Some(0.0))
    };
    // Each command disconnects before the sample that counts it.
    wait_until("the load is shown", NODE_TIMEOUT, || {
        run(
            &node,
            "head -c 50K /dev/zero | tidelog produce t -p 1 --input whole
             tidelog consume t -p 1 --from -1 -F ''",
        );
        let produced = column(&console.json("topics/t")["traffic"], "/produce_bytes");
        let (top, table) = (json_of(&node, "top"), run(&node, "tidelog top --once"));
        let partition = &top["partitions"][0];
        let rates = ["produce_bytes", "produce_records", "fetch_bytes"];
        is_busy(&top["clients"])
            && rates.iter().all(|rate| partition[rate].as_f64() > Some(0.0))
            && column(&top["partitions"], "/partition") == [1]
            && table.split_whitespace().collect::<String>().contains("RECORDS/SCONSUMEDt11")
            && is_busy(&console.json("cluster/load")["clients"])
            && produced.iter().any(|bytes| bytes.as_f64() > Some(0.0))
    });
    let table = run(&node, "tidelog top --by-user");
    assert!(table.starts_with("USER  ") && table.contains("\nUser:ANONYMOUS  -"), "{table}");
    assert!(run(&node, "tidelog top --partitions").starts_with("TOPIC  PARTITION  NODE  "));
}

#[test]
fn a_password_with_an_outer_space_gets_a_warning() {
    let node = Node::start(Options::default());
    for (user, password, is_warned) in [("a", "secret ", true), ("b", "a secret", false)] {
        let create = format!("tidelog user create {user} --password-stdin -b {}", node.bootstrap());
        let (exit, output) = run_line(&format!("echo '{password}' | {create} 2>&1"));
        assert_eq!((exit, output.contains("part of the password")), (0, is_warned), "{output}");
    }
}
