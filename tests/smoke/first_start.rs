//! Tests that the next start completes a failed first start, and still refuses a real loss.
//!
//! `tests/power` interrupts first starts with power cuts.

use std::{fs, os::unix::fs::symlink, path::PathBuf};

use tidelog_tests::{
    cluster::Cluster,
    node::{NODE_TIMEOUT, Node, Options},
};

#[test]
fn a_standalone_node_completes_a_first_start_that_could_not_create_a_file() {
    for options in [Options::default(), Options::default().two_directories()] {
        let above = tempfile::tempdir().expect("a directory");
        let mut node = Node::at(above.path().join("data"), options);
        for path in [node.dir().join("identity.new"), node.wal_files_dir()] {
            fail_to_create(&mut node, path);
        }
        node.restart();
        check_that_losses_are_refused(&mut node);
    }
}

#[test]
fn a_founder_and_a_joiner_complete_a_first_start_that_could_not_create_a_file() {
    for (number, name, options) in [
        (1, "identity.new", Options::default().two_directories()),
        (3, "original", Options::default()),
    ] {
        let mut cluster = Cluster::new(3, options.expect_node_failures());
        cluster.numbers().filter(|other| *other != number).for_each(|other| cluster[other].spawn());
        let node = &mut cluster[number];
        for path in [node.dir().join(name), node.wal_files_dir()] {
            fail_to_create(node, path);
        }
        cluster.restart();
        check_that_losses_are_refused(&mut cluster[number]);
    }
}

#[test]
fn a_standalone_node_that_has_lost_both_logs_does_not_start_over() {
    let mut node = Node::start(Options::default());
    node.kill();
    for name in ["raft", "wal"] {
        fs::remove_dir_all(node.dir().join(name)).expect("the node has created it");
    }
    for _attempt in 0..2 {
        expect_refusal(&mut node, "wal/checkpoint is missing");
    }
}

/// After a power cut, btrfs may keep a synced file without the folder that was created before it.
#[test]
fn a_directory_with_only_an_unfinished_first_file_is_new() {
    for name in ["identity.new", "secured.new"] {
        let above = tempfile::tempdir().expect("a directory");
        let mut node = Node::at(above.path().join("data"), Options::default());
        fs::create_dir(node.dir()).expect("a directory");
        fs::write(node.dir().join(name), "").expect("a file");
        node.restart();
    }
}

/// Runs a start that fails at `path`. Unlike a permission, a dangling link also stops root.
fn fail_to_create(node: &mut Node, path: PathBuf) {
    fs::create_dir_all(node.dir().join("raft")).expect("a directory");
    symlink("missing/file", &path).expect("no earlier start has created it");
    expect_refusal(node, "(os error ");
    fs::remove_file(path).expect("the link");
}

fn check_that_losses_are_refused(node: &mut Node) {
    node.kill();
    for (name, refusal) in [("identity", "no identity file"), ("wal", "wal/checkpoint is missing")]
    {
        let (path, aside) = (node.dir().join(name), node.dir().with_added_extension("aside"));
        fs::rename(&path, &aside).expect("the node has created it");
        expect_refusal(node, refusal);
        fs::rename(&aside, &path).expect("the node has not replaced it");
    }
}

fn expect_refusal(node: &mut Node, text: &str) {
    let earlier_lines = node.log().len();
    node.spawn();
    assert_eq!(node.wait_for_exit(NODE_TIMEOUT).code(), Some(1));
    let error = node.log().into_iter().skip(earlier_lines).find(|it| it.starts_with("tidelog: "));
    assert!(error.as_ref().is_some_and(|error| error.contains(text)), "{text}: {error:?}");
}
