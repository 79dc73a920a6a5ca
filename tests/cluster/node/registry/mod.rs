//! Tests the built-in schema registry on single nodes.

mod commands;
mod daily_use;
mod lost_ids;
mod moving;
mod other_writers;
mod protection;
mod released_schemas;
mod security;

use std::{
    net::TcpListener,
    thread,
    time::{Duration, Instant},
};

use serde_json::json;
use tidelog_tests::{
    external_programs::wait_until,
    http,
    mirror::Commands,
    node::{NODE_TIMEOUT, Node, Options},
    registry::{Registry, TOPIC, numbered_schema, recorded},
    status::wait_for_finding,
    tiered_log::prefixes,
};

#[test]
fn the_scenarios_get_the_recorded_responses() {
    let (_node, registry) = Registry::start(Options::default());
    registry.assert_agrees(&recorded("scenarios"));
}

#[test]
fn only_the_setting_starts_threads_and_only_a_write_creates_the_topic() {
    let has_threads = |node: &Node| {
        ["registry", "registry-http"].map(|name| node.processor_time(name) > Duration::ZERO)
    };
    let without = Node::start(Options::default());
    assert_eq!(has_threads(&without), [false; 2]);
    assert!(without.anonymous_bytes() < 30_000_000, "{}", without.anonymous_bytes());
    Commands(without.bootstrap()).check("tidelog schema list", 4, "registry.listener");

    let (node, registry) = Registry::start(Options::default());
    assert_eq!(registry.get("/subjects"), json!([]));
    assert_eq!(registry.get("/schemas/ids/1")["error_code"], 40403);
    wait_until("both threads have run", NODE_TIMEOUT, || has_threads(&node) == [true; 2]);
    let commands = Commands(node.bootstrap());
    commands.check(&format!("tidelog topic describe {TOPIC}"), 3, "");
    assert_eq!(registry.register("a", &numbered_schema(1))["id"], 1);
    commands.check(&format!("tidelog topic describe {TOPIC}"), 0, "compact");
}

#[test]
fn a_bad_schema_is_refused_and_nothing_is_fetched_while_ids_are_served() {
    let (node, registry) = Registry::start(Options::default());
    assert_eq!(registry.register("good", &numbered_schema(1))["id"], 1);
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/a", server.local_addr().unwrap());
    let file = node.dir().with_file_name("a.proto");
    std::fs::write(&file, "syntax = \"proto3\"; message Imported {}").unwrap();
    let import = format!("syntax = \"proto3\"; import {file:?}; message A {{ Imported a = 1; }}");
    let doc = |bytes| json!({ "type": "fixed", "name": "F", "size": 1, "doc": "a".repeat(bytes) });
    let refuse_all = || {
        for (schema_type, schema, text) in [
            ("AVRO", "{\n\"type\": }".to_owned(), "line 2"),
            ("AVRO", "[".repeat(500_000) + &"]".repeat(500_000), "128"),
            ("PROTOBUF", "message A {".repeat(50_000), "128"),
            ("AVRO", doc(1_500_000).to_string(), "max.message.bytes"),
            ("AVRO", doc(3 << 20).to_string(), "larger than 2 MiB"),
            ("JSON", json!({ "$ref": url }).to_string(), &url),
            (
                "JSON",
                json!({ "$ref": format!("file://{}", file.display()) }).to_string(),
                "a.proto",
            ),
            ("PROTOBUF", import.clone(), "mport"),
        ] {
            let body = json!({ "schemaType": schema_type, "schema": schema });
            let refusal = registry.call("POST /subjects/bad/versions", &body);
            assert_eq!(refusal["error_code"], 42201, "{text}: {refusal}");
            assert!(refusal["message"].as_str().unwrap().contains(text), "{text}: {refusal}");
        }
    };
    thread::scope(|scope| {
        let refusing = scope.spawn(refuse_all);
        while !refusing.is_finished() {
            assert_eq!(registry.get("/schemas/ids/1")["schema"], numbered_schema(1));
        }
    });
    server.set_nonblocking(true).unwrap();
    assert!(server.accept().is_err(), "the registry has fetched a URL");

    let from_web_page = &[("Origin", "http://localhost")];
    assert_eq!(
        http::request(registry.0, "DELETE /subjects/good", from_web_page, "").unwrap().0,
        403
    );
    assert_eq!(registry.get("/subjects"), json!(["good"]));
}

