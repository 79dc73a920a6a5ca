//! Tests that a node opens data written by released versions without loss. `tests/formats` holds
//! their data directories, after a clean stop and after `kill -9`, and the expected contents.

use std::{fs, path::Path, process::Command};

use kafka_protocol::messages::{
    GroupId, OffsetFetchRequest, offset_fetch_request::OffsetFetchRequestTopic,
};
use tidelog_tests::{
    external_programs::{python, root, run, tidelog, unpack, wait_until},
    node::{Node, Options},
    ports,
    wire::{RESPONSE_TIMEOUT, text, topic_name},
};

const FIRST: &str = "tests/formats/00eec95";
const SECOND: &str = "tests/formats/9704db1";
const THIRD: &str = "tests/formats/79e0991";
const FOURTH: &str = "tests/formats/6f12cc8";
const FIFTH: &str = "tests/formats/a1ab0e7";
const SIXTH: &str = "tests/formats/0ff439e";
const SEVENTH: &str = "tests/formats/ca2bf81";
const EIGHTH: &str = "tests/formats/5cd7bcc";

/// The records that a start appends to the metadata log. Any other record would change the stored
/// metadata.
const ADDED_BY_A_START: [&str; 4] =
    ["(a leader began its term)", "FeatureLevel {", "RegisterBroker(", "PartitionChange("];

#[test]
fn what_the_first_release_stored_opens_whole_after_its_stop() {
    opens_whole(FIRST, "stopped.tar.zst");
}

#[test]
fn what_the_first_release_stored_opens_whole_after_its_kill() {
    opens_whole(FIRST, "killed.tar.zst");
}

#[test]
fn what_the_second_release_stored_opens_whole_after_its_stop() {
    opens_whole(SECOND, "stopped.tar.zst");
}

#[test]
fn what_the_second_release_stored_opens_whole_after_its_kill() {
    opens_whole(SECOND, "killed.tar.zst");
}

#[test]
fn what_the_third_release_stored_opens_whole_after_its_stop() {
    opens_whole(THIRD, "stopped.tar.zst");
}

#[test]
fn what_the_third_release_stored_opens_whole_after_its_kill() {
    opens_whole(THIRD, "killed.tar.zst");
}

#[test]
fn what_the_fourth_release_stored_opens_whole_after_its_stop() {
    opens_whole(FOURTH, "stopped.tar.zst");
}

#[test]
fn what_the_fourth_release_stored_opens_whole_after_its_kill() {
    opens_whole(FOURTH, "killed.tar.zst");
}

#[test]
fn what_the_fifth_release_stored_opens_whole_after_its_stop() {
    opens_whole(FIFTH, "stopped.tar.zst");
}

#[test]
fn what_the_fifth_release_stored_opens_whole_after_its_kill() {
    opens_whole(FIFTH, "killed.tar.zst");
}

#[test]
fn what_the_sixth_release_stored_opens_whole_after_its_stop() {
    opens_whole(SIXTH, "stopped.tar.zst");
}

#[test]
fn what_the_sixth_release_stored_opens_whole_after_its_kill() {
    opens_whole(SIXTH, "killed.tar.zst");
}

#[test]
fn what_the_seventh_release_stored_opens_whole_after_its_stop() {
    opens_whole(SEVENTH, "stopped.tar.zst");
}

#[test]
fn what_the_seventh_release_stored_opens_whole_after_its_kill() {
    opens_whole(SEVENTH, "killed.tar.zst");
}

#[test]
fn what_the_eighth_release_stored_opens_whole_after_its_stop() {
    opens_whole(EIGHTH, "stopped.tar.zst");
}

#[test]
fn what_the_eighth_release_stored_opens_whole_after_its_kill() {
    opens_whole(EIGHTH, "killed.tar.zst");
}

#[test]
fn released_groups_holds_losses_and_policies_work_after_a_stop_and_a_kill() {
    groups_work(SIXTH, "stopped.tar.zst");
    groups_work(SIXTH, "killed.tar.zst");
    groups_work(SEVENTH, "stopped.tar.zst");
    groups_work(SEVENTH, "killed.tar.zst");
    groups_work(EIGHTH, "stopped.tar.zst");
    groups_work(EIGHTH, "killed.tar.zst");
}

