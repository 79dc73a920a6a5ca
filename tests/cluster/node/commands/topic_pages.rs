//! Tests the console's pages and forms about topics, and the matching commands.

use serde_json::{Value, json};
use tidelog_tests::{
    console::{Console, column},
    mirror::Commands,
    node::{Node, Options, STANDARD_AUTHORIZER},
};

use super::everyday_commands::{check_all, run};

const STALE: &str = "Nothing was changed";

fn writable() -> Options {
    Options::default().set("console.write", "true")
}

/// Returns the hidden fields of a page's form, as a browser submits them.
fn hidden_fields(page: &str) -> String {
    let field = |name: &str| {
        let (_, rest) = page.split_once(&format!("name=\"{name}\" value=\"")).expect(page);
        format!("{name}={}", rest.split('"').next().expect("a value"))
    };
    ["once", "previewed"].map(field).join("&")
}

/// Runs a command in a terminal, runs `meanwhile` at its prompt, and then confirms. Returns the
/// command's output, which ends with its exit code.
pub fn confirm_after(node: &Node, command: &str, meanwhile: &str) -> String {
    let script = format!(
        r#"log=$(mktemp); code=0
        {{ timeout 30 sh -c "until grep -q y/N $log; do sleep 0.05; done"
          {{ {meanwhile}; }} >&2; echo y
        }} | SHELL=/bin/sh script -qefc "'$0' {command}" $log || code=$?
        rm $log; echo "exit $code""#
    );
    run(node, &script)
}

fn partitions(console: &Console) -> Vec<Value> {
    column(&console.json("topics")["topics"], "/partitions")
}

#[test]
fn a_topic_is_altered_only_as_previewed() {
    let node = Node::start(writable());
    run(&node, "tidelog topic create t -p 1 -c segment.ms=3h");
    let console = Console::of(&node, &[]);
    let (_, form) = console.get("topics/t/alter");
    for current in ["7 days", "3 hours", "1 now"] {
        assert!(form.contains(current), "{current}: {form}");
    }
    let change = "settings=retention.ms%3D2+days&partitions=8";
    let confirm = |page: &str, change: &str| {
        console.post("topics/t/alter", &format!("{change}&confirm=1&{}", hidden_fields(page)))
    };
    let (_, preview) = console.post("topics/t/alter", change);
    assert!(
        preview.contains("7 days (default)") && preview.contains("2 days (topic)"),
        "{preview}"
    );

    let corrected = change.replace('8', "7");
    let (status, mut preview) = confirm(&preview, &corrected);
    assert!(status == 409 && preview.contains(STALE), "{preview}");
    for meanwhile in [
        "tidelog topic delete t -y; tidelog topic create t -p 1 -c segment.ms=3h",
        "tidelog topic alter t -p 2 -y",
        "tidelog topic alter t -c cleanup.policy=compact -y",
    ] {
        run(&node, meanwhile);
        let status;
        (status, preview) = confirm(&preview, &corrected);
        assert!(status == 409 && preview.contains(STALE), "{meanwhile}: {preview}");
    }
    assert_eq!(partitions(&console), [2]);
    assert_eq!(confirm(&preview, &corrected).0, 303);
    assert_eq!(partitions(&console), [7]);
    assert_eq!(console.json("topics/t")["config"]["retention.ms"], "172800000");
}

#[test]
fn a_command_changes_settings_only_as_previewed() {
    let node = Node::start(writable());
    run(&node, "tidelog topic create t");
    let (alter, set) = ("topic alter t -c retention.ms=10d", "config set log.retention.ms=20d");
    for (command, meanwhile, is_refused) in [
        (alter, "tidelog topic delete t -y; tidelog topic create t", true),
        (alter, "tidelog topic alter t -c retention.ms=30d -y", true),
        (alter, "seq 3 | tidelog produce t", false),
        (set, "tidelog config set log.retention.ms=40d -y", true),
        (set, "true", false),
    ] {
        let output = confirm_after(&node, command, meanwhile);
        assert_eq!(output.contains("has changed since the preview"), is_refused, "{output}");
        assert!(output.contains(&format!("exit {}", u8::from(is_refused))), "{output}");
    }
}

#[test]
fn a_topic_is_created_and_deleted_once_and_only_as_it_was_shown() {
    let node = Node::start(writable());
    let console = Console::of(&node, &[]);
    let submit =
        |page: &str, shown: &str| console.post(page, &format!("name=t&{}", hidden_fields(shown)));
    let (_, form) = console.get("new-topic");
    assert_eq!([(); 2].map(|()| submit("new-topic", &form).0), [303; 2]);

    let (_, mut form) = console.get("topics/t/delete");
    for meanwhile in
        ["tidelog topic delete t -y; tidelog topic create t", "seq 3 | tidelog produce t"]
    {
        run(&node, meanwhile);
        let status;
        (status, form) = submit("topics/t/delete", &form);
        assert!(status == 409 && form.contains(STALE), "{meanwhile}: {form}");
    }
    assert!(form.contains("with 3 records"), "{form}");
    run(&node, "seq 3 | tidelog produce t");
    assert_eq!([(); 2].map(|()| submit("topics/t/delete", &form).0), [303; 2]);
    assert_eq!(["alter", "delete"].map(|it| console.get(&format!("topics/t/{it}")).0), [404; 2]);
}