#[test]
#[ignore = "takes 10 s"]
fn a_comparison_of_any_depth_ends_and_delays_no_small_schema() {
    const LINKS: usize = 9000;
    let (node, registry) = Registry::start(Options::default());
    let register = |last_type: &str| {
        let mut definitions = json!({ format!("d{LINKS}"): { "type": last_type } });
        for link in 0..LINKS {
            let next = json!({ "$ref": format!("#/definitions/d{}", link + 1) });
            definitions[format!("d{link}")] = json!({ "type": "array", "items": next });
        }
        let schema = json!({ "$ref": "#/definitions/d0", "definitions": definitions });
        let body = json!({ "schemaType": "JSON", "schema": schema.to_string() });
        registry.call("POST /subjects/chain/versions", &body)
    };
    assert_eq!(register("string")["id"], 1);
    assert_eq!(registry.register("a", &numbered_schema(1))["id"], 2);
    let (began, mut longest) = (Instant::now(), Duration::ZERO);
    thread::scope(|scope| {
        let slow = scope.spawn(|| assert_eq!(register("integer")["error_code"], 40901));
        while !slow.is_finished() {
            // With the space, the text needs the parser.
            let (sent, schema) = (Instant::now(), numbered_schema(1) + " ");
            assert_eq!(registry.register("a", &schema)["id"], 2);
            longest = longest.max(sent.elapsed());
        }
    });
    assert!(longest < began.elapsed() / 2, "a small schema waited for {longest:?}");
    assert_eq!(registry.register("b", &numbered_schema(2))["id"], 3);
    assert!(node.is_ready());
}

#[test]
fn a_full_registry_says_so_and_serves_what_it_has() {
    let options = Options::default().set("registry.memory.max.bytes", "65536");
    let (node, registry) = Registry::start(options.expect_log("registry.memory.max.bytes"));
    let large = json!({ "type": "fixed", "name": "F", "size": 1, "doc": "a".repeat(70_000) });
    assert_eq!(registry.register("large", &large.to_string())["id"], 1);
    assert_eq!(registry.register("a", &numbered_schema(1))["error_code"], 42205);
    assert_eq!(registry.register("large", &large.to_string())["id"], 1);
    let finding = wait_for_finding(&format!("-b {}", node.bootstrap()), "limit_reached");
    assert!(finding.text.contains("registry.memory.max.bytes"), "{}", finding.text);
    Commands(node.bootstrap()).succeed(&["tidelog schema delete large --permanent --yes"]);
    assert_eq!(registry.register("a", &numbered_schema(1))["id"], 2);
}

#[test]
fn clusters_from_one_restore_point_share_its_ids_and_no_later_one() {
    let store = tempfile::tempdir().unwrap();
    let options = Options::default().store_directory(store.path());
    let (mut source, registry) = Registry::start(options.clone().set("backup.enable", "true"));
    for id in 1..=3 {
        assert_eq!(registry.register(&format!("s{id}"), &numbered_schema(id))["id"], id);
    }
    Commands(source.bootstrap())
        .succeed(&["tidelog schema delete s3 --permanent --yes", "tidelog backup create"]);
    let schemas = registry.get("/schemas");
    source.kill();

    let prefix = prefixes(store.path()).remove(0);
    let new_ids = [4, 5].map(|number| {
        let (target, registry) = Registry::start(options.clone());
        assert_eq!(registry.get("/schemas"), json!([]));
        let restore = format!(
            "tidelog backup restore --from {} --yes",
            prefix.file_name().unwrap().display()
        );
        Commands(target.bootstrap()).succeed(&[&restore]);
        assert_eq!(registry.get("/schemas"), schemas);
        assert_eq!(registry.register("again", &numbered_schema(2))["id"], 2);
        registry.register_after_gap("new", number)
    });
    assert_ne!(new_ids[0], new_ids[1]);
}
