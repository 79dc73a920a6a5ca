//! Tests what a move from Confluent's registry brings along: schemas, settings and old clients.

use serde_json::{Value, json};
use tidelog_tests::{
    batch::Batch,
    http,
    mirror::Commands,
    node::{Node, Options},
    registry::{Registry, SecureRegistry, TOPIC, numbered_schema},
};

const OPTIONS: &str = r#"package p; import "google/protobuf/descriptor.proto";
    message Limit { optional double min = 1; optional int32 max = 2; extensions 9; }
    message Rule { optional Limit limit = 1; repeated string tags = 2; repeated Limit all = 3; }
    extend Limit { optional bool open = 9; }
    extend google.protobuf.FieldOptions { optional Rule rule = 5001; repeated int32 n = 5002; }"#;

#[test]
fn a_flawed_subject_takes_a_version_once_validation_is_off() {
    let wrong_default = |number| numbered_schema(number).replace(":0", ":null");
    let (_node, registry) = start_with(&[
        json!({ "subject": "a", "version": 1, "id": 1, "schema": with_hyphen(1) }),
        json!({ "subject": "b", "version": 1, "id": 2, "schema": wrong_default(1) }),
    ]);
    for (subject, schema, path) in
        [("a", with_hyphen(2), "/config/a"), ("b", wrong_default(2), "/config")]
    {
        assert_refused(&registry.register(subject, &schema), 42201, "validateNewSchemas");
        registry.call(&format!("PUT {path}"), &json!({ "validateNewSchemas": false }));
        assert_eq!(registry.register(subject, &schema)["version"], 2);
        assert_refused(&registry.register(subject, "\"int\""), 40901, "incompatible");
    }
}

#[test]
fn a_member_of_a_config_is_applied_or_named() {
    let (node, registry) = start_with(&[json!({ "subject": "a", "compatibilityGroup": "major" })]);
    for member in ["normalize", "validateNewSchemas", "validateRules", "validateFields"] {
        assert_eq!(registry.call("PUT /config/b", &json!({ member: false }))[member], false);
        assert_eq!(registry.get("/config/b")[member], false);
    }
    for member in ["validateNewSchemas", "compatibilityPolicy", "misspelled"] {
        assert_refused(&registry.call("PUT /config", &json!({ member: "x" })), 42203, member);
    }
    Commands(node.bootstrap()).check("tidelog schema config b --reset", 0, "validateNewSchemas");

    assert_refused(&registry.register("a", &numbered_schema(1)), 42201, "compatibilityGroup");
    registry.call("PUT /config/a", &json!({ "compatibilityGroup": null }));
    assert_eq!(registry.register("a", &numbered_schema(1))["version"], 1);
}

