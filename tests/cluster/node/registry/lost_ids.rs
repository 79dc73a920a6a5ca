//! Tests a topic that loses schemas while the node runs.

use std::fs;

use serde_json::{Value, json};
use tidelog_tests::{
    console::Console,
    external_programs::wait_until,
    mirror::{Commands, SourceFiles},
    node::{NODE_TIMEOUT, Options, STANDARD_AUTHORIZER},
    registry::{Registry, TOPIC, numbered_schema},
    status::{wait_for_finding, wait_for_findings, wait_until_fixed},
};

#[test]
fn a_deleted_topic_is_reported_until_it_is_restored_and_its_ids_are_not_given_again() {
    let store = tempfile::tempdir().unwrap();
    let options = Options::default().store_directory(store.path()).set("backup.enable", "true");
    let (node, registry) = Registry::start(options.expect_log("topic was deleted or replaced"));
    let (commands, flags) = (Commands(node.bootstrap()), format!("-b {}", node.bootstrap()));
    assert_eq!(registry.register("t-value", &numbered_schema(1))["id"], 1);
    commands.succeed(&[&format!("tidelog topic delete {TOPIC} --force --yes")]);

    let finding = wait_for_finding(&flags, "registry_damaged");
    assert!(finding.text.contains("1 of the ids up to 1"), "{}", finding.text);
    assert_eq!(registry.get("/schemas/ids/1")["schema"], numbered_schema(1));
    assert_eq!(registry.get("/subjects/other/versions/1")["error_code"], 40401);
    commands.check("echo '{}' | tidelog produce t --create", 1, "was deleted or has lost records");

    // A registration creates the topic again. The runbook has these steps.
    let before = commands.check("date -u +%Y-%m-%dT%H:%M:%S.%3NZ", 0, "Z");
    let id = registry.register_after_gap("new", 2);
    commands.succeed(&[
        &format!("tidelog topic delete {TOPIC} --force --yes"),
        &format!("tidelog topic restore {TOPIC} --at {} --yes", before.trim()),
    ]);
    assert_eq!(registry.get("/subjects/t-value/versions/1")["id"], 1);
    import_lost(&commands, registry, "new", id, "");
    assert_eq!(registry.get("/subjects/new/versions/latest")["id"], id);
    wait_until_fixed(&flags, "registry_damaged");
}

#[test]
fn a_node_writes_a_gap_into_a_trimmed_topic() {
    let (mut node, registry) = Registry::start(Options::default());
    let commands = Commands(node.bootstrap());
    assert_eq!(registry.register("a", &numbered_schema(1))["id"], 1);
    commands.succeed(&[
        &format!("tidelog topic alter {TOPIC} -c cleanup.policy=delete --force --yes"),
        &format!("tidelog topic trim {TOPIC} --before end --force --yes"),
        &format!("tidelog topic alter {TOPIC} -c cleanup.policy=compact --yes"),
    ]);
    wait_until("the node has written a record", NODE_TIMEOUT, || {
        node.wire().list_offset(TOPIC, -1).unwrap() == (0, 2)
    });
    let finding = wait_for_finding(&format!("-b {}", node.bootstrap()), "registry_damaged");
    assert!(finding.text.contains("has lost records"), "{}", finding.text);

    node.kill();
    node.restart();
    registry.register_after_gap("b", 2);
}

