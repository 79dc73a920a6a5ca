//! Tests that a cluster restored entirely from backups starts with all the data in those backups.

use std::{fs, path::PathBuf};

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    http,
    node::Options,
    topics::{NewTopic, leader_of, partitions, wait_until_in_sync},
};

use super::restored_directories::{
    BackupKind, RESTORE_DETECTED, copy, expect_restored_node, lead_alone, restore_into,
    restore_node,
};
use crate::{
    metadata_comparison::common_image,
    partition_requests::{leaders, produce, record},
};

pub const ALL_RESTORED: &str = "all nodes were restored";
const SET_ASIDE: &str = "this partition is not in the metadata: its log was set aside";
const DIVERGED: &str = "this node has committed metadata that the active controller lacks";
/// A restore makes producer ids jump by at least this much.
const PRODUCER_ID_JUMP: i64 = 1_000_000_000;

pub fn expect_restore() -> Options {
    // A node that notices its restore takes a new Raft id, and rejects messages to the old one.
    let lines = [ALL_RESTORED, "elected the best log", "sent a Raft message from"];
    lines.iter().fold(expect_restored_node().small_bounds().keep_leaders(), |options, lines| {
        options.expect_log(lines)
    })
}

/// Whether a node runs while its directory is backed up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeState {
    Stopped,
    Running,
}

#[test]
fn copies_of_different_age_start_with_the_newest_topics_and_records() {
    let mut cluster = backed_up_in_turn(NodeState::Stopped);
    cluster.numbers().for_each(|node| restore_node(&cluster, node, BackupKind::Copy));
    cluster.restart();
    assert_has_everything(&cluster);
    // The directories no longer count as restored at the next start.
    cluster.kill();
    cluster.restart();
    assert_eq!((count(&cluster, RESTORE_DETECTED), count(&cluster, ALL_RESTORED)), (3, 1));
    assert_eq!(write(&cluster, "old"), 4);
}

/// Each snapshot was taken before a restart of its node that the later snapshots have recorded.
#[test]
fn snapshots_with_forgotten_incarnations_start_with_the_newest_topics_and_records() {
    let mut cluster = backed_up_in_turn(NodeState::Stopped);
    cluster.numbers().for_each(|node| restore_node(&cluster, node, BackupKind::Snapshot));
    cluster.restart();
    assert_has_everything(&cluster);
}

/// Only the commit index reveals the restore, and by then the node has already started Raft.
#[test]
fn snapshots_of_running_nodes_start_with_the_newest_topics_and_records() {
    let mut cluster = backed_up_in_turn(NodeState::Running);
    cluster.numbers().for_each(|node| restore_node(&cluster, node, BackupKind::Snapshot));
    cluster[3].spawn();
    wait_until_unready(&cluster, 3, "missing node ids: 1, 2;");
    cluster.restart();
    assert_has_everything(&cluster);
}

#[test]
fn a_newer_snapshot_that_starts_too_late_is_not_mixed_with_the_history_of_the_others() {
    let mut cluster = backed_up_in_turn(NodeState::Running);
    cluster.numbers().for_each(|node| cluster[node].change(|it| it.expect_log(DIVERGED)));
    cluster.numbers().for_each(|node| restore_node(&cluster, node, BackupKind::Snapshot));
    cluster[1].spawn();
    cluster[2].restart();
    // The side that loses the next election exits.
    cluster[3].spawn();
    wait_until("a node reports both histories", CLUSTER_TIMEOUT, || count(&cluster, DIVERGED) > 0);
    let has_logged = |node: &usize| cluster[*node].log_text().contains(DIVERGED);
    let node = cluster.numbers().find(has_logged).expect("it was waited for");
    assert!(!cluster[node].wait_for_exit(CLUSTER_TIMEOUT).success());
}

#[test]
fn one_snapshot_of_a_running_node_takes_the_metadata_from_the_controller() {
    let mut cluster = Cluster::start(3, expect_restore());
    let node = cluster.follower();
    back_up(&mut cluster, node, NodeState::Running);
    NewTopic::new("new", 1, 3).create(&cluster[node]);
    write(&cluster, "new");
    cluster[node].kill();
    restore_node(&cluster, node, BackupKind::Snapshot);
    cluster.restart();
    wait_until_in_sync(&cluster, "new", 3);
    assert_eq!((count(&cluster, RESTORE_DETECTED), count(&cluster, ALL_RESTORED)), (1, 0));
}

#[test]
fn without_one_backup_the_cluster_names_the_node_and_lead_alone_leaves_it_out() {
    let mut cluster = backed_up_in_turn(NodeState::Running);
    for node in [2, 3] {
        restore_node(&cluster, node, BackupKind::Copy);
        cluster[node].spawn();
    }
    let text = wait_until_unready(
        &cluster,
        3,
        "missing node ids: 1; node ids restored from backup (can't vote): 2, 3",
    );
    assert!(text.contains("tidelog raft lead-alone"), "{text}");
    cluster.terminate();
    lead_alone(cluster[3].dir());
    cluster[3].restart();
    NewTopic::new("later", 3, 1).create(&cluster[3]);
    assert_eq!(leaders(&mut cluster[3].wire(), "later"), [Some(3); 3]);
}

