//! Tests data directories restored from backups. Such a node has lost votes and acknowledgements,
//! so it rejoins the quorum only once a node with intact state leads.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    time::UNIX_EPOCH,
};

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{tidelog, wait_until},
    http,
    node::Options,
    topics::NewTopic,
};

use crate::{metadata_comparison::common_image, voter_changes::voters};

pub const RESTORE_DETECTED: &str = "this data directory was restored: it does not vote";
const WAITS: &str = "waiting for an active controller";
const COMMAND: &str = "tidelog raft lead-alone";

/// The kind of backup that a data directory is restored from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupKind {
    /// A file-level copy, in which the files have new creation times.
    Copy,
    /// A file system snapshot, in which the files keep their identity.
    Snapshot,
}

pub fn expect_restored_node() -> Options {
    let options = Options::default().short_sessions().expect_torn_tails().expect_node_failures();
    let lines = [
        RESTORE_DETECTED,
        WAITS,
        "restored from a backup and lacks",
        "the cluster was recovered without",
    ];
    lines.iter().fold(options, |options, lines| options.expect_log(lines))
}

/// Returns a killed cluster with the topics `before` and `after`. The directories of `nodes` were
/// backed up between the two topic creations.
fn cluster_with_backups(nodes: &[usize]) -> Cluster {
    let mut cluster = Cluster::start(3, expect_restored_node());
    NewTopic::new("before", 3, 1).create(&cluster[1]);
    cluster.terminate();
    for node in nodes {
        copy(cluster[*node].dir(), &cluster.scratch_path(&format!("copy-{node}")));
    }
    cluster.restart();
    NewTopic::new("after", 3, 1).create(&cluster[1]);
    cluster.kill();
    cluster
}

pub fn restore_node(cluster: &Cluster, node: usize, from: BackupKind) {
    cluster[node].wipe();
    restore_into(&cluster.scratch_path(&format!("copy-{node}")), cluster[node].dir(), from);
}

pub fn restore_into(backup: &Path, dir: &Path, from: BackupKind) {
    copy(backup, dir);
    let marker = dir.join("original");
    let created = fs::metadata(&marker).expect("a mark").created().expect("this disk knows");
    if from == BackupKind::Snapshot {
        let created_ns = created.duration_since(UNIX_EPOCH).expect("after 1970").as_nanos();
        fs::write(marker, format!("made_ns={created_ns}\n")).expect("a file");
    }
}

pub fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").args(["-a", "--sparse=always"]).arg(from).arg(to).status();
    assert!(copied.expect("cp runs").success());
}

#[test]
fn one_restored_directory_gets_the_metadata_from_the_others() {
    for from in [BackupKind::Copy, BackupKind::Snapshot] {
        let mut cluster = cluster_with_backups(&[2]);
        restore_node(&cluster, 2, from);
        // The running peers remember the node's newer state, so they detect the restore even if its
        // files don't show it.
        cluster[1].spawn();
        cluster[3].spawn();
        cluster[1].wait_until_ready();
        cluster[3].wait_until_ready();
        let mut wire = cluster[1].wire();
        let (_, before) = voters(&mut wire);
        cluster.restart();
        cluster[2].wait_for_log(RESTORE_DETECTED);
        let topics = common_image(&cluster).topics;
        assert_eq!(topics.keys().collect::<Vec<_>>(), ["after", "before"], "{from:?}");
        assert_eq!(voters(&mut wire).1, before, "the directory has its name and its vote again");
        // The directory no longer counts as restored at the next start.
        let before = restore_detections(&cluster, 2);
        cluster[2].kill();
        cluster.restart();
        assert_eq!(restore_detections(&cluster, 2), before, "{from:?}");
    }
}

/// Returns how often a node has logged that its own directory was restored.
fn restore_detections(cluster: &Cluster, node: usize) -> usize {
    let is_own = |line: &&String| line.contains(RESTORE_DETECTED);
    cluster[node].log().iter().filter(is_own).count()
}

/// Further starts get incarnation numbers that no peer remembers, which must not hide the restore.
#[test]
fn a_restored_snapshot_is_still_detected_after_further_starts() {
    let mut cluster = cluster_with_backups(&[2]);
    cluster[1].spawn();
    restore_node(&cluster, 2, BackupKind::Snapshot);
    for start in 1..=3 {
        cluster[2].spawn();
        wait_until("it is noticed", CLUSTER_TIMEOUT, || restore_detections(&cluster, 2) == start);
        cluster[2].kill();
    }
}

#[test]
fn with_a_majority_restored_the_cluster_waits_for_the_operator() {
    let mut cluster = cluster_with_backups(&[2, 3]);
    for node in [2, 3] {
        restore_node(&cluster, node, BackupKind::Copy);
        cluster[node].spawn();
    }
    for node in [2, 3] {
        cluster[node].wait_for_log(WAITS);
        let (status, text) = http::get(cluster[node].admin_port(), "/readyz").expect("a response");
        assert_eq!(status, 503, "{text}");
        assert!(text.contains(COMMAND), "{text}");
    }
    // Start the node with intact state last. Its newer metadata must not be overwritten.
    cluster[1].spawn();
    wait_until("it looks for votes", CLUSTER_TIMEOUT, || {
        cluster[1].metric("tidelog_raft_elections_total").is_ok_and(|elections| elections > 2.0)
    });
    for node in cluster.numbers() {
        let (status, text) = http::get(cluster[node].admin_port(), "/readyz").expect("a response");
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
