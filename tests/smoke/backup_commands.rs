//! Tests `tidelog backup` on a node with the default store.

use std::fs;

use serde_json::{Value, json};
use tidelog_tests::{
    external_programs::wait_until,
    node::{NODE_TIMEOUT, Node, Options},
    status::run_line,
};

#[test]
fn a_hold_is_listed_and_released_only_after_a_confirmation() {
    let node = Node::start(Options::default());
    let run = |line: &str| run_line(&format!("tidelog {line} -b {}", node.bootstrap()));
    let own = || {
        let (_, output) = run("backup list -o json");
        serde_json::from_str::<Value>(&output).expect(&output)[0].clone()
    };
    assert_eq!(own(), Value::Null);
    assert_eq!(run("topic create t --config remote.storage.enable=true").0, 0);
    wait_until("the first point", NODE_TIMEOUT, || own()["points"][0]["time_ms"].is_i64());
    let holds = node.dir().join("remote").join(own()["prefix"].as_str().unwrap()).join("holds");
    fs::create_dir_all(&holds).unwrap();
    fs::write(holds.join("copy"), "").unwrap();

    for (line, expected_exit, text, left) in [
        ("backup list", 0, " own ", json!(["copy"])),
        ("backup release other --yes", 3, "other has no hold", json!(["copy"])),
        ("backup release copy --dry-run", 0, "loses the records", json!(["copy"])),
        ("backup release copy", 2, "--yes", json!(["copy"])),
        ("backup release copy --yes", 0, "released the hold of copy", json!([])),
    ] {
        let (exit, output) = run(line);
        assert!(exit == expected_exit && output.contains(text), "{line}: {exit}: {output}");
        assert_eq!(own()["holds"], left, "{line}");
    }
}
