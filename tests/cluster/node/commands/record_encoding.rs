//! Tests writing with a schema, in `produce` and in the console, and the files that editors save.

use tidelog_tests::{
    console::{Console, column},
    node::{Node, Options},
    ports,
    schema_registry::SchemaRegistry,
};

use crate::commands::{everyday_commands::run, record_decoding::STATUS};

const ENCODED_NEW: &str = "00 00 00 00 01 06 6e 65 77";

fn start(has_registry: bool) -> (Node, String) {
    let url = SchemaRegistry::with_subjects(&[("t-value", STATUS), ("t-key", "\"string\"")]).url;
    let options = Options::default().set("console.write", "true");
    let setting = if has_registry { url.as_str() } else { "" };
    let node = Node::start(options.set("console.schema.registry.url", setting));
    run(&node, "tidelog topic create t -p 1; tidelog topic create u -p 1");
    (node, url)
}

fn newest(node: &Node, topic: &str) -> String {
    run(
        node,
        &format!("tidelog consume {topic} --from -1 -F %s --key-format hex --value-format hex"),
    )
}

#[test]
fn produce_encodes_with_the_topics_schema_or_a_chosen_one() {
    let (node, url) = start(false);
    let (registry, new) = (format!("--schema-registry {url}"), r#"echo '{"status": "new"}'"#);
    let down = format!("--schema-registry http://127.0.0.1:{}", ports::free());
    let plain = "7b 22 73 74 61 74 75 73 22 3a 20 22 6e 65 77 22 7d";
    let object = r#"echo '{"value": {"status": "new"}}'"#;
    for (input, topic, flags, expected) in [
        (new, "t", format!("{registry} --value-schema none"), plain),
        (new, "t", format!("{registry} -k customer-7"), ENCODED_NEW),
        (new, "u", registry.clone(), plain),
        (new, "u", format!("{registry} --value-schema 1"), ENCODED_NEW),
        (object, "u", format!("{registry} --value-schema t-value:1 --input json"), ENCODED_NEW),
        // A copy keeps its bytes, and needs no registry.
        ("tidelog consume t --from -1 -o json", "u", format!("{down} --input json"), ENCODED_NEW),
    ] {
        let report = run(&node, &format!("{input} | tidelog produce {topic} {flags}"));
        assert!(report.contains("1 record is in"), "{report}");
        assert_eq!(newest(&node, topic), expected, "{flags}");
    }
    assert_eq!(
        run(&node, &format!("tidelog consume t --from -1 -F %k {registry}")),
        "\"customer-7\""
    );
    for (flags, reason) in [
        ("--value-schema latest".to_owned(), "requires --schema-registry"),
        (format!("{registry} --value-schema latest"), "the registry has no subject u-value"),
        (format!("{registry} --value-schema t-value:2"), "it has no /subjects/t-value/versions/2"),
        (down, "--value-schema none writes values as they are"),
    ] {
        let refusal = run(&node, &format!("! {new} | tidelog produce u {flags}"));
        assert!(refusal.contains(reason), "{refusal}");
    }
    assert_eq!(run(&node, "tidelog consume u -F '%o '"), "0 1 2 3 ");
}

#[test]
fn a_value_that_does_not_fit_names_its_field_and_nothing_is_written() {
    let ((node, url), folder) = (start(false), tempfile::tempdir().unwrap());
    let file = folder.path().join("values");
    // The bad line comes long after the first write would have been sent.
    let good = format!("{{\"status\":\"{}\"}}\n", "x".repeat(100_000)).repeat(30);
    std::fs::write(&file, good + "{\"status\":7}\n").unwrap();
    let (produce, file) = (format!("tidelog produce t --schema-registry {url}"), file.display());
    for (script, line) in [
        (format!("! {produce} {file}"), "line 31: "),
        (format!(r#"! printf '{{"status":"a"}}\n{{"status":7}}\n' | {produce}"#), "line 2: "),
    ] {
        let refusal = run(&node, &script);
        let parts = [line, "field status: expected a string, not 7", "tip: nothing was written"];
        assert!(parts.iter().all(|part| refusal.contains(part)), "{refusal}");
    }
    assert_eq!(newest(&node, "t"), "");
    let report = run(&node, r#"printf '{\n  "a": 1\n}\n' | tidelog produce u"#);
    assert!(report.contains("line 1 begins a JSON document of several lines"), "{report}");
}

#[test]
fn the_console_encodes_and_shows_the_schema() {
    let (node, _) = start(true);
    let console = Console::of(&node, &[]);
    let (status, page) = console.post("topics/t/produce", r#"value={"state":"new"}"#);
    assert!(status == 400 && page.contains("field state: the schema has no such field"), "{page}");
    assert_eq!(newest(&node, "t"), "");
    for (topic, choice) in [("t", ""), ("u", "t-value")] {
        let form = format!(r#"value={{"status":"new"}}&value_schema={choice}"#);
        assert_eq!(console.post(&format!("topics/{topic}/produce"), &form).0, 303);
        assert_eq!(newest(&node, topic), ENCODED_NEW);
    }
    assert_eq!(column(&console.json("topics/t/records/0/0")["schemas"], "/text"), [STATUS]);
}

#[test]
fn without_a_registry_the_console_warns_before_it_writes_beside_records_with_a_schema() {
    let (node, url) = start(false);
    run(
        &node,
        &format!(r#"echo '{{"status":"new"}}' | tidelog produce t --schema-registry {url}"#),
    );
    let console = Console::of(&node, &[]);
    let (status, page) = console.post("topics/t/produce", "value=a");
    assert!(status == 200 && page.contains("recent value of t has schema 1"), "{page}");
    assert_eq!(newest(&node, "t"), ENCODED_NEW);
    assert_eq!(console.post("topics/t/produce", "value=a&confirm=1").0, 303);
    assert_eq!(newest(&node, "t"), "61");
}

#[test]
fn profiles_with_a_byte_order_mark_and_a_password_before_an_empty_line_are_read() {
    let (node, home) = (Node::start(Options::default()), tempfile::tempdir().unwrap());
    let script = format!(
        r#"export XDG_CONFIG_HOME={0}; cd {0}; mkdir tidelog
        printf '\357\273\277{{"profiles":{{"saved":{{"bootstrap_servers":"a:1"}}}}}}' \
            >tidelog/profiles.json
        tidelog profile list
        printf 'example-1\r\n\r\n' >password; tidelog user create ann --password-file password
        printf 'two\nlines\n' >password; ! tidelog user create bob --password-file password"#,
        home.path().display()
    );
    let output = run(&node, &script);
    assert!(output.contains("saved") && output.contains("expected one line"), "{output}");
}