#[test]
fn only_an_old_java_client_gets_shorter_responses_and_they_keep_rules() {
    let (_node, registry) = start_with(&[with_rules("ruled", 1, &rules())]);
    let id = &registry.register("a", "\"int\"")["id"];
    registry.call("PUT /config", &json!({ "validateNewSchemas": false }));
    let members = |line: &str, headers: &[(&str, &str)]| {
        let (_, text) =
            http::request(registry.0, line, headers, r#"{"schema":"\"int\""}"#).unwrap();
        let body: Value = serde_json::from_str(&text).unwrap();
        Vec::from_iter(body.get(0).unwrap_or(&body).as_object().unwrap().keys().cloned()).join(" ")
    };
    for (line, expected) in [
        ("POST /subjects/a/versions", "id"),
        ("POST /subjects/a", "id schema subject version"),
        ("GET /subjects/a/versions/latest", "id schema subject version"),
        ("GET /schemas", "id schema subject version"),
        (&format!("GET /schemas/ids/{id}"), "schema"),
        (&format!("GET /schemas/ids/{id}?fetchMaxId=true"), "maxId schema"),
        ("GET /config", "compatibilityLevel"),
        ("GET /schemas/ids/1", "ruleSet schema"),
        ("POST /subjects/ruled/versions", "id ruleSet schema version"),
    ] {
        assert_eq!(members(line, &[("User-Agent", "Java/1.8.0_292")]), expected, "{line}");
        let whole = members(line, &[("User-Agent", "curl/8")]);
        assert_ne!(whole, expected, "{line}");
        let current = &[("User-Agent", "Java/21"), ("Confluent-Accept-Unknown-Properties", "true")];
        assert_eq!(members(line, current), whole, "{line}");
    }
}

#[test]
fn a_normalized_lookup_ignores_how_an_option_is_spelled() {
    let (_node, registry) = Registry::start(Options::default());
    let definitions = json!({ "schemaType": "PROTOBUF", "schema": OPTIONS });
    registry.call("POST /subjects/options/versions", &definitions);
    let cases = [
        ("(p.rule).limit.max = 1", "(p.rule) = { limit: { max: 1 } }", true),
        (
            "(rule).limit.min = 1, (rule).limit.max = 0x2",
            "(rule).limit = { min: 1.0 max: 2 }",
            true,
        ),
        ("(rule).limit.(open) = true", "(rule).limit = { [p.open]: true }", true),
        ("(rule) = { tags: 'a' }", "(rule) = { tags: ['a'] }", true),
        ("(n) = 2, (n) = 1", "(n) = [2, 1]", true),
        ("(n) = 2, (n) = 1", "(n) = [1, 2]", false),
        ("(rule).all = { min: 1 max: 2 }", "(rule).all = [{ min: 1 }, { max: 2 }]", false),
        ("(undefined).a = 1", "(undefined).a = 2", false),
    ];
    for (number, (stored, sent, is_same)) in cases.into_iter().enumerate() {
        let path = format!("/subjects/s{number}");
        let id = |rest: &str, body: &Value| {
            registry.call(&format!("POST {path}{rest}"), body)["id"].as_i64()
        };
        let (own, mut body) =
            (id("/versions?normalize=true", &with_option(stored)), with_option(sent));
        assert!(own.is_some(), "{stored}");
        assert_eq!(id("?normalize=true", &body), own.filter(|_| is_same), "{sent}");
        assert_eq!(id("", &body), None, "{sent}");
        if is_same {
            let descriptor = registry.get(&format!("{path}/versions/1?format=serialized"));
            body["schema"] = descriptor["schema"].clone();
            assert_eq!(id("?normalize=true", &body), own, "the descriptor of {stored}");
        }
    }
}

#[test]
fn a_file_that_uses_its_own_option_is_found_by_its_descriptor() {
    let text = "syntax = 'proto2'; import 'google/protobuf/descriptor.proto';
        option (r).n = 1; message R { optional int32 n = 1; }
        extend google.protobuf.FileOptions { optional R r = 5001; }";
    let from_protoc = "CgFhGiBnb29nbGUvcHJvdG9idWYvZGVzY3JpcHRvci5wcm90byIOCgFSEgkKAW4YASABKA\
        U6LAoBchIcLmdvb2dsZS5wcm90b2J1Zi5GaWxlT3B0aW9ucxiJJyABKAsyAi5SQgbKuAICCAE=";
    let (_node, registry) = Registry::start(Options::default());
    for (schema, version) in [(text, 1), (&text.replace(".n = 1", ".n = 2"), 2), (from_protoc, 1)] {
        let body = json!({ "schemaType": "PROTOBUF", "schema": schema });
        let stored = registry.call("POST /subjects/a/versions?normalize=true", &body);
        assert_eq!(stored["version"], version, "{stored}");
    }
}

/// Release 0.3.0 kept the line with `proto2`, and made a version of each spelling.
#[test]
fn schemas_that_an_earlier_release_has_normalized_keep_their_ids() {
    let (_node, registry) = Registry::start(Options::default());
    let definitions = json!({ "schemaType": "PROTOBUF", "schema": OPTIONS });
    registry.call("POST /subjects/options/versions", &definitions);
    let bodies = ["(p.rule).tags = 'a'", "(p.rule) = { tags: ['a'] }"].map(with_option);
    let register = |query: &str| {
        let line = format!("POST /subjects/a/versions{query}");
        bodies.each_ref().map(|body| registry.call(&line, body)["version"].clone())
    };
    assert_eq!(register(""), [1, 2]);
    assert_eq!(register("?normalize=true"), [1, 2]);
}

#[test]
fn a_schema_with_rules_is_found_by_confluents_guid_and_by_that_of_0_3_0() {
    let (_node, registry) =
        start_with(&[with_rules("a", 1, &rules()), with_rules("b", 2, &json!({}))]);
    for (id, subject, original, earlier) in [
        (1, "a", "0382106d-b5c0-5ae1-c632-c507330fec52", "da0620a3-4c5f-1d9d-fbdf-fabc69ec0a15"),
        (2, "b", "1d1d1f70-2ee5-5e03-8ce5-4f3b6703c50f", "ef524ea1-b91e-7317-3d93-8ade36c1db32"),
    ] {
        // A soft deletion writes the record again.
        assert_eq!(registry.call(&format!("DELETE /subjects/{subject}/versions/1"), &json!({})), 1);
        assert_eq!(registry.get(&format!("/schemas/ids/{id}"))["guid"], original);
        for guid in [original, earlier] {
            assert_eq!(registry.get(&format!("/schemas/guids/{guid}"))["guid"], guid);
            assert_eq!(registry.get(&format!("/schemas/guids/{guid}/ids"))[0]["id"], id);
        }
    }
}

#[test]
fn a_comparison_sends_the_sources_token_and_names_the_flag_for_its_login() {
    let (source, (node, _)) = (SecureRegistry::start(), Registry::start(Options::default()));
    let file = tempfile::NamedTempFile::new().unwrap();
    let line = format!(
        "tidelog schema compare {} --source-config {}",
        source.url(),
        file.path().display()
    );
    let trust = format!("schema.registry.ssl.truststore.location={}", source.ca().display());
    let [anonymous, with_token] = ["", "bearer.auth.token=wrong"].map(|login| {
        std::fs::write(&file, format!("{trust}\n{login}")).unwrap();
        Commands(node.bootstrap()).check(&line, 1, "--source-config FILE")
    });
    assert_ne!(anonymous, with_token);
}

#[test]
fn a_comparison_names_what_a_move_would_change() {
    let flawed = json!({ "subject": "flawed", "version": 1, "id": 1, "schema": with_hyphen(1) });
    let (old, source) = start_with(std::slice::from_ref(&flawed));
    let (node, target) = start_with(&[flawed]);
    let (commands, line) =
        (Commands(node.bootstrap()), format!("tidelog schema compare {}", source.url()));
    commands.check(&line, 0, "compared 1 subject: 0 differences, 2 warnings");
    commands.check(&format!("{line} --schema-registry {}", source.url()), 2, "both registries");

    let mut ruled = with_rules("ruled", 2, &rules());
    append(&node, &ruled);
    ruled["guid"] = json!("00000000-0000-0000-0000-000000000001");
    append(&old, &ruled);
    source.register(":.team:late", &numbered_schema(1));
    source.call("DELETE /subjects/:.team:late", &json!({}));
    source.call("PUT /config", &json!({ "compatibility": "FULL" }));
    for (number, registry) in [(1, source), (2, target)] {
        registry.register("other", &numbered_schema(number));
        registry.call("PUT /mode/other", &json!({ "mode": "READWRITE" }));
        registry.call("PUT /mode", &json!({ "mode": "READONLY" }));
    }
    let output = commands.check(&line, 1, "compared 4 subjects: 4 differences, 4 warnings");
    for expected in [
        "differs  the registry: compatibilityLevel is FULL in the source, but BACKWARD here",
        "differs  :.team:late: version 1: only the source has it",
        "differs  ruled: version 1: guid is 00000000-",
        "the member schema differs",
        "warning  :.team:: the source still takes changes",
        "warning  other: the source still takes changes",
        "warning  ruled: it takes no new version here",
        "{\"validateNewSchemas\":false} to PUT /config/flawed",
    ] {
        assert!(output.contains(expected), "{output} lacks {expected}");
    }
}

/// Starts a node whose topic has these values of versions and configs.
fn start_with(values: &[Value]) -> (Node, Registry) {
    let (node, registry) = Registry::start(Options::default());
    // The first change creates the topic.
    registry.call("PUT /mode", &json!({ "mode": "READWRITE" }));
    values.iter().for_each(|value| append(&node, value));
    (node, registry)
}

fn append(node: &Node, value: &Value) {
    let keytype = if value["version"].is_null() { "CONFIG" } else { "SCHEMA" };
    let key =
        json!({ "keytype": keytype, "subject": value["subject"], "version": value["version"] });
    let [keys, values] = [&key, value].map(|json| vec![json.to_string().into_bytes()]);
    let batch = Batch { keys, ..Batch::new(values) };
    assert_eq!(node.wire().produce(TOPIC, batch.encode().freeze()).expect("a response").0, 0);
}

fn with_hyphen(number: usize) -> String {
    numbered_schema(number).replace("\"R\"", "\"my-server.R\"")
}

fn with_option(option: &str) -> Value {
    let head = "syntax = 'proto2'; package p; import 'options.proto';";
    json!({
        "schemaType": "PROTOBUF",
        "schema": format!("{head} message A {{ optional int32 a = 1 [{option}]; }}"),
        "references": [{ "name": "options.proto", "subject": "options", "version": 1 }],
    })
}

fn with_rules(subject: &str, id: i32, rules: &Value) -> Value {
    json!({ "subject": subject, "version": 1, "id": id, "schema": "\"int\"", "ruleSet": rules })
}

fn rules() -> Value {
    json!({
        "domainRules": [{
            "name": "n", "doc": "d", "kind": "CONDITION", "mode": "WRITE", "type": "CEL",
            "tags": ["b", "a"], "params": { "y": "1", "x": "2" }, "expr": "true",
            "onSuccess": "NONE", "onFailure": "DLQ", "disabled": true
        }],
        "encodingRules": [{ "name": "e", "disabled": false }],
        "migrationRules": [{ "name": "m", "mode": "UPGRADE" }],
        "enableAt": "CLIENT"
    })
}

#[track_caller]
fn assert_refused(response: &Value, code: i32, text: &str) {
    let has_text = response["message"].as_str().is_some_and(|message| message.contains(text));
    assert!(response["error_code"] == code && has_text, "{response}");
}
