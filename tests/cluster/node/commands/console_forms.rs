//! Tests the mechanism of the console's forms, and the pages of records and schemas.

use std::thread;

use serde_json::{Value, json};
use tidelog_tests::{
    console::{Console, column},
    external_programs::wait_until,
    node::{NODE_TIMEOUT, Node, Options},
    registry::Registry,
};

use crate::commands::everyday_commands::run;

fn writable() -> Options {
    Options::default().set("console.write", "true")
}

/// Returns the hidden fields that a browser would send with this page's form.
fn hidden_fields(page: &str) -> String {
    let field = |name| {
        let (_, rest) = page.split_once(&format!("name=\"{name}\" value=\"")).expect(page);
        format!("{name}={}", &rest[..rest.find('"').expect("a quoted value")])
    };
    ["once", "previewed"].map(field).join("&")
}

fn values(console: &Console) -> Vec<Value> {
    column(&console.json("topics/t/records?from=start")["records"], "/value/text")
}

#[test]
fn a_repeated_form_takes_effect_once_and_an_edited_one_again() {
    let node = Node::start(writable());
    run(&node, "tidelog topic create t -p 1");
    let console = Console::of(&node, &[]);
    let hidden = hidden_fields(&console.get("topics/t/produce").1);
    let write =
        |value| console.post("topics/t/produce?format=json", &format!("{hidden}&value={value}"));
    let responses = thread::scope(|scope| {
        [(); 3].map(|()| scope.spawn(|| write("a"))).map(|click| click.join().expect("no panic"))
    });
    let repeated = responses.iter().filter(|(_, body)| body.contains("produce-repeated")).count();
    let (_, page) = console.get("topics/t?done=produce-repeated");
    assert!(repeated == 2 && page.contains("a second time, which changed nothing"), "{repeated}");
    for (status, body) in responses {
        assert!(status == 200 && body.contains("/records/0/0?done=produce"), "{body}");
    }
    assert_eq!(write("b").0, 200);
    assert_eq!(write("a").0, 200);
    // After the time of a double click, the page must not claim another write.
    wait_until("the repeated form is refused", NODE_TIMEOUT, || {
        let (status, body) = write("a");
        status == 409 && body.contains("this form was already sent")
    });
    // A script has no token.
    assert_eq!(console.post("topics/t/produce", "value=a").0, 303);
    assert_eq!(values(&console), ["a", "b", "a", "a"]);
}

#[test]
fn a_large_record_is_written_and_a_refused_form_keeps_its_input() {
    let node = Node::start(writable());
    run(&node, "tidelog topic create t -p 1");
    let console = Console::of(&node, &[]);
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, "value=".to_owned() + &"%E6%97%A5".repeat(60_000)).expect("a file");
    let large = format!("@{}", file.path().display());
    assert_eq!(console.post("topics/t/produce", &large).0, 303);
    assert_eq!(console.json("topics/t/records")["records"][0]["value"]["bytes"], 180_000);

    for (page, form, status, reason) in [
        ("t", "value=my+text&partition=7", 404, "only 0 to 0"),
        ("t", "value=my+text&partition=x", 400, "or all"),
        ("gone", "value=my+text", 404, "no topic gone"),
    ] {
        let (found, body) = console.post(&format!("topics/{page}/produce"), form);
        assert!(found == status && body.contains(reason), "{form}: {found} {body}");
        assert!(body.contains("\nmy text</textarea>"), "{form}: {body}");
    }
    assert_eq!(console.get("topics/gone/produce").0, 404);
    assert_eq!(console.get("topics/t/records?partition=all").0, 200);
}

#[test]
fn a_download_has_a_line_for_each_missing_record() {
    let node = Node::start(Options::default());
    run(&node, "tidelog topic create t -p 1; seq 3 | tidelog produce t");
    run(&node, "tidelog topic trim t --before 2 --yes");
    let (_, body) = Console::of(&node, &[]).get("topics/t/records/download?records=0.0_0.1_0.2");
    let lines = body.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let lines = Vec::from_iter(lines.map(|it| json!([it["offset"], it["error"].is_string()])));
    assert_eq!(lines, [json!([0, true]), json!([1, true]), json!([2, false])]);
}

#[test]
fn only_the_previewed_schema_is_registered_and_an_old_version_changes_nothing() {
    let (node, _registry) = Registry::start(writable());
    let console = Console::of(&node, &[]);
    let submit = |schema: &str, more: &str| {
        console.post("new-schema", &format!("subject=s&type=AVRO&schema=%22{schema}%22&{more}"))
    };
    let confirm = |schema, page: &str| submit(schema, &(hidden_fields(page) + "&confirm=1"));
    let versions = || console.json("schemas/s")["versions"].clone();

    let (status, page) = confirm("int", &submit("string", "").1);
    assert!(status == 409 && page.contains("edited after its preview"), "{page}");
    assert_eq!((confirm("int", &page).0, versions()), (303, json!([1])));

    let (_, stale) = submit("double", "");
    assert_eq!(submit("long", "confirm=1").0, 303);
    let (status, page) = confirm("double", &stale);
    assert!(status == 409 && page.contains("Changes from version 2"), "{page}");

    let (_, page) = submit("int", "");
    assert!(page.contains("is version 1 of") && !page.contains("name=\"confirm\""), "{page}");
    assert!(!page.contains("Changes from"), "{page}");
    assert_eq!(versions(), json!([1, 2]));
}