#[test]
fn older_metadata_beside_newer_logs_leads_in_later_epochs_and_keeps_unknown_topics() {
    let mut cluster = Cluster::start(3, expect_restore().expect_log(SET_ASIDE));
    NewTopic::new("old", 1, 3).create(&cluster[1]);
    cluster.terminate();
    let backup = |cluster: &Cluster, node: usize| cluster.scratch_path(&format!("raft-{node}"));
    for node in cluster.numbers() {
        copy(&cluster[node].dir().join("raft"), &backup(&cluster, node));
    }
    cluster.restart();
    NewTopic::new("new", 1, 3).create(&cluster[1]);
    write(&cluster, "new");
    for _ in 0..2 {
        let leader = leader_of(&cluster[1], "old", 0);
        assert!(cluster[leader].terminate().success());
        cluster.restart();
        write(&cluster, "old");
    }
    let epoch = |cluster: &Cluster| partitions(&cluster[1], "old").expect("known")[0].leader_epoch;
    let last_epoch = epoch(&cluster);
    cluster.terminate();
    cluster.forget_votes();
    for node in cluster.numbers() {
        let raft = cluster[node].dir().join("raft");
        fs::remove_dir_all(&raft).expect("a directory of ours");
        fs::rename(backup(&cluster, node), raft).expect("one file system");
    }
    cluster.restart();
    assert_eq!(write(&cluster, "old"), 2);
    assert!(epoch(&cluster) > last_epoch);
    cluster.numbers().for_each(|node| cluster[node].wait_for_log(SET_ASIDE));
}

#[test]
fn a_clone_at_other_addresses_never_contacts_the_original() {
    let mut original = Cluster::start(3, expect_restore());
    NewTopic::new("old", 1, 3).create(&original[1]);
    write(&original, "old");
    original.numbers().for_each(|node| back_up(&mut original, node, NodeState::Running));
    for from in [BackupKind::Copy, BackupKind::Snapshot] {
        let mut clone = Cluster::new(3, expect_restore());
        for node in clone.numbers() {
            restore_into(&backup_of(&original, node), clone[node].dir(), from);
        }
        clone.restart();
        assert_eq!(write(&clone, "old"), 1, "{from:?}");
        for node in clone.numbers() {
            let mentions =
                (count(&clone, &original.address(node)), count(&original, &clone.address(node)));
            assert_eq!(mentions, (0, 0), "{from:?}: {}", clone[node].log_text());
        }
    }
    assert_eq!(write(&original, "old"), 1);
    wait_until_in_sync(&original, "old", 3);
}

/// Returns a killed cluster whose nodes were backed up one after another. Only node 3's backup has
/// the topic `new`, with one record, and the last of the three records of `old`. Node 1 is the
/// preferred leader of both topics.
fn backed_up_in_turn(node_state: NodeState) -> Cluster {
    let mut cluster = Cluster::start(3, expect_restore());
    NewTopic::on("old", &[&[1, 2, 3]]).create(&cluster[1]);
    for node in cluster.numbers() {
        if node == 3 {
            NewTopic::on("new", &[&[1, 2, 3]]).create(&cluster[3]);
            write(&cluster, "new");
        }
        write(&cluster, "old");
        back_up(&mut cluster, node, node_state);
    }
    cluster.kill();
    cluster.forget_votes();
    cluster
}

fn back_up(cluster: &mut Cluster, node: usize, node_state: NodeState) {
    match node_state {
        NodeState::Stopped => assert!(cluster[node].terminate().success()),
        NodeState::Running => cluster[node].pause(),
    }
    copy(cluster[node].dir(), &backup_of(cluster, node));
    match node_state {
        NodeState::Stopped => cluster.restart(),
        NodeState::Running => cluster[node].resume(),
    }
}

fn backup_of(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.scratch_path(&format!("copy-{node}"))
}

fn assert_has_everything(cluster: &Cluster) {
    assert_eq!(common_image(cluster).topics.keys().collect::<Vec<_>>(), ["new", "old"]);
    assert_eq!((write(cluster, "old"), write(cluster, "new")), (3, 1));
    assert_eq!(count(cluster, ALL_RESTORED), 1);
    assert!(cluster[1].wire().init_producer_id().expect("a response") >= PRODUCER_ID_JUMP);
}

/// Writes a record to all three replicas, and returns its offset.
fn write(cluster: &Cluster, topic: &str) -> i64 {
    let mut offset = -1;
    wait_until("the record is written", CLUSTER_TIMEOUT, || {
        wait_until_in_sync(cluster, topic, 3);
        let mut wire = cluster[leader_of(&cluster[1], topic, 0)].wire();
        let code;
        (code, offset) = produce(&mut wire, topic, 0, record("a record")).expect("a response");
        code == 0
    });
    offset
}

/// Waits until `/readyz` fails with this reason, and returns the response body.
fn wait_until_unready(cluster: &Cluster, node: usize, reason: &str) -> String {
    let mut body = String::new();
    wait_until(reason, CLUSTER_TIMEOUT, || {
        let response = http::get(cluster[node].admin_port(), "/readyz").ok();
        body = response.filter(|(status, _)| *status == 503).unwrap_or_default().1;
        body.contains(reason)
    });
    body
}

/// Counts the lines that contain `text` in the logs of all nodes.
fn count(cluster: &Cluster, text: &str) -> usize {
    let lines = cluster.numbers().flat_map(|node| cluster[node].log());
    lines.filter(|line| line.contains(text)).count()
}
