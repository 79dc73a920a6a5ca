//! Tests a data directory whose metadata was restored from an older backup.

use std::{fs, path::PathBuf};

use tidelog_tests::{
    batch::Batch,
    cluster::CLUSTER_TIMEOUT,
    external_programs::{files_below, wait_until},
    node::{Node, Options},
    status::{run_line, wait_for_finding, wait_until_fixed},
};

use crate::disks::disk_corruption::copy;

const SET_ASIDE_WARNING: &str = "this partition is not in the metadata: its log was set aside";
const NEWER: &str = "known to the log alone";

#[test]
fn logs_newer_than_restored_metadata_are_set_aside_and_not_deleted() {
    let mut node =
        Node::start(Options::default().expect_torn_tails().expect_log(SET_ASIDE_WARNING));
    create(&node, "older", "known to both");
    assert!(node.terminate().success());
    let backup = tempfile::tempdir().expect("a temporary directory");
    copy(&node.dir().join("raft"), backup.path());
    node.restart();
    create(&node, "newer", NEWER);
    node.kill();
    fs::remove_dir_all(node.dir().join("raft")).expect("a directory of ours");
    copy(backup.path(), &node.dir().join("raft"));

    node.restart();
    node.wait_for_log(SET_ASIDE_WARNING);
    assert_eq!(node.wire().list_offset("older", -1).expect("a response"), (0, 1));
    let aside = segments_with(&node, NEWER);
    let [segment] = &aside[..] else { panic!("one segment: {aside:?}") };
    let folder = segment.parent().expect("a segment lies in a directory").display().to_string();
    assert!(node.log_text().contains(&folder), "{folder} is named");
    wait_for_finding(&format!("-b {}", node.bootstrap()), "restore_incomplete");
    for _ in 0..2 {
        assert!(node.terminate().success());
        node.restart();
    }
    let warnings = node.log().iter().filter(|line| line.contains(SET_ASIDE_WARNING)).count();
    assert_eq!((warnings, segments_with(&node, NEWER)), (1, aside), "it is left alone");
    let flags = format!("-b {}", node.bootstrap());
    let finding = wait_for_finding(&flags, "restore_incomplete");
    assert!(finding.text.contains(&folder), "{finding:?}");

    let save =
        format!("tidelog wal dump {folder}/*.log | tidelog produce saved --create --input json");
    let line = format!("{save} -b {0} && tidelog consume saved -b {0}", node.bootstrap());
    let (code, output) = run_line(&line);
    assert!(code == 0 && output.contains(&format!("{NEWER}\n")), "{output}");
    fs::remove_dir_all(&folder).expect("a directory of ours");
    wait_until_fixed(&flags, "restore_incomplete");
}

#[test]
fn a_log_with_later_epochs_than_restored_metadata_gets_a_still_later_leader_epoch() {
    let warning = "the log has a later leader epoch than the metadata";
    let mut node = Node::start(Options::default().expect_log(warning));
    create(&node, "older", "known to both");
    assert!(node.terminate().success());
    let backup = tempfile::tempdir().expect("a temporary directory");
    copy(&node.dir().join("raft"), backup.path());
    node.restart();
    assert!(node.terminate().success());
    node.restart();
    let batch = || Batch::new(vec![NEWER.as_bytes().to_vec()]).encode().freeze();
    assert_eq!(node.wire().produce("older", batch()).expect("a response"), (0, 1));
    let last_epoch = node.wire().leader_epoch("older").expect("a response");
    assert!(node.terminate().success());
    fs::remove_dir_all(node.dir().join("raft")).expect("a directory of ours");
    copy(backup.path(), &node.dir().join("raft"));

    node.restart();
    let mut wire = node.wire();
    wait_until("the partition has a leader", CLUSTER_TIMEOUT, || {
        wire.produce("older", batch()).expect("a response") == (0, 2)
    });
    assert!(wire.leader_epoch("older").expect("a response") > last_epoch);
}

fn create(node: &Node, topic: &str, value: &str) {
    let mut wire = node.wire();
    assert_eq!(wire.create_topic(topic, &[]).expect("a response"), 0);
    let batch = Batch::new(vec![value.as_bytes().to_vec()]).encode().freeze();
    assert_eq!(wire.produce(topic, batch).expect("a response").0, 0);
}

fn segments_with(node: &Node, value: &str) -> Vec<PathBuf> {
    let is_there = |bytes: Vec<u8>| bytes.windows(value.len()).any(|part| part == value.as_bytes());
    let mut files = files_below(&node.dir().join("topics"));
    files.retain(|path| fs::read(path).is_ok_and(is_there));
    files
}
