//! Data directories that were put back from copies have forgotten how they voted and what they
//! acknowledged. They take part again once somebody who remembers leads.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    time::UNIX_EPOCH,
};

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    http,
    node::Options,
    programs::{tidelog, wait_until},
    topics::NewTopic,
};

use crate::{image::common_image, short_sessions, voters::voters};

pub const NOTICED: &str = "this data directory was restored: it does not vote";
const WAITS: &str = "waiting for a metadata leader";
const COMMAND: &str = "tidelog raft lead-alone";

/// What a directory was put back from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum From {
    /// Files that somebody copied.
    Copy,
    /// An earlier state of the whole file system: its files are the same ones.
    Snapshot,
}

pub fn expect_put_back() -> Options {
    let options = short_sessions().expect_torn_tails().expect_absences();
    let said = [NOTICED, WAITS, "put back from a copy", "the cluster has gone on without"];
    said.iter().fold(options, |options, said| options.expect_log(said))
}

/// A cluster with the topic `before`, and copies of these nodes' directories; then with the topic
/// `after`, and killed.
fn copied(nodes: &[usize]) -> Cluster {
    let mut cluster = Cluster::start(3, expect_put_back());
    NewTopic::new("before", 3, 1).create(&cluster[1]);
    cluster.terminate();
    for node in nodes {
        copy(cluster[*node].dir(), &cluster.beside(&format!("copy-{node}")));
    }
    cluster.restart();
    NewTopic::new("after", 3, 1).create(&cluster[1]);
    cluster.kill();
    cluster
}

pub fn put_back(cluster: &Cluster, node: usize, from: From) {
    cluster[node].wipe();
    restore_into(&cluster.beside(&format!("copy-{node}")), cluster[node].dir(), from);
}

pub fn restore_into(backup: &Path, dir: &Path, from: From) {
    copy(backup, dir);
    let mark = dir.join("original");
    let made = fs::metadata(&mark).expect("a mark").created().expect("this disk knows");
    if from == From::Snapshot {
        let made_ns = made.duration_since(UNIX_EPOCH).expect("after 1970").as_nanos();
        fs::write(mark, format!("made_ns={made_ns}\n")).expect("a file");
    }
}

pub fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").args(["-a", "--sparse=always"]).arg(from).arg(to).status();
    assert!(copied.expect("cp runs").success());
}

#[test]
fn one_directory_that_was_put_back_takes_the_metadata_from_the_others() {
    for from in [From::Copy, From::Snapshot] {
        let mut cluster = copied(&[2]);
        put_back(&cluster, 2, from);
        // Others that are there remember, whatever its own files say.
        cluster[1].spawn();
        cluster[3].spawn();
        cluster[1].wait_until_ready();
        cluster[3].wait_until_ready();
        let mut wire = cluster[1].wire();
        let (_, before) = voters(&mut wire);
        cluster.restart();
        cluster[2].wait_for_log(NOTICED);
        let topics = common_image(&cluster).topics;
        assert_eq!(topics.keys().collect::<Vec<_>>(), ["after", "before"], "{from:?}");
        assert_eq!(voters(&mut wire).1, before, "the directory has its name and its vote again");
        // It is an original again.
        let before = noticed(&cluster, 2);
        cluster[2].kill();
        cluster.restart();
        assert_eq!(noticed(&cluster, 2), before, "{from:?}");
    }
}

/// How often a node has found that its own directory was restored.
fn noticed(cluster: &Cluster, node: usize) -> usize {
    let is_own = |line: &&String| line.contains(NOTICED);
    cluster[node].log().iter().filter(is_own).count()
}

/// Its next starts have numbers that nobody remembers.
#[test]
fn a_snapshot_that_was_put_back_is_one_after_further_starts_too() {
    let mut cluster = copied(&[2]);
    cluster[1].spawn();
    put_back(&cluster, 2, From::Snapshot);
    for start in 1..=3 {
        cluster[2].spawn();
        wait_until("it is noticed", PATIENCE, || noticed(&cluster, 2) == start);
        cluster[2].kill();
    }
}

#[test]
fn with_a_majority_put_back_the_cluster_waits_until_it_is_told_to_go_on() {
    let mut cluster = copied(&[2, 3]);
    for node in [2, 3] {
        put_back(&cluster, node, From::Copy);
        cluster[node].spawn();
    }
    for node in [2, 3] {
        cluster[node].wait_for_log(WAITS);
        let (status, text) = http::get(cluster[node].admin_port(), "/readyz").expect("an answer");
        assert_eq!(status, 503, "{text}");
        assert!(text.contains(COMMAND), "{text}");
    }
    // The node that remembers everything comes last, and nobody overwrites what it has.
    cluster[1].spawn();
    wait_until("it looks for votes", PATIENCE, || {
        cluster[1].metric("tidelog_raft_elections_total").is_ok_and(|elections| elections > 2.0)
    });
    for node in cluster.numbers() {
        let (status, text) = http::get(cluster[node].admin_port(), "/readyz").expect("an answer");
        assert_eq!((status, text.contains(COMMAND)), (503, true), "{text}");
    }
    assert_eq!(cluster.leader_now(), None);
    assert!(cluster[1].terminate().success());
    lead_alone(cluster[1].dir());
    cluster.restart();
    let topics = common_image(&cluster).topics;
    assert_eq!(topics.keys().collect::<Vec<_>>(), ["after", "before"]);
}

pub fn lead_alone(dir: &Path) {
    let mut command = Command::new(tidelog());
    command.args(["raft", "lead-alone", "--yes", "--data-dir"]).arg(dir).stdin(Stdio::null());
    let done = command.output().expect("the command runs");
    assert!(done.status.success(), "{done:?}");
}
