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

use crate::commands::everyday_commands::run;

pub const STATUS: &str =
    r#"{"type":"record","name":"R","fields":[{"name":"status","type":"string"}]}"#;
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

/// Checks the console and `consume`, and returns the lines that `consume` has printed.
fn assert_decoded_or_reason(
    node: &Node,
    registry: &SchemaRegistry,
    cases: &[(Vec<u8>, &str)],
) -> Value {
    let page = Console::of(node, &[]).json("topics/t/records?from=start");
    let printed =
        run(node, &format!("tidelog consume t -o json --schema-registry {}", registry.url));
    let printed = json_lines(&printed);
    for (index, (_, reason)) in cases.iter().enumerate() {
        let (shown, line) = (&page["records"][index]["value"], &printed[index]);
        if reason.is_empty() {
            assert_eq!(shown["text"], "{\n  \"status\": \"paid\"\n}", "{page}");
            assert_eq!(line["value_decoded"], json!({ "status": "paid" }), "{printed}");
            assert_eq!(line["value_schema"], json!({ "id": 1, "format": "Avro", "type": "R" }));
        } else {
            let has_reason = |text: &Value| text.as_str().is_some_and(|it| it.contains(reason));
            assert!(shown["format"] == "hex" && has_reason(&shown["problem"]), "{reason}: {shown}");
            assert!(has_reason(&line["value_error"]), "{reason}: {line}");
        }
    }
    printed
}

// This schema can use most of a command's time for decoding, so it has a test of its own.
#[test]
fn a_schema_that_ends_the_decoder_affects_only_its_own_records() {
    // Each message's full name repeats the package, so the compiler would need a gigabyte.
    let messages = String::from_iter((0..2_000).map(|number| format!("message M{number} {{}}")));
    let too_costly = format!("package {}; {messages}", "p".repeat(500_000));
    let registry = SchemaRegistry::start(&[("AVRO", STATUS), ("PROTOBUF", &too_costly)]);
    let fatal = (framed(2, PAID), "while it loaded the schema");
    let cases = [(framed(1, PAID), ""), fatal.clone(), fatal, (framed(1, PAID), "")];
    let node = node_with(&registry.url, cases.iter().map(|it| it.0.clone()).collect());
    assert_decoded_or_reason(&node, &registry, &cases);
}