#[test]
fn a_loss_outlasts_restarts_until_a_user_with_the_rights_acknowledges_it() {
    let options = Options::default()
        .set("authorizer.class.name", STANDARD_AUTHORIZER)
        .set("allow.everyone.if.no.acl.found", "true");
    let (mut node, registry) = Registry::start(options.expect_log("topic was deleted or replaced"));
    assert_eq!(registry.register("a", &numbered_schema(1))["id"], 1);
    let commands = Commands(node.bootstrap());
    commands.succeed(&[&format!("tidelog topic delete {TOPIC} --force --yes")]);
    wait_for_findings(&format!("-b {}", node.bootstrap()), |all| {
        all.iter().any(|it| it.kind == "registry_damaged" && !it.text.contains("not stored yet"))
    });
    node.kill();
    node.restart();
    commands.check("tidelog status", 5, "_schemas was deleted");
    assert!(Console::of(&node, &[]).get("").1.contains("_schemas was deleted"));
    let series = [r#"problem{kind="registry_damaged"}"#, r#"recorded_losses{kind="schemas_lost"}"#];
    assert_eq!(series.map(|it| node.metric(&format!("tidelog_node_{it}")).unwrap()), [1.0; 2]);
    let listed: Value = commands.check("tidelog loss list -o json", 0, TOPIC).parse().unwrap();
    let id = listed[0]["id"].as_str().unwrap();
    let acknowledge = format!("tidelog loss acknowledge {id} --yes");
    commands.check(&format!("{acknowledge} 0123"), 3, "no entry has the id 0123");
    commands.check(&format!("{acknowledge} --dry-run"), 0, "nothing was changed");

    // A resource's first ACL takes the other rights on it from everybody else.
    let operator = Commands(format!("unix:{}", node.dir().display()));
    let allow =
        |flags| operator.succeed(&[&format!("tidelog acl add --operation describe {flags}")]);
    allow("-u other --cluster");
    commands.check("tidelog loss list", 0, TOPIC);
    allow("-u ANONYMOUS --cluster");
    commands.check(&acknowledge, 1, "CLUSTER_AUTHORIZATION_FAILED");
    allow("-u other --topic _schemas");
    for (line, exit) in [("status -o json", 5), ("loss list", 0), ("loss acknowledge --all -y", 1)]
    {
        let shown = commands.check(&format!("tidelog {line}"), exit, "may not describe");
        assert!(!shown.contains(TOPIC) && !shown.contains(id), "{shown}");
    }

    operator.check(&acknowledge, 0, "acknowledged");
    wait_until("the acknowledgement is audited", NODE_TIMEOUT, || {
        let log = fs::read_to_string(node.dir().join("audit/changes.log")).unwrap_or_default();
        log.contains(&format!("acknowledge the loss {id} (schemas_lost): _schemas was deleted"))
    });
    node.kill();
    node.restart();
    commands.check("tidelog loss list", 0, "no loss is recorded");
}

#[test]
fn a_deletion_that_no_registry_has_seen_is_recorded_and_all_contexts_leave_a_gap() {
    let (mut node, registry) = Registry::start(Options::default());
    assert_eq!(registry.register(":.team:a", &numbered_schema(1))["id"], 1);
    node.kill();
    node.change(|options| options.set("registry.listener", ""));
    node.restart();
    assert_eq!(node.wire().delete_topic(TOPIC).unwrap(), 0);
    node.kill();
    node.change(|options| registry.add_to(options));
    node.restart();

    let id = registry.register_after_gap(":.team:a", 2);
    assert_eq!(registry.register_after_gap("b", 3), id);
    Commands(node.bootstrap()).check("tidelog loss list", 0, "schemas_lost");
    node.kill();
    node.restart();
    assert_eq!(registry.register_after_gap("b", 4), id + 1);
}

#[test]
fn an_id_whose_loss_was_accepted_is_not_given_again_or_read_from_another_context() {
    let (mut node, registry) = Registry::start(Options::default());
    for (subject, number, id) in [("a", 1, 1), ("a", 2, 2), (":.team:b", 3, 1), (":.team:b", 4, 2)]
    {
        assert_eq!(registry.register(subject, &numbered_schema(number))["id"], id);
    }
    let segment = node.dir().join(node.topic_folder(TOPIC)).join("0/00000000000000000000.log");
    assert!(node.terminate().success());
    let mut bytes = fs::read(&segment).unwrap();
    let position = bytes.windows(3).rposition(|it| it == b"\"f4").unwrap();
    bytes[position] ^= 1;
    fs::write(&segment, bytes).unwrap();
    assert!(crate::disks::disk_corruption::accept_loss(&node, &["--yes"]).status.success());
    node.restart();

    assert_eq!(registry.get("/schemas/ids/2?subject=b")["error_code"], 42205);
    registry.register_after_gap(":.team:b", 5);
    assert_eq!(registry.get("/schemas/ids/2?subject=b")["error_code"], 42205);
    assert_eq!(registry.get("/schemas/ids/1?subject=b")["schema"], numbered_schema(3));
}

#[test]
fn a_forced_promotion_leaves_a_gap_even_if_the_topic_has_not_arrived() {
    for topic in [TOPIC, "t"] {
        let (mut source, first) = Registry::start(Options::default());
        match topic {
            TOPIC => assert_eq!(first.register("a", &numbered_schema(1))["id"], 1),
            _ => Commands(source.bootstrap()).succeed(&["echo a | tidelog produce t --create"]),
        }
        let (files, options) = SourceFiles::new(Options::default().expect_log("mirror"));
        files.write("old", &format!("bootstrap.servers={}", source.bootstrap()));
        let (node, registry) = Registry::start(options);
        let commands = Commands(node.bootstrap());
        commands.succeed(&["tidelog mirror create old --yes"]);
        wait_until("the record has arrived", NODE_TIMEOUT, || {
            node.wire().list_offset(topic, -1).unwrap() == (0, 1)
        });
        source.kill();
        commands.succeed(&["tidelog mirror promote old --force --yes"]);
        registry.register_after_gap("b", 2);
    }
}

#[test]
fn a_lost_id_returns_to_its_context_even_if_its_version_is_taken() {
    let (node, registry) = Registry::start(Options::default().expect_log("topic was deleted"));
    let commands = Commands(node.bootstrap());
    registry.register("a", &numbered_schema(1));
    registry.register(":.x:b", &numbered_schema(2));
    commands.succeed(&[&format!("tidelog topic delete {TOPIC} --force --yes")]);
    let id = registry.register_after_gap(":.x:b", 3);

    let refusal = import_lost(&commands, registry, ":.x:b", 1, "");
    assert!(refusal.contains("import without the member"), "{refusal}");
    import_lost(&commands, registry, ":.x:b", 1, r#"s/"version":[0-9]*,//"#);
    commands.succeed(&["tidelog schema delete :.x:b --version 2 --yes"]);
    assert_eq!(registry.get("/schemas/ids/1?subject=b")["schema"], numbered_schema(2));
    assert_eq!(registry.get("/subjects/:.x:b/versions/latest")["id"], id);
}

#[test]
fn each_restore_of_the_directory_leaves_one_gap_even_before_the_first_schema() {
    let (mut node, registry) = Registry::start(Options::default());
    let mut last = 0;
    for (number, is_restored) in [true, false, true].into_iter().enumerate() {
        node.kill();
        if is_restored {
            fs::remove_file(node.dir().join("original")).unwrap();
            // The evidence must outlast a start without a registration.
            node.restart();
            node.kill();
        }
        node.restart();
        let id = registry.register_after_gap("a", number);
        assert_eq!(id > last + 1, is_restored, "{id} after {last}");
        last = id;
    }
}

#[test]
fn another_topic_leaves_a_gap_and_reports_the_missing_schemas() {
    let (mut node, registry) = Registry::start(Options::default());
    assert_eq!(registry.register("a", &numbered_schema(1))["id"], 1);
    node.kill();
    node.change(|options| options.set("registry.topic", "other"));
    node.restart();
    let id = registry.register_after_gap("a", 2);
    assert_eq!(registry.register_after_gap("a", 3), id + 1);
    Commands(node.bootstrap()).check("tidelog loss list", 0, "registry.topic has changed");
}

#[test]
fn a_context_with_a_high_id_has_a_gap_of_its_own() {
    let (node, registry) = Registry::start(Options::default().expect_log("topic was deleted"));
    let high = 2_100_000_000;
    registry.call("PUT /mode/:.x:a", &json!({ "mode": "IMPORT" }));
    registry.call("POST /subjects/:.x:a/versions", &json!({ "id": high, "schema": "\"int\"" }));
    assert_eq!(node.wire().delete_topic(TOPIC).unwrap(), 0);
    assert!(registry.register_after_gap("a", 1) < 40_000_000);
    assert!(registry.register_after_gap(":.x:a", 1) > high + 1_000_000);
}

#[test]
fn a_deleted_id_of_a_context_is_not_read_from_the_default_one() {
    let (_node, registry) = Registry::start(Options::default());
    registry.register("a", &numbered_schema(1));
    registry.register(":.x:b", &numbered_schema(2));
    for query in ["", "?permanent=true"] {
        registry.call(&format!("DELETE /subjects/:.x:b{query}"), &Value::Null);
    }
    assert_eq!(registry.get("/schemas/ids/1?subject=b")["error_code"], 42205);
    for subject in ["", "a", "other", ":.:b"] {
        let found = registry.get(&format!("/schemas/ids/1?subject={subject}"));
        assert_eq!(found["schema"], numbered_schema(1), "{subject}");
    }
}

#[test]
fn records_that_come_without_their_schemas_get_a_warning() {
    let store = tempfile::tempdir().unwrap();
    let options = || Options::default().store_directory(store.path());
    let (source, first) = Registry::start(options().set("backup.enable", "true"));
    first.register("a", &numbered_schema(1));
    Commands(source.bootstrap()).succeed(&["tidelog topic create t", "tidelog backup create"]);
    let prefix = fs::read_dir(store.path()).unwrap().next().unwrap().unwrap().file_name();
    let (files, options) = SourceFiles::new(options());
    files.write("old", &format!("bootstrap.servers={}", source.bootstrap()));
    let (node, _) = Registry::start(options);
    for (line, warns) in [
        ("mirror create old", false),
        ("mirror create old --exclude _schemas", true),
        (&format!("topic restore t --from={}", prefix.display()), true),
    ] {
        let shown = Commands(node.bootstrap()).check(&format!("tidelog {line} --dry-run"), 0, "");
        assert_eq!(shown.contains("WRONG"), warns, "{shown}");
    }
}

/// Follows the runbook, with a further command for `sed`. Returns the response to the import.
fn import_lost(
    commands: &Commands,
    registry: Registry,
    subject: &str,
    id: i64,
    edit: &str,
) -> String {
    let (url, curl) = (registry.url(), "curl -s --noproxy '*'");
    commands.succeed(&[&format!("tidelog schema mode {subject} --set import --force")]);
    let line = format!(
        "{curl} -f '{url}/schemas/ids/{id}?subject={subject}' | sed 's/{{/{{\"id\":{id},/;{edit}' \
         | {curl} -H 'Content-Type: application/json' -d @- {url}/subjects/{subject}/versions"
    );
    let response = commands.check(&line, 0, "");
    commands.succeed(&[&format!("tidelog schema mode {subject} --reset")]);
    response
}
