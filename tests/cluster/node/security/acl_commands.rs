//! Tests `tidelog acl`, observe mode and the audit log against a real node.

use std::{fs, process::Command};

use serde_json::{Value, json};
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    external_programs::{finish, tidelog},
    node::{Node, Options, STANDARD_AUTHORIZER},
    status::wait_for_finding,
};

/// Runs a line in a shell, and returns its exit code and its output on both streams.
fn shell(node: &Node, line: &str) -> (i32, String) {
    let mut command = Command::new("bash");
    command.args(["-c", &format!("tidelog() {{ \"$0\" \"$@\"; }}; exec 2>&1; {line}")]);
    command.arg(tidelog()).env("TIDELOG_BOOTSTRAP_SERVERS", node.bootstrap());
    let output = finish(command, "");
    (output.status.code().expect("no signal"), String::from_utf8(output.stdout).expect("text"))
}

#[track_caller]
fn expect(node: &Node, code: i32, line: &str) -> String {
    let (exit_code, output) = shell(node, line);
    assert_eq!(exit_code, code, "{line}: {output}");
    output
}

/// Runs the commands that `why` or `preview` has suggested, and returns their number.
fn run_suggestions(node: &Node, output: &str) -> usize {
    let commands = output.lines().filter(|line| line.starts_with("  tidelog acl "));
    let commands: Vec<_> =
        commands.map(|it| it.replacen("acl delete", "acl delete -y", 1)).collect();
    commands.iter().for_each(|command| drop(expect(node, 0, command)));
    commands.len()
}

fn with_authorizer() -> Options {
    Options::default().set("authorizer.class.name", STANDARD_AUTHORIZER)
}

#[test]
fn acls_are_added_listed_explained_and_deleted() {
    let node = Node::start(with_authorizer().set("super.users", "User:ANONYMOUS"));
    let added = expect(&node, 0, "tidelog acl add -u shop --producer -t ord --prefix");
    assert!(added.starts_with("added 3 ACLs:\n"), "{added}");
    expect(&node, 0, "tidelog acl add -u '*' --deny --operation write -t orders --host 10.0.0.7");
    let listed = "\
        PRINCIPAL  PERMISSION  OPERATION  TYPE   NAME    PATTERN  HOST\n\
        User:*     Deny        Write      Topic  orders  Literal  10.0.0.7\n";
    assert_eq!(expect(&node, 0, "tidelog acl list -t orders -u '*'"), listed);
    let why = "tidelog acl why -u shop --operation write -t orders";
    let allowed = "User:shop at 127.0.0.1 may Write Topic orders\n  \
                   rule: Allow User:shop from * to Write Topic prefix ord\n";
    assert_eq!(expect(&node, 0, why), allowed);
    let why = format!("{why} --host 10.0.0.7");
    let denied = expect(&node, 1, &why);
    assert!(denied.contains("rule: Deny User:* from 10.0.0.7 to Write Topic orders\n"), "{denied}");
    assert_eq!(run_suggestions(&node, &denied), 2);
    expect(&node, 0, &why);
    assert!(expect(&node, 2, "tidelog acl delete -u shop").contains("nothing is deleted"));
    assert!(expect(&node, 0, "tidelog acl delete -u shop --yes").starts_with("deleted 4 ACLs:\n"));
    expect(&node, 3, "tidelog acl delete -u shop --yes");
    assert_eq!(expect(&node, 0, "tidelog acl list -o json"), "[]\n");
}

#[test]
fn a_node_without_an_authorizer_says_what_to_set_and_has_no_audit_log() {
    let node = Node::start(Options::default());
    for command in ["list", "why", "preview", "add -u a --producer -t t"] {
        let output = expect(&node, 1, &format!("tidelog acl {command}"));
        assert!(output.contains("SECURITY_DISABLED") && output.contains(STANDARD_AUTHORIZER));
    }
    assert!(!node.dir().join("audit").exists());
}

#[test]
fn the_commands_of_a_preview_let_the_same_clients_work_once_acls_are_enforced() {
    let mut node = Node::start(with_authorizer().set("authorizer.mode", "observe"));
    // The group's name needs every kind of quoting. The group doesn't exist.
    let workload = |topic: &str| {
        let created = expect(&node, 0, &format!("echo x | tidelog produce {topic} --create"));
        let (code, _) = shell(&node, r"tidelog group describe -- $'-g \'$(exit 9)\n\e'");
        (created, code)
    };
    assert_eq!(workload("orders").1, 3);
    let preview = expect(&node, 5, "tidelog acl preview");
    assert!(!preview.contains('\x1b'), "{preview}");
    for part in ["--operation Create --topic orders", "PLAINTEXT  tidelog-cli", "observe mode"] {
        assert!(preview.contains(part), "{part}: {preview}");
    }
    assert!(run_suggestions(&node, &preview) > 3, "{preview}");
    assert_eq!(node.metric("tidelog_authorizer_refusals_total").unwrap(), 0.0);
    assert!(node.metric("tidelog_authorizer_observed_refusals_total").unwrap() > 3.0);

    wait_for_finding(&format!("-b {}", node.bootstrap()), "acls_not_enforced");
    assert_eq!(
        alter(&mut node.wire(), ConfigResource::EveryNode, "authorizer.mode", Some("enforce")),
        0
    );
    assert_eq!(workload("orders").1, 3);
    for _ in 0..2 {
        expect(&node, 1, "tidelog consume secrets");
    }
    let alter = expect(&node, 1, "tidelog acl why -u ANONYMOUS --operation alter --cluster");
    assert!(!alter.contains("acl add") && alter.contains("Give those clients a user"), "{alter}");
    expect(&node, 2, "tidelog acl add -u User:shop --producer -t orders");
    let why = expect(&node, 0, "tidelog acl why -t secrets -o json");
    let why: Value = serde_json::from_str(&why).unwrap();
    assert_eq!(why.as_array().map(Vec::len), Some(1), "{why}");
    assert_eq!([&why[0]["allowed"], &why[0]["refused"]["enforced"]], [false, true]);
    assert!(node.metric("tidelog_authorizer_refusals_total").unwrap() >= 2.0);

    assert!(node.terminate().success());
    let audited = |file: &str, key: &str, value: &str| -> Vec<Value> {
        let text = fs::read_to_string(node.dir().join("audit").join(file)).unwrap();
        let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let lines = lines.filter(|line| line[key] == value);
        lines.map(|it| json!([it["event"], it["principal"], it["api"], it["result"]])).collect()
    };
    let refused = json!(["refused", "User:ANONYMOUS", "Metadata", null]);
    assert_eq!(audited("refusals.log", "resource", "secrets"), [refused]);
    let enforced = json!(["change", "User:ANONYMOUS", "IncrementalAlterConfigs", "OK"]);
    let change = "all brokers: set authorizer.mode=enforce";
    assert_eq!(audited("changes.log", "change", change), [enforced]);
}
