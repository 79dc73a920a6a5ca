//! Tests writing without the usual subject, checking a schema, and the console's schema pages.

use serde_json::{Value, json};
use tidelog_tests::{
    console::{Console, column},
    mirror::Commands,
    node::{Node, Options},
    registry::{Registry, numbered_schema},
    schema_registry::SchemaRegistry,
    status::run_line,
};

/// Registers the numbered schemas from 1 on under these subjects.
fn start(subjects: &[&str]) -> (Node, Registry) {
    let (node, registry) = Registry::start(Options::default().set("console.write", "true"));
    for (number, subject) in (1..).zip(subjects) {
        assert!(registry.register(subject, &numbered_schema(number))["id"].is_number());
    }
    (node, registry)
}

#[test]
fn text_is_not_written_where_consumers_expect_a_schema() {
    let (node, registry) = start(&["shop.Event", "retired-value", "typed-a.B", ":.x:linked-value"]);
    registry.call("DELETE /subjects/retired-value", &Value::Null);
    let (commands, console) = (Commands(node.bootstrap()), Console::of(&node, &[]));
    commands.succeed(&[
        "tidelog topic create events retired typed linked -p 2",
        "echo {} | tidelog produce events -p 0 -k a --value-schema shop.Event",
        "echo gone | tidelog produce events -p 0 -k a --null gone",
    ]);
    for (topic, reason) in [
        ("events", "recent value of events has schema 1"),
        ("retired", "retired-value is soft-deleted"),
        ("typed", "has the subject typed-a.B"),
        ("linked", "has the subject :.x:linked-value"),
    ] {
        let refusal = commands.check(&format!("echo {{}} | tidelog produce {topic}"), 2, reason);
        assert!(refusal.contains("set --value-schema to"), "{refusal}");
        let (status, page) = console.post(&format!("topics/{topic}/produce"), "value={}");
        assert!(status == 200 && page.contains(reason), "{page}");
    }
    commands.succeed(&[
        "echo {} | tidelog produce retired --value-schema 2",
        "echo {} | tidelog produce linked --value-schema 1",
        "echo a | tidelog produce typed --value-schema none -p 0",
        "echo b | tidelog produce typed -p 0",
    ]);
    let all = "for it in events retired linked typed; do tidelog consume $it; done | grep -v null";
    commands.check(&format!("echo $({all})"), 0, r#"{"f1":0} {"f2":0} {"f4":0} a b"#);
}

#[test]
fn a_group_stops_at_an_unknown_id_also_if_the_subject_is_in_a_context() {
    let (node, _) = start(&[":.x:t-value"]);
    let commands = Commands(node.bootstrap());
    commands.succeed(&[r"printf '\0\0\0\0\7a' | tidelog produce t --create --schema-registry ''"]);
    commands.check("tidelog consume t --group g --from start", 1, "--skip-undecodable");
}

#[test]
fn no_id_is_written_that_readers_resolve_to_another_schema() {
    let (node, registry) = start(&["a", ":.x:own-value", ":.x:b"]);
    registry.call("PUT /config/alias-value", &json!({ "alias": ":.x:own-value" }));
    let (commands, other) = (Commands(node.bootstrap()), "get another schema for that id");
    commands.succeed(&[
        "tidelog topic create own t alias -p 1",
        "echo {} | tidelog produce own --value-schema :.x:own-value",
    ]);
    for (line, exit, text) in [
        ("echo {} | tidelog produce t --value-schema :.x:own-value", 1, other),
        ("echo {} | tidelog produce t --value-schema :.x:b", 1, "get no schema for that id"),
        ("echo {} | tidelog produce own --value-schema a", 1, other),
        ("echo {} | tidelog produce alias", 1, other),
        ("tidelog consume own -o json | tidelog produce t --input json", 2, other),
        ("echo {} | tidelog produce t --value-schema a", 0, "encoded with schema 1"),
        ("tidelog consume t -o json | tidelog produce copy --create --input json", 0, "1 record"),
    ] {
        commands.check(line, exit, text);
    }
    let (status, page) =
        Console::of(&node, &[]).post("topics/t/produce", "value={}&value_schema=:.x:own-value");
    assert!(status == 400 && page.contains(other), "{page}");
}

#[test]
fn a_check_fails_if_the_registration_would() {
    let (node, registry) = start(&["frozen"]);
    registry.call("PUT /mode/frozen", &json!({ "mode": "READONLY" }));
    registry.call("PUT /mode/moving", &json!({ "mode": "IMPORT" }));
    let other = SchemaRegistry::serve(vec![
        ("/compatibility/subjects/a/versions".into(), json!({ "is_compatible": true })),
        ("/mode/a".into(), json!({ "mode": "READONLY" })),
    ]);
    for (subject, number, exit, text) in [
        ("frozen", 2, 1, "READONLY"),
        ("frozen", 1, 0, "is compatible"),
        ("moving", 1, 1, "IMPORT"),
        ("__GLOBAL", 1, 1, "reserved"),
        ("new", 1, 0, "no version yet"),
        (&format!("a --schema-registry {}", other.url), 1, 1, "READONLY"),
    ] {
        let line = format!("echo '{}' | tidelog schema check {subject} -", numbered_schema(number));
        Commands(node.bootstrap()).check(&line, exit, text);
    }
    assert_eq!(registry.get("/subjects"), json!(["frozen"]));
}

#[test]
fn a_schema_that_the_decoder_cannot_use_gets_a_warning() {
    let (node, _) = start(&[]);
    let unusable = "message A {} enum B { ONE = 1; }";
    for (command, text, is_usable) in [
        ("check a", unusable, false),
        ("register a", unusable, false),
        ("register :.x:m", "message M {}", true),
        ("check :.x:b --reference m=m:1", r#"import "m"; message B { M m = 1; }"#, true),
    ] {
        let echo = format!(r#"echo 'syntax = "proto3"; {text}'"#);
        let line = format!("{echo} | tidelog schema {command} - --type protobuf");
        let output = Commands(node.bootstrap()).check(&line, 0, "");
        assert_eq!(output.contains("warning: "), !is_usable, "{output}");
    }
}

#[test]
fn a_pipe_gets_a_valid_schema() {
    let json = json!({ "description": "\u{85}\u{200e}\u{2028}" });
    let proto = "message A {\r\n\toptional int32 a = 1;\r\n}";
    let url = SchemaRegistry::start(&[("JSON", &json.to_string()), ("PROTOBUF", proto)]).url;
    let get =
        |id: i32| run_line(&format!("tidelog schema get --id {id} --schema-registry {url}")).1;
    assert_eq!(serde_json::from_str::<Value>(&get(1)).ok(), Some(json));
    assert_eq!(get(2).trim_end(), proto);
}

#[test]
fn the_console_describes_live_and_soft_deleted_subjects() {
    let (node, registry) = start(&["a", "a", "a", "gone", ":.x:t-value"]);
    registry.call("PUT /config/a", &json!({ "compatibility": "FULL" }));
    registry.call("DELETE /subjects/a/versions/3", &Value::Null);
    registry.call("DELETE /subjects/gone", &Value::Null);
    let console = Console::of(&node, &[]);
    let list = console.json("schemas");
    let row =
        ["subject", "schemaType", "version", "compatibility"].map(|it| &list["subjects"][1][it]);
    assert_eq!(json!(row), json!(["a", "AVRO", 2, "FULL"]));
    assert_eq!(column(&list["deleted_subjects"], "/subject"), ["gone"]);
    assert_eq!(console.json("schemas/a")["version"], 2);
    assert!(console.get("schemas/gone").1.contains("This subject is soft-deleted"));
    for page in ["schemas?topic=t", "schemas?id=1&subject=t-value"] {
        assert_eq!(column(&console.json(page)["subjects"], "/subject"), [":.x:t-value"]);
    }
}

#[test]
fn a_difference_has_only_the_changes_and_their_context() {
    let (node, registry) = start(&[]);
    let fields = (0..100).map(|it| json!({ "name": format!("f{it}"), "type": "int" }));
    let mut schema = json!({ "type": "record", "name": "R", "fields": Value::from_iter(fields) });
    registry.register("a", &schema.to_string());
    schema["fields"][80]["type"] = "long".into();
    registry.register("a", &schema.to_string());
    let lines = column(&Console::of(&node, &[]).json("schemas/a")["difference"]["lines"], "");
    let marks = String::from_iter(lines.iter().map(|it| &it.as_str().unwrap()[..1]));
    assert_eq!(marks, "@    -+    ");
}
