//! Tests what the commands, the console and the metrics show of a tiered topic.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};
use tidelog_tests::{
    console::Console,
    external_programs::{wait_until, wait_with_backoff},
    node::{NODE_TIMEOUT, Node, Options},
    status::{run_line, wait_for_finding, wait_for_findings},
    tiered_log::prefixes,
};

/// The records of each `tidelog produce` that the test runs.
const RECORDS: i64 = 100;

fn shell(node: &Node, script: &str) -> (i32, String) {
    run_line(&format!("set -e; export TIDELOG_BOOTSTRAP_SERVERS={}; {script}", node.bootstrap()))
}

pub fn run(node: &Node, script: &str) -> String {
    let (exit, output) = shell(node, script);
    assert_eq!(exit, 0, "{script}: {output}");
    output
}

fn describe(node: &Node, topic: &str) -> Value {
    let output = run(node, &format!("tidelog topic describe {topic} -o json"));
    serde_json::from_str::<Value>(&output).expect("JSON")[0].take()
}

fn options() -> Options {
    let options = Options::default().set("log.retention.check.interval.ms", "100");
    options.expect_log("an operation on the remote store failed")
}

/// Creates the topic `t`, whose records leave the disk as soon as they can.
fn create_tiered_topic(node: &Node) {
    let settings = "-c remote.storage.enable=true -c local.retention.ms=1 -c segment.ms=1";
    run(node, &format!("tidelog topic create t -p 1 {settings}"));
}

/// Produces records, and waits until all up to `end` are only in the store.
fn produce_and_offload(node: &Node, end: i64) {
    run(node, &format!("seq {} {} | tidelog produce t", end - RECORDS, end - 1));
    wait_with_backoff("the records are only in the store", NODE_TIMEOUT, || {
        describe(node, "t")["partitions"][0]["local_start"] == end
    });
}

fn chunks_in(folder: &Path) -> Vec<PathBuf> {
    let paths =
        fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").path());
    let found = paths.flat_map(|path| if path.is_dir() { chunks_in(&path) } else { vec![path] });
    found.filter(|path| path.extension().is_some_and(|it| it == "chunk")).collect()
}

#[test]
fn both_tiers_are_shown_and_a_missing_object_is_named() {
    let store = tempfile::tempdir().unwrap();
    let url = format!("file://{}", store.path().display());
    let node = Node::start(options().set("remote.storage.url", &url));
    create_tiered_topic(&node);
    produce_and_offload(&node, RECORDS);
    let oldest_chunks = chunks_in(store.path());
    produce_and_offload(&node, 2 * RECORDS);
    run(&node, "echo local | tidelog produce plain --create");

    let (tiered, plain) = (describe(&node, "t"), describe(&node, "plain"));
    let offsets = ["start", "local_start", "remote_end", "end"];
    let offsets = |topic: &Value| json!(offsets.map(|key| &topic["partitions"][0][key]));
    assert_eq!(
        (offsets(&tiered), offsets(&plain)),
        (json!([0, 200, 200, 200]), json!([0, null, null, 1]))
    );
    assert!(tiered["remote_bytes"].as_u64() > Some(1000), "{tiered}");
    assert_eq!(plain["remote_bytes"], Value::Null);
    let console = Console::of(&node, &[]);
    assert_eq!(console.json("topics/t")["remote_bytes"], tiered["remote_bytes"]);
    for (topic, is_tiered) in [("t", true), ("plain", false)] {
        let text = run(&node, &format!("tidelog topic describe {topic}"));
        assert_eq!(text.contains("LOCAL START  LOCAL SIZE  REMOTE SIZE"), is_tiered, "{text}");
        let (_, page) = console.get(&format!("topics/{topic}"));
        assert_eq!(page.contains("Remote size"), is_tiered, "{page}");
    }
    assert!(console.get("topics").1.contains("Remote size"));
    assert!(!run(&node, "tidelog status").contains("remote store"));

    oldest_chunks.iter().for_each(|chunk| fs::remove_file(chunk).unwrap());
    let (exit, output) = shell(&node, "tidelog consume t");
    assert!(exit == 1 && output.contains("cannot read partition 0 of t at offset 0"), "{output}");
    let damage = wait_for_finding(&format!("-b {}", node.bootstrap()), "remote_log_damaged");
    let names =
        |chunk: &PathBuf| damage.text.contains(chunk.file_name().unwrap().to_str().unwrap());
    assert!(
        damage.text.contains("for t-0: offsets 0 to ") && oldest_chunks.iter().any(names),
        "{damage:?}"
    );
    assert_eq!(shell(&node, "tidelog status").0, 5);
    assert!(console.get("").1.contains("remote reads fail for t-0"));
    let problem = |kind| node.metric(&format!("tidelog_node_problem{{kind=\"{kind}\"}}")).unwrap();
    assert_eq!([problem("remote_log_damaged"), problem("remote_store_failing")], [1.0, 0.0]);

    run(&node, &format!("tidelog topic trim t -p 0 --before {RECORDS} --yes"));
    let expected = String::from_iter((RECORDS..2 * RECORDS).map(|number| format!("{number}\n")));
    assert_eq!(run(&node, "tidelog consume t 2>/dev/null"), expected);
}

