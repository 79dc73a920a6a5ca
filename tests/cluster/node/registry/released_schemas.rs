//! Tests that the registry serves the schemas that a released version stored, with their ids.

use std::fs;

use serde_json::Value;
use tidelog_tests::{
    external_programs::{root, unpack},
    node::{Node, Options},
    ports,
    registry::{Registry, numbered_schema},
};

/// Schemas of all three formats, with references, a context, deletions, levels and a mode.
const RELEASES: [&str; 4] = [
    "tests/formats/a1ab0e7/registry",
    "tests/formats/0ff439e/registry",
    "tests/formats/ca2bf81/registry",
    "tests/formats/5cd7bcc/registry",
];

#[test]
fn released_schemas_keep_their_ids_after_a_stop() {
    for release in RELEASES {
        schemas_keep_their_ids(release, "stopped.tar.zst");
    }
}

#[test]
fn released_schemas_keep_their_ids_after_a_kill() {
    for release in RELEASES {
        schemas_keep_their_ids(release, "killed.tar.zst");
    }
}

fn schemas_keep_their_ids(release: &str, archive: &str) {
    let (stored, unpacked) = (root().join(release), tempfile::tempdir().expect("a directory"));
    unpack(&stored.join(archive), unpacked.path());
    let expected = fs::read(stored.join("expected.json")).expect("a file");
    let expected: Value = serde_json::from_slice(&expected).expect("JSON");
    let registry = Registry(ports::free());
    let mut node = Node::at(unpacked.path().join("data"), registry.add_to(Options::default()));
    node.restart();
    serves_what_was_stored(registry, &expected);
    // The second start reads what the first start wrote.
    assert!(node.terminate().success());
    node.restart();
    serves_what_was_stored(registry, &expected);
    let highest_id = expected["highest_id"].as_i64().expect("an id");
    let added = registry.register("added", &numbered_schema(1));
    assert!(added["id"].as_i64() > Some(highest_id), "the id must be new: {added}");
}

fn serves_what_was_stored(registry: Registry, expected: &Value) {
    for (path, response) in expected["responses"].as_object().expect("responses by path") {
        assert_eq!(&registry.get(path), response, "{path}");
    }
    let registered: Vec<(String, Value, i64)> =
        serde_json::from_value(expected["registered"].clone()).expect("subjects, bodies and ids");
    for (subject, body, id) in registered {
        let response = registry.call(&format!("POST /subjects/{subject}/versions"), &body);
        assert_eq!(response["id"], id, "{subject}: {response}");
    }
}
