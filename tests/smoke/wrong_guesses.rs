//! Tests that a new user's wrong guess at the command line does no harm, and gets the right tip.

use tidelog_tests::{
    node::{Node, Options},
    ports,
    status::run_line,
};

/// A shell function that runs `tidelog` in a terminal of 72 columns, and types nothing.
const TERMINAL: &str =
    r#"terminal() { SHELL=/bin/sh script -qec "stty cols 72 rows 24; '$0' $*" /dev/null; }"#;

/// Runs each line in one directory with the node as its default cluster, and checks its exit code
/// and a part of its output.
fn check(node: &Node, cases: &[(&str, i32, &str)]) {
    let dir = tempfile::tempdir().expect("a directory");
    let (home, servers) = (dir.path().display(), node.bootstrap());
    let prelude = format!(
        "{TERMINAL}; cd {home}; export XDG_CONFIG_HOME={home} TIDELOG_BOOTSTRAP_SERVERS={servers}"
    );
    let wrong = Vec::from_iter(cases.iter().filter_map(|(line, exit, text)| {
        let found = run_line(&format!("{prelude}; {line}"));
        (found.0 != *exit || !found.1.contains(text)).then(|| format!("{line}: {found:?}"))
    }));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Starts a node whose topic `t` has the records 1 to 9.
fn node_with_records() -> Node {
    let node = Node::start(Options::default());
    check(&node, &[("tidelog topic create t -p 1; seq 9 | tidelog produce t", 0, "")]);
    node
}

#[test]
fn a_value_with_two_readings_is_refused() {
    check(
        &node_with_records(),
        &[
            ("tidelog group reset g --create -t t --to 5 --yes", 0, ""),
            ("tidelog consume t -g g --format json", 2, "-o json"),
            ("tidelog consume t --share-group s --format '{{.Value}}'", 2, "no placeholder"),
            ("tidelog consume t -g g --format ''", 2, "no placeholder"),
            ("tidelog consume t -g e --from 202312221230", 2, "write 2023-12-22T12:30:00"),
            ("tidelog group reset g --to 20231222123005 -y", 2, "write 2023-12-22T12:30:05"),
            ("tidelog consume t --from -1M2H", 2, "min or months"),
            ("tidelog consume t --from -1H30M", 0, "9"),
            ("tidelog consume t --from -5M30S", 0, "9"),
            ("tidelog topic create v retention.ms=5", 2, "after -c"),
            ("tidelog topic create v", 0, "created topic v"),
            ("tidelog consume t -f %k:%s", 2, "--format"),
            ("tidelog group reset g --to +1 --yes", 2, "counts forward"),
            ("tidelog group reset g --to -6M --yes", 2, "min or months"),
            ("tidelog group reset g --to 1700000000123 --yes", 2, "write @1700000000123"),
            ("tidelog group reset g --to @1700000000123456 --yes", 2, "milliseconds"),
            ("tidelog consume t --from 1700000000", 2, "write @1700000000"),
            ("tidelog consume t --until 20231222", 2, "write 2023-12-22"),
            ("tidelog topic trim t --before +1 --yes", 2, "counts forward"),
            ("tidelog status --stalled-after 5M", 2, "min or months"),
            ("tidelog quota set --user User:a --produce 1MB", 2, "without User:"),
            ("tidelog quota set --user '*' --produce 1MB", 2, "--default-user"),
            ("tidelog acl add -u a --deny --operation read -t 'pay*'", 2, "--prefix"),
            ("tidelog mirror create old --exclude a,b", 2, "a|b"),
            ("tidelog mirror create m -c a=1 -c a=2", 2, "a is named twice"),
            ("tidelog mirror alter m -c a=1 -c a=2", 2, "a is named twice"),
            ("echo [$(tidelog consume t -g g --until 9999999999999)]", 0, "[6 7 8 9]"),
            ("tidelog consume t --format x", 0, "xxxxxxxxx"),
        ],
    );
}

#[test]
fn an_input_without_effect_gets_a_warning() {
    let registry = format!("http://127.0.0.1:{}", ports::free());
    check(
        &node_with_records(),
        &[
            ("tidelog group reset g --create -t t --to 99 --yes", 0, "is reset to its end"),
            ("tidelog group reset g --to 2999-01-01 --dry-run", 0, "in the future"),
            ("tidelog consume t -g g --from start", 0, "--from has no effect"),
            ("tidelog consume t -g e --from 99", 0, "the group skips all"),
            ("tidelog consume t --filter 9 --format found", 0, "no placeholder"),
            ("tidelog topic create y 3", 0, "3 names another topic"),
            ("tidelog consume t -o json -K :", 0, "--key-separator has no effect"),
            ("tidelog produce t --input json --null x", 0, "--null has no effect"),
            ("tidelog bench --key-range 5 --duration 0; true", 0, "--key-range has no effect"),
            ("tidelog acl add -u a,b --operation read -t t; true", 0, "a,b is one literal name"),
            (&format!("echo schema.registry.url={registry} > file"), 0, ""),
            ("tidelog consume t --command-config file", 0, "schema.registry.url has no effect"),
            (&format!("TIDELOG_SCHEMA_REGISTRY={registry} tidelog schema list -b unix:."), 4, "-b"),
        ],
    );
}

#[test]
fn a_client_file_of_another_cluster_stops_a_command() {
    let (node, staging) = (node_with_records(), node_with_records());
    let file = |servers: &str| format!("echo bootstrap.servers={servers} > file");
    let delete = "tidelog topic delete t --yes --command-config file";
    check(
        &node,
        &[
            (&format!("echo metadata.broker.list={} > file", staging.bootstrap()), 0, ""),
            (delete, 2, "is another cluster"),
            (&file(&staging.bootstrap()), 0, ""),
            (delete, 2, "is another cluster"),
            ("tidelog raft status --command-config file", 2, "is another cluster"),
            ("tidelog profile set p -b $TIDELOG_BOOTSTRAP_SERVERS --command-config file", 0, ""),
            (&format!("TIDELOG_PROFILE=p {delete}"), 2, "is another cluster"),
            ("TIDELOG_PROFILE=p tidelog topic list", 0, ""),
            (&format!("{delete} --dry-run --profile p"), 0, "dry run"),
            (&format!("{delete} --dry-run -b {}", node.bootstrap()), 0, "dry run"),
            (&file(&format!("127.0.0.1:{}", ports::free())), 0, ""),
            (delete, 2, "may be another cluster"),
            ("tidelog topic list --command-config file", 0, "may be another cluster"),
            (&file(&format!("PLAINTEXT://{}", node.bootstrap())), 0, ""),
            (delete, 0, "deleted topic t"),
        ],
    );
}

#[test]
fn a_client_file_of_another_registry_stops_a_deletion() {
    let port = ports::free();
    let file = |port| format!("echo schema.registry.url=http://localhost:{port}/ > file");
    let delete = "tidelog schema delete s --yes --command-config file";
    check(
        &Node::start(Options::default().set("registry.listener", &format!("127.0.0.1:{port}"))),
        &[
            (r#"echo '"string"' > s.avsc; tidelog schema register s s.avsc"#, 0, ""),
            (&file(ports::free()), 0, ""),
            (delete, 2, "may be another one"),
            (&format!("{delete} --schema-registry ''"), 2, "may be another one"),
            (&file(port), 0, ""),
            (delete, 0, "deleted"),
        ],
    );
}

#[test]
fn a_dry_run_deletes_no_group_and_no_user() {
    check(
        &node_with_records(),
        &[
            ("tidelog consume t -g g && tidelog user create u --generate", 0, ""),
            ("tidelog group delete g --dry-run --yes", 0, "would delete group g"),
            ("tidelog user delete u --dry-run --yes", 0, "would delete the user u"),
            ("tidelog group delete g --yes", 0, "deleted group g"),
            ("tidelog user delete u --yes", 0, "deleted the user u"),
        ],
    );
}

#[test]
fn confirmations_and_suggested_commands_name_their_cluster() {
    let node = node_with_records();
    let servers = node.bootstrap();
    let flag = format!(" -b {servers}`");
    check(
        &node,
        &[
            ("tidelog topic delete t", 2, &format!("Cluster {servers}: Delete t with")),
            (&format!("tidelog profile set p -b {servers}"), 0, ""),
            ("tidelog topic trim t --before 1 --profile p", 2, " (profile p): Permanently"),
            // Without the flag, a pasted command would use the profile.
            (&format!("TIDELOG_PROFILE=other tidelog topic create x -r 2 -b {servers}"), 1, &flag),
            ("tidelog consume t -g g", 0, ""),
            (&format!("TIDELOG_PROFILE=p tidelog consume t -g g --from 1 -b {servers}"), 0, &flag),
            ("tidelog config set max.connections=99 --node 1 --yes", 0, ""),
            ("TIDELOG_PROFILE=p tidelog config set max.connections=98 --dry-run", 0, &flag),
        ],
    );
}

#[test]
fn only_a_terminal_gets_wrapped_help_and_a_note_on_an_empty_range() {
    check(
        &node_with_records(),
        &[
            ("terminal consume t --from end", 0, "the range is empty"),
            ("terminal consume t --filter x", 0, "no record in the range matches"),
            ("terminal consume t | grep range", 1, ""),
            ("echo [$(tidelog consume t --from end 2>&1)]", 0, "[]"),
            ("NO_COLOR=1 terminal group reset --help | grep -E '.{74}'", 1, ""),
            ("terminal group reset -h", 0, "asks for confirmation"),
            ("tidelog group reset --help | grep -E '.{120}'", 0, ""),
        ],
    );
}

#[test]
fn a_usage_error_gets_one_tip_that_is_safe_to_follow() {
    for (line, expected) in [
        ("topic create -b a:1 --topic t", Some("`tidelog topic create t -b a:1`")),
        ("produce file --topic=t", Some("`tidelog produce t file`")),
        ("group describe --group 'a b'", Some("`tidelog group describe 'a b'`")),
        ("topic -b a:1 --delete --topic list", Some("`tidelog topic delete list -b a:1`")),
        ("-b a:1 topic list", Some("`tidelog topic list -b a:1`")),
        ("--profile dev topic list", Some("`tidelog topic list --profile dev`")),
        ("--data-dir d raft status", Some("`tidelog raft status --data-dir d`")),
        ("group -b a:1 --reset-offsets", Some("--to POSITION --dry-run")),
        ("group delete --group g --topic t", Some("delete-offsets")),
        ("group --delete --group g --topic=t", Some("delete-offsets")),
        ("group reset g --shift-by -1", Some("--to OFFSET")),
        ("consume t --from-beginning", Some("leave it out")),
        ("consume t -o beginning", Some("--from POSITION")),
        ("acl add --deny-principal User:a", Some("--deny --principal")),
        ("topic consume t", Some("`tidelog consume TOPIC`")),
        ("cluster health", Some("`tidelog status`")),
        ("group seek g --to start", Some("`tidelog group reset GROUP --to POSITION`")),
        ("topic list --brokers=a:1", Some("use -b HOST:PORT")),
        ("start", Some("`tidelog serve`")),
        ("version", Some("`tidelog --version`")),
        ("serve a.properties", Some("--config a.properties")),
        ("wal inspect /", Some("--data-dir /")),
        ("raft status /", Some("--data-dir /")),
        ("topic delete t --dry", Some("'--dry-run'")),
        ("topic create t --dry-run", None),
        ("status /", None),
        ("status -w -o json", None),
    ] {
        let (exit, output) = run_line(&format!("tidelog {line}"));
        let tips = Vec::from_iter(output.lines().filter(|line| line.contains("tip:")));
        assert_eq!((exit, tips.len()), (2, usize::from(expected.is_some())), "{line}: {output}");
        assert!(expected.is_none_or(|text| tips[0].contains(text)), "{line}: {output}");
    }
}

#[test]
fn the_command_that_replaces_redpandas_starts_a_node_with_both_listeners() {
    let [inside, outside, registry, admin] = [(); 4].map(|()| ports::free());
    for line in ["redpanda start --smp 1", "rpk redpanda start", "'redpanda start'"] {
        let (exit, output) = run_line(&format!("tidelog {line}"));
        assert!(exit == 2 && output.contains("use `tidelog serve`; \"Replacing"), "{output}");
    }
    // The flags that the manual gives for Redpanda's.
    let arguments = format!(
        "serve --listen internal://127.0.0.1:{inside},external://127.0.0.1:{outside} \
         --advertise internal://localhost:{inside},external://127.0.0.1:{outside} \
         --set listener.security.protocol.map=INTERNAL:PLAINTEXT,EXTERNAL:PLAINTEXT \
         --registry 127.0.0.1:{registry} --node-id 0"
    );

    let dir = tempfile::tempdir().expect("a directory");
    let (exit, output) = run_line(&format!(
        "cd {}; \"$0\" {arguments} --data-dir data --admin 127.0.0.1:{admin} &
         trap 'kill $!; wait' EXIT
         tidelog status --wait 1min -b 127.0.0.1:{inside} &&
         echo moved | tidelog produce t --create -b 127.0.0.1:{inside} &&
         tidelog consume t -b 127.0.0.1:{outside} | sed 's/^/read /'",
        dir.path().display()
    ));
    assert!(exit == 0 && output.contains("read moved"), "{output}");
    assert!(output.contains(&format!("http://127.0.0.1:{registry}")), "{output}");
}