#[test]
fn what_cannot_be_decoded_is_hex_with_a_reason_and_the_other_records_are_decoded() {
    let too_deep = "message M {".repeat(100_000);
    let too_large = " ".repeat(3 << 20);
    let nulls = r#"{"type":"array","items":"null"}"#;
    let registry = SchemaRegistry::start(&[
        ("AVRO", STATUS),
        ("AVRO", "{"),
        ("PROTOBUF", &too_deep),
        ("JSON", &too_large),
        ("AVRO", nulls),
    ]);
    let cases = [
        (framed(1, PAID), ""),
        (framed(1, b"\x7f"), "schema 1: cannot decode the record"),
        (framed(2, PAID), "schema 2: the schema is invalid"),
        (framed(3, PAID), "nested too deeply"),
        (framed(4, PAID), "larger than 2 MiB"),
        (framed(5, b"\x80\x80\x80\x10\0"), "schema 5: cannot decode the record"),
        (framed(9, PAID), "it has no /schemas/ids/9"),
        (framed(1, PAID), ""),
    ];
    let repeated_misses = vec![framed(9, PAID); 30];
    let values = cases.iter().map(|it| it.0.clone()).chain(repeated_misses.clone());
    let node = node_with(&registry.url, values.collect());
    let console = Console::of(&node, &[]);
    let printed = assert_decoded_or_reason(&node, &registry, &cases);
    let requests = registry.requests();
    let found = console.json("topics/t/records?search=value.status%3Dpaid");
    assert_eq!(column(&found["records"], "/offset"), [0, 7]);
    // Each of the four misses may expire and be fetched again, but not once for every record.
    assert!(registry.requests() - requests < repeated_misses.len(), "misses are not cached");

    let (status, lines) = console.get("topics/t/records/download?records=0.7_0.1_0.99_7.0");
    let missing = |partition, offset| {
        let error = "the record was deleted or compacted, or has never existed";
        json!({ "topic": "t", "partition": partition, "offset": offset, "error": error })
    };
    let expected = json!([printed[7], printed[1], missing(0, 99), missing(7, 0)]);
    assert_eq!((status, json_lines(&lines)), (200, expected));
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
    for (search, message) in [("value.a~b", "is not understood"), ("a=b", "write value.a=b")] {
        let console = Console::of(&node, &["--data-urlencode", &format!("search={search}")]);
        let notes = console.json("topics/t/records")["notes"].to_string();
        let printed = run(&node, &format!("tidelog consume t --filter '{search}'"));
        assert!(notes.contains(message) && printed.contains(message), "{notes} {printed}");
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
fn a_group_commits_up_to_a_record_that_it_cannot_decode_unless_told_to_skip_it() {
    let (right, other) =
        (SchemaRegistry::start(&[("AVRO", STATUS)]).url, SchemaRegistry::start(&[]).url);
    let plain = br#"{"status":"paid"}"#.to_vec();
    let node = node_with("", vec![plain.clone(), framed(1, PAID), plain]);
    let (paid, down) = ("--filter value.status=paid", ports::free());
    for (group, (flags, reason)) in [
        (format!("--schema-registry http://127.0.0.1:{down}"), "nothing listens on that port"),
        (format!("--schema-registry {right}/api {paid}"), "check the URL"),
        (format!("--schema-registry {other} {paid}"), "it has no /schemas/ids/1"),
        (paid.to_owned(), "--filter needs a registry"),
    ]
    .iter()
    .enumerate()
    {
        let consume = format!("tidelog consume t -g {group} -F '%o '");
        let refusal = run(&node, &format!("! {consume} {flags}"));
        let parts = ["0 ", "cannot decode the value at offset 1 of t-0", reason];
        assert!(parts.iter().all(|part| refusal.contains(part)), "{refusal}");
        assert_eq!(run(&node, &format!("{consume} --schema-registry {right} {paid}")), "1 2 ");
    }
    for (group, flags, expected) in [
        ("skips", format!("--schema-registry {other} {paid} --skip-undecodable"), "0 2 "),
        ("copies", String::new(), "0 1 2 "),
        ("needs-no-value", "--filter key=null --filter header.a=b".to_owned(), ""),
    ] {
        let consume = format!("tidelog consume t -g {group} -F '%o ' 2>/dev/null");
        assert_eq!(run(&node, &format!("{consume} {flags}; {consume}")), expected, "{group}");
    }
    let refusal = run(&node, "! tidelog consume t -g typo --filter value.status~paid");
    assert!(refusal.contains("the group would commit past"), "{refusal}");

    let share = "tidelog consume t --share-group s -F '%o ' --schema-registry";
    run(&node, "tidelog group config s share.auto.offset.reset=earliest");
    assert_eq!(run(&node, &format!("! {share} {other} 2>/dev/null")), "0 ");
    let refusal = run(&node, &format!("! {share} {other}"));
    assert!(refusal.contains("now have a delivery count of up to 2."), "{refusal}");
    assert_eq!(run(&node, &format!("{share} {right} -n 2")), "1 2 ");
}

#[test]
fn a_schema_and_its_references_come_from_the_context_of_the_topic() {
    let reference = json!([{ "name": "R", "subject": "r", "version": 1 }]);
    let own = json!({ "subject": ":.team:t-value", "schema": "\"R\"", "references": reference });
    let foreign = json!({ "schema": STATUS.replace("status", "foreign") });
    let responses = [
        ("/schemas/ids/1?subject=t-value", own),
        ("/subjects/%3A.team%3Ar/versions/1", json!({ "schema": STATUS })),
        ("/schemas/ids/1", foreign.clone()),
        ("/subjects/r/versions/1", foreign),
    ];
    let registry = SchemaRegistry::serve(responses.map(|it| (it.0.to_owned(), it.1)).into());
    let node = node_with("", vec![framed(1, PAID)]);
    let consume = format!(
        "tidelog consume t -o json | tidelog produce u --create --input json >/dev/null
         for topic in t u; do tidelog consume $topic --schema-registry {}; done",
        registry.url
    );
    assert_eq!(run(&node, &consume), "{\"status\":\"paid\"}\n{\"foreign\":\"paid\"}\n");
}

#[test]
fn a_java_long_as_the_key_is_not_taken_for_a_schema_id() {
    let registry =
        SchemaRegistry::with_subjects(&[("avro-key", "\"int\""), ("longs-value", STATUS)]);
    let node = Node::start(Options::default());
    // The first key is both the long 25,198,593 and schema 1's int 8,192. The second is a time.
    let (both, time, avro) = ("AAAAAAGAgAE=", "AAABm0XusgA=", "AAAAAAIIcGFpZA==");
    for (topic, key, value, expected) in [
        ("avro", both, avro, json!(8192)),
        ("copy", both, avro, json!(8192)),
        ("longs", both, avro, Value::Null),
        ("plain", both, "YQ==", Value::Null),
        ("times", time, avro, Value::Null),
    ] {
        let record = json!({ "key_base64": key, "value_base64": value });
        let script = format!(
            "echo '{record}' | tidelog produce {topic} --create --input json >/dev/null
             tidelog consume {topic} -g g -o json --schema-registry {}",
            registry.url
        );
        let line: Value = serde_json::from_str(&run(&node, &script)).expect("JSON without a note");
        assert_eq!(
            [&line["key_decoded"], &line["key_error"]],
            [&expected, &Value::Null],
            "{topic}"
        );
    }
    let tombstone = json!({ "key_base64": both, "value": null });
    run(&node, &format!("echo '{tombstone}' | tidelog produce deleted --create --input json"));
    let line =
        run(&node, &format!("tidelog consume deleted -o json --schema-registry {}", registry.url));
    assert!(!line.contains("key_decoded"), "{line}");
    assert_eq!(run(&node, "tidelog consume plain -g other --filter a"), "a\n");
}
