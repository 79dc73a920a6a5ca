//! Tests the commands that inspect a data directory: `tidelog wal inspect|verify` and `tidelog raft
//! status|log`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Output,
};

use tidelog_tests::{
    batch::Batch,
    external_programs::{files_below, tidelog},
    node::{Node, Options},
};

const BATCHES: usize = 40;
const BATCH_BYTES: usize = 100_000;

#[test]
fn a_stopped_node_verifies_and_every_kind_of_damage_is_named() {
    let mut node = node_with_records();
    assert!(node.terminate().success());
    let intact = run_on_dir(&["wal", "verify"], node.dir());
    assert!(intact.status.success(), "{}", text(&intact));
    assert!(text(&intact).contains("all checksums match"), "{}", text(&intact));
    let is_empty = text(&intact).contains("batches in segments  0 ");
    assert!(!is_empty, "nothing was spilled, nothing read: {}", text(&intact));

    let segment = newest(node.dir(), "log");
    flip_bit(&segment, |bytes| bytes.len() / 2);
    let damaged = run_on_dir(&["wal", "verify"], node.dir());
    assert_eq!(damaged.status.code(), Some(1), "{}", text(&damaged));
    let expected = format!("DAMAGED {}", segment.display());
    assert!(text(&damaged).contains(&expected), "{}", text(&damaged));
    flip_bit(&segment, |bytes| bytes.len() / 2);
    assert!(run_on_dir(&["wal", "verify"], node.dir()).status.success(), "whole again");
}

#[test]
fn a_damaged_wal_frame_is_named_and_a_running_node_is_left_alone() {
    // With the default bounds, no spill takes the batches out of the WAL.
    let mut node = with_records(Options::default());
    let rejected = run_on_dir(&["wal", "verify"], node.dir());
    assert!(!rejected.status.success());
    assert!(text(&rejected).contains("stop the node first"), "{}", text(&rejected));
    node.kill();
    // Corrupt the first batch still in the WAL. Later frames prove that it was synced.
    let file = files_below(&node.dir().join("wal")).into_iter().find_map(|path| {
        let bytes = fs::read(&path).expect("a file");
        let position = bytes.windows(BATCH_BYTES).position(|w| w.iter().all(|byte| *byte == b'v'));
        position.map(|position| (path, position))
    });
    let (file, position) = file.expect("a batch in the WAL");
    flip_bit(&file, |_| position);
    let damaged = run_on_dir(&["wal", "verify"], node.dir());
    assert_eq!(damaged.status.code(), Some(1), "{}", text(&damaged));
    assert!(text(&damaged).contains("does not match its checksum"), "{}", text(&damaged));
}

#[test]
fn a_running_node_can_be_inspected() {
    let node = node_with_records();
    let inspected = run_on_dir(&["wal", "inspect", "--output", "json"], node.dir());
    assert!(inspected.status.success(), "{}", text(&inspected));
    for key in [
        "\"topic\": \"looked-at\"",
        "\"durable_sequence\"",
        "\"partitions\"",
        "\"checkpoint_high_watermark\"",
        ".wal\"",
    ] {
        assert!(text(&inspected).contains(key), "no {key}: {}", text(&inspected));
    }
    assert!(text(&inspected).contains("\"topic\": \"empty\""), "{}", text(&inspected));
    let brief = run_on_dir(&["wal", "inspect"], node.dir());
    assert!(text(&brief).contains("| looked-at "), "{}", text(&brief));
    assert!(!text(&brief).contains("| empty "), "{}", text(&brief));
    assert!(text(&brief).contains("empty and left out: 1 "), "{}", text(&brief));
    let status = run_on_dir(&["raft", "status"], node.dir());
    assert!(text(&status).contains("commit index"), "{}", text(&status));
    let own = "(this data directory, node.id 1)";
    assert_eq!(text(&status).matches(own).count(), 2, "vote and voter: {}", text(&status));
    let log = run_on_dir(&["raft", "log"], node.dir());
    assert!(text(&log).contains("RegisterBroker"), "{}", text(&log));
    assert!(text(&log).contains("\"looked-at\""), "{}", text(&log));
    assert!(text(&log).lines().all(|line| line.len() <= 100), "{}", text(&log));
    let nothing = run_on_dir(&["raft", "log", "--from", "1000000"], node.dir());
    assert!(nothing.status.success() && !text(&nothing).contains("RegisterBroker"));

    let empty_dir = tempfile::tempdir().expect("a directory");
    for command in [["wal", "inspect"], ["wal", "verify"], ["raft", "status"], ["raft", "log"]] {
        let rejected = run_on_dir(&command, empty_dir.path());
        assert_eq!(rejected.status.code(), Some(1), "{command:?}");
        assert!(text(&rejected).contains("--data-dir"), "{command:?}: {}", text(&rejected));
        assert_eq!(fs::read_dir(empty_dir.path()).expect("a directory").count(), 0);
    }
}

#[test]
fn a_mistyped_directory_gets_an_error_that_says_what_is_expected() {
    let above = tempfile::tempdir().expect("a directory");
    let [file, nowhere] = ["file", "nowhere"].map(|name| above.path().join(name));
    fs::write(&file, "").expect("a file");
    for command in
        ["wal inspect", "wal verify", "wal accept-loss", "raft status", "raft lead-alone"]
    {
        let words: Vec<&str> = command.split(' ').collect();
        for dir in [above.path(), &file, &nowhere] {
            let output_text = text(&run_on_dir(&words, dir));
            let expected = "log here; name a node's data directory with --data-dir";
            assert!(output_text.contains(expected), "{command}: {output_text}");
        }
    }
}

fn node_with_records() -> Node {
    with_records(Options::default().small_bounds())
}

fn with_records(options: Options) -> Node {
    let node = Node::start(options.expect_torn_tails());
    let mut wire = node.wire();
    for topic in ["empty", "looked-at"] {
        assert_eq!(wire.create_topic(topic, &[]).expect("a response"), 0);
    }
    for _ in 0..BATCHES {
        let batch = Batch::new(vec![vec![b'v'; BATCH_BYTES]]).encode().freeze();
        assert_eq!(wire.produce("looked-at", batch).expect("a response").0, 0);
    }
    node
}

fn run_on_dir(arguments: &[&str], dir: &Path) -> Output {
    let mut command = std::process::Command::new(tidelog());
    command.args(arguments).arg("--data-dir").arg(dir);
    command.output().expect("tidelog runs")
}

fn text(output: &Output) -> String {
    let [out, error] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    format!("{out}{error}")
}

fn newest(dir: &Path, extension: &str) -> PathBuf {
    let mut files = files_below(&dir.join("topics"));
    files.retain(|path| path.extension().is_some_and(|found| found == extension));
    files.retain(|path| fs::metadata(path).is_ok_and(|file| file.len() > BATCH_BYTES as u64));
    files.sort();
    files.pop().expect("a segment")
}

fn flip_bit(path: &Path, position: impl Fn(&[u8]) -> usize) {
    let mut bytes = fs::read(path).expect("a file");
    let position = position(&bytes);
    bytes[position] ^= 1;
    fs::write(path, bytes).expect("a file");
}
