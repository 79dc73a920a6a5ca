//! Tests decoding and searching in the console and in `consume`, also where decoding fails.

use serde_json::{Value, json};
use tidelog_tests::{
    batch::Batch,
    console::{Console, column},
    node::{Node, Options},
    ports,
    schema_registry::SchemaRegistry,
    status::run_line,
};

use crate::everyday_commands::run;

const STATUS: &str = r#"{"type":"record","name":"R","fields":[{"name":"status","type":"string"}]}"#;
const PAID: &[u8] = b"\x08paid";

fn framed(id: u8, bytes: &[u8]) -> Vec<u8> {
    [&[0, 0, 0, 0, id][..], bytes].concat()
}

/// Starts a node with this registry, whose topic `t` has these values.
fn node_with(registry_url: &str, values: Vec<Vec<u8>>) -> Node {
    let node = Node::start(Options::default().set("console.schema.registry.url", registry_url));
    run(&node, "tidelog topic create t -p 1");
    let written = node.wire().produce("t", Batch::new(values).encode().freeze());
    assert_eq!(written.expect("a running node").0, 0);
    node
}

fn json_lines(text: &str) -> Value {
    text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()).collect()
}

#[test]
fn what_cannot_be_decoded_is_hex_with_a_reason_and_the_other_records_are_decoded() {
    // Each message's full name repeats the package, so the compiler would need a gigabyte.
    let messages = String::from_iter((0..2_000).map(|number| format!("message M{number} {{}}")));
    let too_costly = format!("package {}; {messages}", "p".repeat(500_000));
    let too_deep = "message M {".repeat(100_000);
    let too_large = " ".repeat(3 << 20);
    let nulls = r#"{"type":"array","items":"null"}"#;
    let registry = SchemaRegistry::start(&[
        ("AVRO", STATUS),
        ("AVRO", "{"),
        ("PROTOBUF", &too_costly),
        ("JSON", &too_large),
        ("AVRO", nulls),
        ("PROTOBUF", &too_deep),
    ]);
    let cases = [
        (framed(1, PAID), ""),
        (framed(1, b"\x7f"), "schema 1: cannot decode the record"),
        (framed(2, PAID), "schema 2: the schema is invalid"),
        (framed(3, PAID), "while it loaded the schema"),
        (framed(3, PAID), "while it loaded the schema"),
        (framed(4, PAID), "larger than 2 MiB"),
        (framed(5, b"\x80\x80\x80\x10\0"), "schema 5: cannot decode the record"),
        (framed(6, PAID), "recursion limit"),
        (framed(9, PAID), "it has no /schemas/ids/9"),
        (framed(1, PAID), ""),
    ];
    let repeated_misses = vec![framed(9, PAID); 30];
    let values = cases.iter().map(|it| it.0.clone()).chain(repeated_misses.clone());
    let node = node_with(&registry.url, values.collect());
    let console = Console::of(&node, &[]);
    let page = console.json("topics/t/records?from=start");
    let printed =
        run(&node, &format!("tidelog consume t -o json --schema-registry {}", registry.url));
    let printed = json_lines(&printed);
    for (index, (_, reason)) in cases.iter().enumerate() {
        let (shown, line) = (&page["records"][index]["value"], &printed[index]);
        if reason.is_empty() {
            assert_eq!(shown["text"], "{\n  \"status\": \"paid\"\n}", "{page}");
            assert_eq!(line["value_decoded"], json!({ "status": "paid" }), "{printed}");
        } else {
            let has_reason = |text: &Value| text.as_str().is_some_and(|it| it.contains(reason));
            assert!(shown["format"] == "hex" && has_reason(&shown["problem"]), "{reason}: {shown}");
            assert!(has_reason(&line["value_error"]), "{reason}: {line}");
        }
    }
    let requests = registry.requests();
    let found = console.json("topics/t/records?search=value.status%3Dpaid");
    assert_eq!(column(&found["records"], "/offset"), [0, 9]);
    // Each of the four misses may expire and be fetched again, but not once for every record.
    assert!(registry.requests() - requests < repeated_misses.len(), "misses are not cached");

    let (status, lines) = console.get("topics/t/records/download?records=0.9_0.1_0.99_7.0");
    assert_eq!((status, json_lines(&lines)), (200, json!([printed[9], printed[1]])));
    assert_eq!(console.get("topics/t/records/download").0, 400);
}