#[test]
fn a_refusal_names_the_accepted_forms_and_the_real_limit() {
    let node = Node::start(writable());
    run(&node, "tidelog topic create t -p 1");
    let console = Console::of(&node, &[]);
    let (twice, forms) = ("retention.ms is named twice", "2d or 2 days, or -1 or unlimited");
    let (sign, nodes) = ("expected the total without a sign", "the cluster has 1 running node");
    let keys = "segment.bytes, segment.index.bytes";
    for (field, expected) in [
        ("settings=retention.ms%3D1d%0Aretention.ms%3D2d", twice),
        ("settings=retention.ms%3Dtwo+days", forms),
        ("settings=colour%3Dred", keys),
        ("settings=retention.mss%3D1", "id you mean"),
        ("partitions=%2B2", sign),
    ] {
        for (page, more) in [("new-topic", "name=u"), ("topics/t/alter", "confirm=1")] {
            let (status, body) = console.post(page, &format!("{field}&{more}"));
            assert!(status >= 400 && body.contains(expected), "{page} {field}: {body}");
        }
    }
    let (_, body) = console.post("new-topic", "name=u&replicas=99999");
    assert!(body.contains(nodes) && body.contains("value=\"99999\""), "{body}");
    for command in ["topic create u", "topic alter t -y"] {
        let unknown_exit = if command.contains("alter") { 3 } else { 1 };
        for (flags, exit, expected) in [
            ("-c retention.ms=1d -c retention.ms=2d", 2, twice),
            ("-c 'retention.ms=two days'", 2, forms),
            ("-c colour=red", unknown_exit, keys),
            ("-p +2", 2, sign),
            ("-r 99999", 2, nodes),
        ] {
            check_all(&node, &[(&format!("{command} {flags}"), exit, expected)]);
        }
    }
    assert_eq!(partitions(&console), [1]);
}

#[test]
fn the_lists_show_the_retention_in_words_that_are_accepted() {
    let node = Node::start(writable());
    let console = Console::of(&node, &[]);
    assert_eq!(console.post("new-topic", "name=a&settings=retention.ms%3Dunlimited").0, 303);
    run(&node, "tidelog topic create b -c 'retention.ms=2 days' -c 'retention.bytes=1 GiB'");
    run(&node, "tidelog topic create c -c cleanup.policy=compact");
    let expected = ["unlimited", "2 days or 1 GiB per partition", "compacted"];
    assert_eq!(column(&console.json("topics")["topics"], "/retention"), expected);
    for shown in [console.get("topics").1, run(&node, "tidelog topic list --long")] {
        assert!(expected.iter().all(|words| shown.contains(words)), "{shown}");
    }
}

#[test]
fn one_request_serves_many_topics() {
    let node = Node::start(Options::default());
    let console = Console::of(&node, &[]);
    let requests = || {
        ["Metadata", "CreateTopics", "CreatePartitions", "DescribeConfigs", "DeleteTopics"]
            .map(|api| node.metric(&format!("tidelog_requests_total{{api=\"{api}\"}}")))
            .map(|count| count.unwrap_or(0.0))
    };
    for command in ["create", "alter -p 2 -y", "describe", "list --long", "delete -y"] {
        let before = requests();
        run(&node, &format!("tidelog topic {command} t{{1..60}}"));
        assert_eq!(console.get("topics").0, 200);
        let sent = requests().into_iter().zip(before).map(|(after, before)| after - before);
        let sent = Vec::from_iter(sent);
        assert!(sent.iter().all(|count| *count < 30.0), "{command}: {sent:?}");
        assert!(sent[1..].iter().any(|count| *count > 0.0), "{command}: {sent:?}");
    }
    assert_eq!(partitions(&console), [0; 0]);
}

#[test]
fn a_user_sees_only_the_buttons_and_figures_of_their_rights() {
    let options = writable().set("authorizer.class.name", STANDARD_AUTHORIZER);
    let node = Node::start(options.set("super.users", "User:root;User:CN=node"));
    let operator = Commands(format!("unix:{}", node.dir().display()));
    let grant = |right: &str| {
        operator.succeed(&[&format!("tidelog acl add -u ANONYMOUS --operation {right}")]);
    };
    operator.succeed(&["tidelog topic create t"]);
    grant("describe -t t");
    let console = Console::of(&node, &[]);
    let row = &console.json("topics")["topics"][0];
    assert_eq!(
        json!([row["bytes"], row["bytes_hidden"], row["retention"]]),
        json!([null, true, null])
    );
    for (page, link, right) in [
        ("topics", "new-topic", "create -t shop. --prefix"),
        ("topics/t", "topics/t/records", "read -t t"),
        ("topics/t", "topics/t/produce", "write -t t"),
        ("topics/t", "topics/t/settings", "describe_configs -t t"),
        ("topics/t", "topics/t/alter", "alter -t t"),
        ("topics/t", "topics/t/delete", "delete -t t"),
    ] {
        let has_link = || console.get(page).1.contains(&format!("href=\"/console/{link}\""));
        assert!(!has_link(), "{link}");
        grant(right);
        assert!(has_link(), "{link}");
    }
    assert_eq!(console.post("new-topic", "name=shop.orders").0, 303);
    check_all(&node, &[("topic create shop.carts", 0, "created topic shop.carts, which")]);

    operator.succeed(&["tidelog user create app --generate; tidelog user create root --generate"]);
    grant("describe --cluster");
    let marks = || column(&run(&node, "tidelog user list -o json").parse().unwrap(), "/super_user");
    assert_eq!(marks(), [Value::Null, Value::Null]);
    grant("describe_configs --cluster");
    assert_eq!(marks(), [false, true]);
    let table = run(&node, "tidelog user list");
    assert!(table.contains("SUPER-USER") && table.ends_with("yes\n"), "{table}");
}
