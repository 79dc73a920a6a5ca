//! Tests that the commands print ids and settings as text, whatever characters they hold.

use std::process::Command;

use kafka_protocol::{
    messages::{
        FindCoordinatorRequest, InitProducerIdRequest, JoinGroupRequest, RequestHeader,
        TransactionalId, join_group_request::JoinGroupRequestProtocol,
    },
    protocol::{Encodable as _, Request as _},
};
use serde_json::Value;
use tidelog_tests::{
    external_programs::{finish, tidelog, wait_until},
    groups::{await_coordinator, group_id},
    node::{NODE_TIMEOUT, Node, Options},
    wire::{Wire, text},
};

/// An escape sequence, a line break, a C1 and a bidi control, wide characters and shell syntax.
pub const NAME: &str = "\x1b[31m\nline\u{9b}\u{202e}日本 '\"$(x)";
/// How text shows [`NAME`] up to its double quote, which a message escapes if it quotes the name.
pub const SHOWN: &str = r"\u{1b}[31m\nline\u{9b}\u{202e}日本 '";

#[test]
fn ids_and_settings_stay_text_in_tables_json_errors_and_suggested_commands() {
    let options = Options::default().set("group.initial.rebalance.delay.ms", "0");
    let options = options.set("offsets.topic.num.partitions", "1");
    let node = Node::start(options.set("transaction.state.log.num.partitions", "1"));
    let shows = |line: &str| {
        let output = shell(&node, line);
        assert!(output.contains(SHOWN), "{line}: {output}");
        output
    };
    shell(&node, "seq 3 | tidelog produce t --create");
    shows(r#"tidelog group reset "$NAME" --create -t t --to 1 --yes"#);
    let mut member = node.wire();
    await_coordinator(&mut member, "t");
    join_with_client_id(&mut member, "members");
    init_transactional_id(&node);
    for line in [
        "tidelog status",
        "tidelog group list",
        r#"tidelog group describe "$NAME""#,
        "tidelog group describe members",
        "tidelog group delete members --yes",
        r#"tidelog group reset "$NAME"x -t t --to 0"#,
        r#"tidelog group delete-offsets "$NAME" -t t -p 7"#,
        r#"tidelog topic list "$NAME""#,
        "tidelog transaction list --all",
        r#"tidelog transaction describe "$NAME""#,
        r#"tidelog transaction abort "$NAME" --yes"#,
        r#"tidelog topic create "$NAME""#,
        r#"tidelog topic describe "$NAME""#,
        r#"tidelog topic trim "$NAME" --before end"#,
        r#"tidelog topic alter t -c "leader.replication.throttled.replicas=$NAME" --yes"#,
        r#"tidelog config set "cordoned.log.dirs=/$NAME" --node 1 --yes"#,
        "tidelog config get",
        r#"tidelog consume "$NAME""#,
        r#"tidelog config get "$NAME""#,
        r#"tidelog settings --effective --set "broker.rack=$NAME""#,
        r#"tidelog quota set --client-id "$NAME" --produce 1MB"#,
        "tidelog quota list",
        r#"tidelog user create --generate "$NAME""#,
    ] {
        shows(line);
    }
    for (line, pointer) in [
        ("group list", "/0/group"),
        ("group describe members", "/0/members/0/client_id"),
        ("transaction list --all", "/0/id"),
    ] {
        let json: Value = shell(&node, &format!("tidelog {line} -o json")).parse().unwrap();
        assert_eq!(json.pointer(pointer), Some(&NAME.into()), "{line}: {json}");
    }
    let exists = shows(r#"tidelog user create --generate "$NAME""#);
    let suggested = exists.rsplit('`').nth(1).unwrap();
    assert!(shows(&format!("{suggested} --generate")).contains("changed the password"));
    assert!(shows(r#"tidelog group delete "$NAME" --yes"#).starts_with("deleted group"));
}

/// Runs a line in a shell and returns all its output, which must hold no part of [`NAME`] raw.
pub fn shell(node: &Node, line: &str) -> String {
    let mut bash = Command::new("bash");
    bash.args(["-c", &format!("exec 2>&1; tidelog() {{ \"$0\" \"$@\"; }}; {line}")]).arg(tidelog());
    bash.env("NAME", NAME).env("TIDELOG_BOOTSTRAP_SERVERS", node.bootstrap());
    let output = String::from_utf8(finish(bash, "").stdout).expect("text");
    for raw in ["\x1b", "\nline", "\u{9b}", "\u{202e}"] {
        assert!(!output.contains(raw), "{line}: {output:?}");
    }
    output
}

/// Joins a group with [`NAME`] as the client id, which is also part of the member id.
fn join_with_client_id(member: &mut Wire, group: &str) {
    const VERSION: i16 = 3;
    let header = RequestHeader::default()
        .with_request_api_key(JoinGroupRequest::KEY)
        .with_request_api_version(VERSION)
        .with_client_id(Some(text(NAME)));
    let join = JoinGroupRequest::default()
        .with_group_id(group_id(group))
        .with_session_timeout_ms(600_000)
        .with_rebalance_timeout_ms(600_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name(text("range"))]);
    let mut frame = Vec::new();
    header.encode(&mut frame, 1).and_then(|()| join.encode(&mut frame, VERSION)).expect("valid");
    member.send_frame(&frame).and_then(|()| member.receive_frame()).expect("a response");
}

fn init_transactional_id(node: &Node) {
    let find = FindCoordinatorRequest::default().with_key(text(NAME)).with_key_type(1);
    let init = InitProducerIdRequest::default()
        .with_transactional_id(Some(TransactionalId(text(NAME))))
        .with_transaction_timeout_ms(600_000);
    let mut wire = node.wire();
    wait_until("the producer has an id", NODE_TIMEOUT, || {
        wire.call(&find, 2).expect("a response").error_code == 0
            && wire.call(&init, 2).expect("a response").error_code == 0
    });
}