#[test]
fn released_tiered_topics_backups_and_mirrors_work_after_a_stop() {
    features_work(FOURTH, "stopped.tar.zst");
    features_work(FIFTH, "stopped.tar.zst");
    features_work(SIXTH, "stopped.tar.zst");
    features_work(SEVENTH, "stopped.tar.zst");
    features_work(EIGHTH, "stopped.tar.zst");
}

#[test]
fn released_tiered_topics_backups_and_mirrors_work_after_a_kill() {
    features_work(FOURTH, "killed.tar.zst");
    features_work(FIFTH, "killed.tar.zst");
    features_work(SIXTH, "killed.tar.zst");
    features_work(SEVENTH, "killed.tar.zst");
    features_work(EIGHTH, "killed.tar.zst");
}

#[test]
fn the_wal_of_a_directory_at_an_old_metadata_level_moves_at_its_first_start() {
    let unpacked = tempfile::tempdir().expect("a temporary directory");
    unpack(&root().join(SECOND).join("stopped.tar.zst"), unpacked.path());
    let options = Options::default().set("offsets.retention.minutes", "2147483647");
    let mut node = Node::at(unpacked.path().join("data"), options.two_directories());
    holds_what_was_stored(&mut node, SECOND);
    assert!(node.wal_files_dir().join("files").exists());
}

fn opens_whole(release: &str, archive: &str) {
    let unpacked = tempfile::tempdir().expect("a temporary directory");
    unpack(&root().join(release).join(archive), unpacked.path());
    // The archive's group offsets were committed long ago, and must not expire.
    let options = Options::default().set("offsets.retention.minutes", "2147483647");
    let mut node = Node::at(unpacked.path().join("data"), options);
    let mut verify = Command::new(tidelog());
    verify.args(["wal", "verify", "--data-dir"]).arg(node.dir());
    assert!(run(verify, "").contains("no damage"));
    let stored = metadata_records(node.dir());
    assert!(stored.len() > 10, "the log has records: {stored:?}");
    holds_what_was_stored(&mut node, release);
    let records = metadata_records(node.dir());
    // The later releases' metadata logs are long enough to be compacted at startup.
    let is_compacted = release != FIRST && node.log_text().contains("compacted the Raft log");
    let stored = if is_compacted { Vec::new() } else { stored };
    let (kept, added) = records.split_at(stored.len().min(records.len()));
    assert_eq!(kept, stored, "metadata is not rewritten");
    // These releases mark their directories, so the node knows a copy, and skips producer ids.
    let is_known_copy = [FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH].contains(&release);
    let is_usual = |record: &&String| {
        ADDED_BY_A_START.iter().any(|usual| record.starts_with(usual))
            || (is_known_copy && record.starts_with("ProducerIds {"))
    };
    assert_eq!(added.iter().find(|record| !is_usual(record)), None, "metadata is not added to");
    // The second start reads what the first start wrote.
    holds_what_was_stored(&mut node, release);
}

/// The node has a tiered topic, restore points with a deleted topic, a promoted mirror and a
/// running one. Both mirrors have copied group offsets, and their sources are gone.
fn features_work(release: &str, archive: &str) {
    let (release, unpacked) =
        (format!("{release}/features"), tempfile::tempdir().expect("a folder"));
    unpack(&root().join(&release).join(archive), unpacked.path());
    let sources = unpacked.path().join("sources");
    fs::create_dir_all(&sources).expect("a folder of ours");
    for mirror in ["moved", "standby"] {
        let properties = format!("bootstrap.servers=127.0.0.1:{}\n", ports::free());
        fs::write(sources.join(format!("{mirror}.properties")), properties).expect("a file");
    }
    let options = Options::default()
        .set("offsets.retention.minutes", "2147483647")
        .set("backup.retention.ms", "3153600000000")
        .set("mirror.sources.dir", sources.to_str().expect("a path in UTF-8"))
        .expect_log("cannot reach the source at");
    let mut node = Node::at(unpacked.path().join("data"), options);
    holds_what_was_stored(&mut node, &release);
    node.restart();
    let command = |words: &str, input: &str| run_against(&node, words, input);
    command("backup verify", "");
    command("topic restore invoices --yes", "");
    assert_eq!(command("consume invoices", ""), "1\n2\n3\n");
    command("mirror promote standby --force --yes", "");
    command("produce standby-orders", "after\n");
    let unread = String::from_iter((40..100).map(|number| format!("{number}\n")));
    assert_eq!(command("consume standby-orders --group standby-readers", ""), unread + "after\n");
}