#[test]
fn a_registry_that_is_down_or_not_set_leaves_hex_and_says_so() {
    let url = format!("http://user:hunter2@127.0.0.1:{}", ports::free());
    let mut node = node_with(&url, vec![framed(1, b"a long text in a binary encoding")]);
    let console = Console::of(&node, &[]);
    let printed = run(&node, &format!("tidelog consume t --schema-registry {url}"));
    assert!(printed.starts_with("00 00 00 00 01 61 20"), "{printed}");
    for text in [printed, console.get("topics/t/records").1] {
        assert!(text.contains("cannot reach the registry") && !text.contains("hunter2"), "{text}");
    }
    let search = "topics/t/records?search=value.status%3Dpaid";
    for text in [console.json(search)["notes"].to_string(), console.get(search).1] {
        let parts = ["1 record could not be decoded", "cannot reach the registry"];
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    }
    assert!(!console.json("cluster/nodes/1").to_string().contains("hunter2"));
    let (exit, refusal) = run_line(&format!(
        "tidelog config set console.schema.registry.url=http://127.0.0.1:1 -y -b {}",
        node.bootstrap()
    ));
    assert!(exit == 1 && refusal.contains("can't change while a node runs"), "{refusal}");

    node.terminate();
    node.change(|options| options.set("console.schema.registry.url", ""));
    node.restart();
    let page = console.json("topics/t/records");
    assert_eq!(page["records"][0]["value"]["format"], "hex");
    assert!(page["notes"].to_string().contains("console.schema.registry.url"), "{page}");
}

#[test]
fn the_console_and_consume_share_their_search_and_their_formats() {
    let order = br#"{"status":"paid","name":"M\u00fcller"}"#;
    let node = node_with("", vec![b"\0\0\x01\0".into(), order.into(), b"unpaid".into()]);
    for (search, format, expected) in [
        (r#""status": "paid""#, "auto", &[1][..]),
        ("Müller", "auto", &[1]),
        ("value.status=paid", "auto", &[1]),
        ("paid", "auto", &[1, 2]),
        ("value=256", "integer", &[0]),
        ("75 6e", "hex", &[2]),
    ] {
        let console = Console::of(&node, &["--data-urlencode", &format!("search={search}")]);
        let page = console.json(&format!("topics/t/records?value_format={format}"));
        assert_eq!(column(&page["records"], "/offset"), expected, "{search}");
        let line = format!("tidelog consume t -o json --filter '{search}' --value-format {format}");
        assert_eq!(column(&json_lines(&run(&node, &line)), "/offset"), expected, "{search}");
    }
    assert_eq!(run(&node, "tidelog consume t -n 1 --value-format integer"), "256\n");
    let twice = "tidelog consume t -g g --filter paid -n 1 -F '%o '; tidelog consume t -g g -F %o";
    assert_eq!(run(&node, twice), "1 2", "the group continues after the last printed record");
}

#[test]
fn a_download_refuses_a_large_record_and_repeats_none() {
    let node = Node::start(Options::default());
    run(
        &node,
        "tidelog topic create t -p 1 -c max.message.bytes=4MiB; echo a | tidelog produce t
         head -c 3M /dev/zero | tidelog produce t --input whole",
    );
    let console = Console::of(&node, &[]);
    let (status, page) = console.get("topics/t/records/download?records=0.1");
    assert!(status == 400 && page.contains("too large for a download"), "{status}");
    let lines = json_lines(&console.get("topics/t/records/download?records=0.0_0.1_0.0").1);
    assert_eq!(column(&lines, "/offset"), [0, 1]);
    assert!(lines[1]["error"].as_str().is_some_and(|it| it.contains("tidelog consume")));
}

#[test]
fn a_group_does_not_commit_past_a_record_that_its_filter_could_not_read() {
    let registry = SchemaRegistry::start(&[("AVRO", STATUS)]);
    let node = node_with("", vec![framed(9, PAID), framed(1, PAID)]);
    let consume = "tidelog consume t -g g --filter value.status=paid -F %o --schema-registry";
    let refusal = run(&node, &format!("! {consume} http://127.0.0.1:{}", ports::free()));
    assert!(refusal.contains("cannot apply --filter at offset 0 of t-0"), "{refusal}");
    // A schema that doesn't exist must not block the group.
    assert_eq!(run(&node, &format!("{consume} {} 2>/dev/null", registry.url)), "1");
}