#[test]
fn the_default_store_gets_a_warning_once_a_topic_is_tiered() {
    let node = Node::start(options());
    let flags = format!("-b {}", node.bootstrap());
    assert!(wait_for_findings(&flags, |_| true).is_empty());
    create_tiered_topic(&node);
    wait_for_finding(&flags, "remote_store_on_data_disk");
    assert!(run(&node, "tidelog status").contains(" is healthy"));
}

#[test]
fn consume_fails_instead_of_ending_early_if_remote_records_take_too_long() {
    let node = Node::start(options().set("remote.log.manager.fetch.max.bytes.per.second", "1"));
    create_tiered_topic(&node);
    produce_and_offload(&node, RECORDS);
    produce_and_offload(&node, 2 * RECORDS);
    let (exit, output) = shell(&node, "tidelog consume t --timeout 8");
    assert!(exit == 1 && output.contains("remote store is too slow"), "{output}");
}

/// Starts a node whose topic `t` has its first records only in the store.
fn with_remote_records(store: &Path) -> Node {
    let options = options().store_directory(store).expect_log("uploading them again");
    let node = Node::start(options.set("remote.log.manager.task.interval.ms", "50"));
    create_tiered_topic(&node);
    produce_and_offload(&node, RECORDS);
    node
}

/// Produces more than a chunk of records that stay on the disk, and waits for an upload.
fn fill_both_tiers(node: &Node) {
    run(node, "tidelog topic alter t --unset local.retention.ms --unset segment.ms --yes");
    run(node, "seq -f %0100000g 180 | tidelog produce t");
    wait_with_backoff("a chunk is uploaded", NODE_TIMEOUT, || {
        describe(node, "t")["partitions"][0]["remote_end"].as_i64() > Some(RECORDS)
    });
}

/// Waits for a healthy node, empties its disk, and counts the records in the store.
fn count_remote_records(node: &Node) -> String {
    wait_for_findings(&format!("-b {}", node.bootstrap()), <[_]>::is_empty);
    run(node, "tidelog topic alter t -c local.retention.ms=1 --yes");
    wait_with_backoff("the records are only in the store", NODE_TIMEOUT, || {
        describe(node, "t")["partitions"][0]["local_start"] == RECORDS + 180
    });
    run(node, "tidelog consume t 2>/dev/null | wc -l")
}

#[test]
fn a_default_of_compact_stops_neither_uploads_nor_local_retention_nor_a_trim() {
    let store = tempfile::tempdir().unwrap();
    let node = with_remote_records(store.path());
    run(&node, "tidelog config set log.cleanup.policy=compact --yes");
    produce_and_offload(&node, 2 * RECORDS);
    run(&node, "tidelog topic trim t --before 1 --yes");
}

