//! Tests that a node with a damaged or empty `raft/` is recovered as its error message says.

use std::{fs, os::unix::fs::FileExt as _};

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::files_below,
    node::{Node, Options},
    status::run_line,
    topics::NewTopic,
};

use crate::disks::disk_corruption::copy;

const TOPIC: &str = "orders";

#[test]
fn a_standalone_node_gets_its_records_back_by_a_dump_or_with_an_earlier_copy() {
    for damage in [corrupt_metadata, delete_metadata] {
        let mut node = Node::start(Options::default().expect_torn_tails());
        create_topics(&node);
        let raft = node.dir().join("raft");
        let folder = node.dir().join(node.topic_folder(TOPIC));
        run_against(&node, "seq 3 | tidelog produce orders");
        node.kill(); // The records are only in the WAL.
        let earlier = tempfile::tempdir().expect("a temporary directory");
        copy(&raft, earlier.path());
        damage(&node);
        let message = refusal(&mut node);

        let dump = message.split('`').find(|it| it.starts_with("tidelog wal dump"));
        let dump = dump.expect("the message has the command").replace("PARTITION", "0");
        let dump = dump.replace("produce TOPIC", "produce orders");
        let new = Node::start(Options::default());
        create_topics(&new);
        run_against(&new, &dump.replace("OLD_DIR/topics/TOPIC_ID", &folder.to_string_lossy()));
        assert_has_records(&new);
        assert!(message.contains("may lack records or whole topics"), "{message}");

        assert!(message.contains("Replace raft/ with that of an earlier copy"), "{message}");
        assert!(message.contains("had a shorter retention"), "{message}");
        fs::remove_dir_all(&raft).expect("a directory of ours");
        copy(earlier.path(), &raft);
        node.restart();
        assert_has_records(&node);
    }
}

/// With a reused producer id, the node would acknowledge a new record as a duplicate.
#[test]
fn new_records_are_stored_each_time_that_older_metadata_is_restored() {
    let options = Options::default().expect_log("a later leader epoch than the metadata");
    let mut node = Node::start(options);
    create_topics(&node);
    assert!(node.terminate().success());
    let raft = node.dir().join("raft");
    let earlier = tempfile::tempdir().expect("a temporary directory");
    copy(&raft, earlier.path());
    for value in 1..=3 {
        node.restart();
        run_against(&node, &format!("echo {value} | tidelog produce orders"));
        assert!(node.terminate().success());
        delete_metadata(&node);
        copy(earlier.path(), &raft);
    }
    node.restart();
    assert_has_records(&node);
}

#[test]
fn a_standalone_node_without_partitions_starts_as_new_only_if_no_start_has_completed() {
    let mut node = Node::start(Options::default());
    assert!(node.terminate().success());
    delete_metadata(&node);
    for _ in 0..2 {
        let message = refusal(&mut node);
        assert!(
            message.contains("has run before") && message.contains("Replace raft/"),
            "{message}"
        );
    }
    // A crash during the first start leaves no marker.
    fs::remove_file(node.dir().join("original")).expect("the marker");
    node.restart();
}

#[test]
fn a_node_of_a_cluster_fetches_the_metadata_and_keeps_its_records() {
    let options = Options::default()
        .expect_node_failures()
        .expect_log("rejected a broker")
        .expect_log("closed a connection to the controller listener");
    let mut cluster = Cluster::start(3, options);
    create_topics(&cluster[1]);
    run_against(&cluster[1], "seq 3 | tidelog produce orders");
    let node = &mut cluster[1];
    assert!(node.terminate().success());
    corrupt_metadata(node);
    let message = refusal(node);

    assert!(message.contains("rename raft/ in this node's data directory"), "{message}");
    fs::rename(node.dir().join("raft"), node.dir().join("raft.damaged")).expect("a free name");
    node.restart();
    assert_has_records(node);
}

/// Creates the topic on node 1. Another follows, so that damage can't pass for a torn write.
fn create_topics(node: &Node) {
    for topic in [TOPIC, "later"] {
        NewTopic::on(topic, &[&[1]]).create(node);
    }
}

fn corrupt_metadata(node: &Node) {
    for path in files_below(&node.dir().join("raft")) {
        let file = fs::File::options().read(true).write(true).open(path).expect("a file");
        let mut start = vec![0; 1 << 20];
        let read = file.read_at(&mut start, 0).expect("a read");
        if let Some(position) =
            start[..read].windows(TOPIC.len()).position(|it| it == TOPIC.as_bytes())
        {
            file.write_all_at(b"?", position as u64).expect("a write");
        }
    }
}

fn delete_metadata(node: &Node) {
    fs::remove_dir_all(node.dir().join("raft")).expect("a directory of ours");
}

/// Returns the error with which the node refuses to start.
fn refusal(node: &mut Node) -> String {
    node.spawn();
    assert_eq!(node.wait_for_exit(CLUSTER_TIMEOUT).code(), Some(1));
    node.log_text().rsplit_once("tidelog: ").expect("an error").1.to_owned()
}

fn assert_has_records(node: &Node) {
    let output = run_against(node, "tidelog consume orders --from start -n 3");
    assert!(output.starts_with("1\n2\n3\n"), "{output}");
}

fn run_against(node: &Node, line: &str) -> String {
    let (code, output) = run_line(&format!("set -o pipefail; {line} -b {}", node.bootstrap()));
    assert_eq!(code, 0, "{output}");
    output
}
