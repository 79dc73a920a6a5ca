//! Tests a topic that a mirror, another registry or any client writes.

use serde_json::{Value, json};
use tidelog_tests::{
    apache_kafka::ApacheKafka,
    batch::Batch,
    external_programs::wait_until,
    groups,
    mirror::{Commands, SourceFiles},
    node::{NODE_TIMEOUT, Node, Options},
    registry::{Registry, TOPIC, numbered_schema, recorded, write_recorded_topic},
    status::{wait_for_findings, wait_until_fixed},
    wire::Wire,
};

#[test]
fn a_mirrored_topic_is_read_only_until_its_promotion() {
    mirror_and_promote(Node::start(options()).port());
}

#[test]
#[ignore = "slow"]
fn a_topic_is_mirrored_from_apache_kafka() {
    mirror_and_promote(ApacheKafka::start("", &[]).port());
}

fn options() -> Options {
    Options::default()
        .set("offsets.topic.num.partitions", "1")
        .set("group.initial.rebalance.delay.ms", "0")
}

fn mirror_and_promote(source_port: u16) {
    let mut source = Wire::connect(source_port).expect("a connection");
    assert_eq!(
        source.create_topic(TOPIC, &[("cleanup.policy", "compact")]).expect("a response"),
        0
    );
    wait_until("the topic has a leader", NODE_TIMEOUT, || {
        source.list_offset(TOPIC, -1).expect("a response").0 == 0
    });
    write_recorded_topic(&mut source);
    let (files, options) = SourceFiles::new(options());
    files.write("old", &format!("bootstrap.servers=127.0.0.1:{source_port}"));
    let (node, registry) = Registry::start(options);
    let commands = Commands(node.bootstrap());
    commands.succeed(&["tidelog mirror create old --yes"]);
    let end = source.list_offset(TOPIC, -1).expect("a response");
    wait_until("the mirror has caught up", NODE_TIMEOUT, || {
        node.wire().list_offset(TOPIC, -1).expect("a response") == end
    });

    let [reads, writes] = <[Value; 2]>::try_from(recorded("after_loading")).expect("two scenarios");
    registry.assert_agrees(std::slice::from_ref(&reads));
    assert_producers_find_their_ids(registry);
    assert_refuses_writes(&node, registry, "registry_read_only", "the mirror old");

    commands.check("tidelog mirror promote old --timeout 2m --yes", 0, "tidelog schema compare");
    assert_producers_find_their_ids(registry);
    registry.assert_agrees(&[reads, writes]);
    wait_until_fixed(&format!("-b {}", node.bootstrap()), "registry_read_only");
}

/// A serializer registers its schema at every start.
fn assert_producers_find_their_ids(registry: Registry) {
    for version in registry.get("/schemas").as_array().expect("a list") {
        let mut body = json!({});
        for name in ["schema", "schemaType", "references", "metadata"] {
            body[name] = version[name].clone();
        }
        let subject = version["subject"].as_str().expect("a text").replace('/', "%2F");
        let response = registry.call(&format!("POST /subjects/{subject}/versions"), &body);
        assert_eq!(response["id"], version["id"], "{version}: {response}");
    }
}

fn assert_refuses_writes(node: &Node, registry: Registry, kind: &str, reason: &str) {
    let refusal = registry.register("new", &numbered_schema(9));
    assert_eq!(refusal["error_code"], 42205, "{refusal}");
    assert!(refusal["message"].as_str().expect("a text").contains(reason), "{refusal}");
    wait_for_findings(&format!("-b {}", node.bootstrap()), |findings| {
        findings.iter().any(|it| it.kind == kind && it.text.contains(reason))
    });
}

#[test]
fn writes_are_refused_while_they_could_lose_or_repeat_an_id() {
    let (node, registry) = Registry::start(options());
    let (mut wire, commands) = (node.wire(), Commands(node.bootstrap()));
    assert_eq!(registry.register("a", &numbered_schema(1))["id"], 1);

    groups::await_coordinator(&mut wire, TOPIC);
    let member = groups::join_alone(&mut wire, "schema-registry", TOPIC);
    assert_refuses_writes(&node, registry, "registry_read_only", "another registry");
    assert_eq!(registry.register("a", &numbered_schema(1))["id"], 1);
    groups::leave(&mut wire, "schema-registry", member);

    let set_policy = |policy| {
        format!("tidelog topic alter {TOPIC} --config cleanup.policy={policy} --force --yes")
    };
    commands.succeed(&[&set_policy("delete")]);
    assert_refuses_writes(&node, registry, "registry_damaged", "cleanup.policy=delete");
    commands.succeed(&[&set_policy("compact")]);

    let key = br#"{"keytype":"SCHEMA","subject":"b","version":1,"magic":1}"#;
    let unreadable = Batch { keys: vec![key.to_vec()], ..Batch::new(vec![b"{".to_vec()]) };
    assert_eq!(wire.produce(TOPIC, unreadable.encode().freeze()).unwrap().0, 0);
    assert_eq!(registry.register("b", &numbered_schema(2))["error_code"], 42205);
    assert_eq!(registry.get("/subjects"), json!(["a"]));
    assert_refuses_writes(&node, registry, "registry_damaged", "write a tombstone");
    let tombstone = Batch { are_tombstones: true, ..unreadable };
    assert_eq!(wire.produce(TOPIC, tombstone.encode().freeze()).unwrap().0, 0);

    assert_eq!(registry.register("b", &numbered_schema(2))["id"], 2);
    wait_for_findings(&format!("-b {}", node.bootstrap()), <[_]>::is_empty);
}

#[test]
fn a_topic_of_redpanda_is_read_without_the_records_that_have_lost_a_race() {
    let (mut node, registry) = Registry::start(options());
    let mut wire = node.wire();
    assert_eq!(wire.create_topic(TOPIC, &[("cleanup.policy", "compact")]).unwrap(), 0);
    let version = |id, number| json!({ "id": id, "schema": numbered_schema(number) });
    for (keytype, subject, seq, value) in [
        ("SCHEMA", "a", 0, version(1, 1)),
        ("SCHEMA", "a", 0, version(1, 2)),
        ("SCHEMA", "removed", 2, version(2, 3)),
        ("SCHEMA", "removed", 2, Value::Null),
        ("SCHEMA", "deleted", 4, version(3, 4)),
        ("DELETE_SUBJECT", "deleted", 5, json!({ "subject": "deleted" })),
        ("DELETE_SUBJECT", "a", 3, json!({ "subject": "a" })),
    ] {
        let key = json!({ "keytype": keytype, "subject": subject, "version": 1, "seq": seq });
        let (keys, are_tombstones) = (vec![key.to_string().into()], value.is_null());
        let batch = Batch { keys, are_tombstones, ..Batch::new(vec![value.to_string().into()]) };
        assert_eq!(wire.produce(TOPIC, batch.encode().freeze()).unwrap().0, 0);
    }
    assert_eq!(registry.get("/subjects"), json!(["a"]));
    assert_eq!(registry.get("/schemas/ids/1")["schema"], numbered_schema(1));
    assert_eq!(registry.register("new", &numbered_schema(5))["id"], 4);
    assert_eq!(registry.call("DELETE /subjects/a/versions/1", &Value::Null), 1);
    node.kill();
    node.restart();
    assert_eq!(registry.get("/subjects"), json!(["new"]));
}