/// The node has an added partition, held records, two recorded losses of which one is acknowledged,
/// a Streams group, a topic policy and a group ACL.
fn groups_work(release: &str, archive: &str) {
    let unpacked = tempfile::tempdir().expect("a folder");
    unpack(&root().join(release).join("groups").join(archive), unpacked.path());
    let options = Options::default()
        .set("offsets.retention.minutes", "2147483647")
        .set("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer")
        .set("super.users", "User:ANONYMOUS")
        .set("log.retention.check.interval.ms", "100")
        .set("log.retention.groups.min.free.percent", "0");
    let mut node = Node::at(unpacked.path().join("data"), options);
    node.restart();
    let command = |words: &str| run_against(&node, words, "");
    assert_eq!(committed_offsets(&node, "growing", "grown", 2), [10, 0]);
    assert_eq!(committed_offsets(&node, "app", "in", 1), [20]);
    for (words, expected) in [
        ("group describe app -o json", "streams"),
        ("loss list -o json", "trimmed"),
        ("topic policy show", "1..50"),
        ("acl list -o json", "group:payments"),
    ] {
        let output = command(words).to_lowercase();
        assert!(output.contains(expected) && !output.contains("forgiven"), "{words}: {output}");
    }
    // The first run on such old data continues the time of their last run.
    assert!(node.terminate().success());
    node.restart();
    let command = |words: &str| run_against(&node, words, "");
    // A topic without a hold shows that retention has run.
    command("topic create unheld --config retention.ms=1");
    run_against(&node, "produce unheld", "expired\n");
    wait_until("retention runs", RESPONSE_TIMEOUT, || command("consume unheld").is_empty());
    assert_eq!(command("consume held --group billing"), "4\n5\n6\n7\n8\n9\n");
}

fn committed_offsets(node: &Node, group: &str, topic: &str, partitions: i32) -> Vec<i64> {
    let topic = OffsetFetchRequestTopic::default()
        .with_name(topic_name(topic))
        .with_partition_indexes((0..partitions).collect());
    let request = OffsetFetchRequest::default()
        .with_group_id(GroupId(text(group)))
        .with_topics(Some(vec![topic]));
    let fetch = || node.wire().call(&request, 7).expect("a response");
    wait_until("the group is loaded", RESPONSE_TIMEOUT, || fetch().error_code == 0);
    fetch().topics[0].partitions.iter().map(|partition| partition.committed_offset).collect()
}

fn run_against(node: &Node, words: &str, input: &str) -> String {
    let mut command = Command::new(tidelog());
    command.args(words.split(' ')).args(["-b", &node.bootstrap()]);
    run(command, input)
}

fn holds_what_was_stored(node: &mut Node, release: &str) {
    node.restart();
    let mut check = python("tests/formats/check.py");
    check.arg(node.bootstrap()).arg(root().join(release).join("expected.json"));
    run(check, "");
    assert!(node.terminate().success());
}

/// All records of the metadata log, in order.
fn metadata_records(dir: &Path) -> Vec<String> {
    let mut command = Command::new(tidelog());
    command.args(["raft", "log", "--count", "1000000", "--output", "json", "--data-dir"]).arg(dir);
    let log = run(command, "");
    // In the pretty-printed JSON, each record is a string indented by six spaces. The fields of an
    // entry are indented less.
    let records = log.lines().filter_map(|line| line.strip_prefix("      \""));
    records.map(|record| record.trim_end_matches(',').trim_end_matches('"').to_owned()).collect()
}