#[test]
fn damage_stays_reported_across_a_restart_until_its_object_is_back() {
    let store = tempfile::tempdir().unwrap();
    let mut node = with_remote_records(store.path());
    let (chunk, aside) = (chunks_in(store.path()).remove(0), store.path().join("aside"));
    fs::rename(&chunk, &aside).unwrap();
    run(&node, "tidelog config set backup.enable=true --yes; tidelog backup create");
    assert_eq!(shell(&node, "tidelog backup verify").0, 1);
    wait_for_findings(&format!("-b {}", node.bootstrap()), |findings| {
        findings.iter().any(|it| it.text.contains("t-0") && !it.text.contains("not stored yet"))
    });
    assert!(node.terminate().success());
    node.restart();
    assert!(shell(&node, "tidelog status -o json").1.contains("remote_log_damaged"));
    fs::rename(aside, chunk).unwrap();
    wait_for_findings(&format!("-b {}", node.bootstrap()), <[_]>::is_empty);
}

#[test]
fn a_restore_names_the_command_that_finds_the_damage_in_its_tiered_records() {
    let store = tempfile::tempdir().unwrap();
    let node = with_remote_records(store.path());
    produce_and_offload(&node, 2 * RECORDS);
    run(&node, "tidelog config set backup.enable=true --yes; tidelog backup create");
    let chunks = chunks_in(store.path());
    chunks.iter().for_each(|chunk| fs::write(chunk, "damaged").unwrap());
    let output = run(&node, "tidelog topic restore t --as drill --yes");
    let (_, advice) = output.split_once("NOT CHECKED").expect(&output);
    let (exit, output) = shell(&node, advice.split('`').nth(1).unwrap());
    assert!(exit == 1 && output.contains("is damaged in 1 partition"), "{output}");
    assert_eq!(output.matches(".chunk").count(), chunks.len(), "{output}");
}

#[test]
#[ignore = "slow"]
fn a_chunk_that_verify_finds_damaged_is_uploaded_again() {
    let store = tempfile::tempdir().unwrap();
    let node = with_remote_records(store.path());
    let older = chunks_in(store.path());
    fill_both_tiers(&node);
    run(&node, "tidelog config set backup.enable=true --yes; tidelog backup create");
    let chunk = chunks_in(store.path()).into_iter().find(|chunk| !older.contains(chunk));
    fs::write(chunk.unwrap(), "damaged").unwrap();
    assert_eq!(shell(&node, "tidelog backup verify").0, 1);
    assert_eq!(count_remote_records(&node), "280\n");
}

#[test]
#[ignore = "slow"]
fn a_lost_store_is_given_up_with_a_trim_that_deletes_no_local_record() {
    let store = tempfile::tempdir().unwrap();
    let node = with_remote_records(store.path());
    let trim = format!("tidelog topic trim t --before {RECORDS} --yes");
    run(&node, &trim);
    fill_both_tiers(&node);
    run(&node, "tidelog config set backup.enable=true --yes; tidelog backup create");
    fs::remove_dir_all(&prefixes(store.path())[0]).unwrap();
    run(&node, &trim);
    wait_for_finding(&format!("-b {}", node.bootstrap()), "remote_log_damaged");
    let (_, status) = shell(&node, "tidelog status -o json");
    assert!(status.contains("topic trim") && !status.contains("group reset"), "{status}");
    run(&node, "tidelog config set backup.enable=false --yes");
    assert_eq!(count_remote_records(&node), "180\n");
}

#[test]
fn an_acknowledgement_hides_no_damage_that_a_later_verification_or_consumer_finds() {
    let store = tempfile::tempdir().unwrap();
    let node = with_remote_records(store.path());
    let chunk = chunks_in(store.path()).remove(0);
    run(&node, "tidelog config set backup.enable=true --yes; tidelog backup create");
    for (contents, command) in
        [("a", "backup verify"), ("b", "backup verify"), ("c", "consume t --timeout 1")]
    {
        fs::write(&chunk, contents).unwrap();
        // The consumer may time out before its first fetch.
        wait_until(&format!("the damage {contents} is found"), NODE_TIMEOUT, || {
            assert_ne!(shell(&node, &format!("tidelog {command}")).0, 0);
            command == "backup verify" || run(&node, "tidelog loss list").contains("log_damaged")
        });
        wait_until(&format!("the damage {contents} is acknowledged"), NODE_TIMEOUT, || {
            let (exit, output) = shell(&node, "tidelog loss acknowledge --all --yes");
            exit == 0 && output.contains("remote_log_damaged")
        });
    }
}
