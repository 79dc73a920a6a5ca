//! A cluster whose nodes are all restored from backups starts with everything that they hold.

use std::{fs, path::PathBuf};

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    http,
    node::Options,
    programs::wait_until,
    topics::{NewTopic, leader_of, partitions, wait_until_in_sync},
};

use crate::{
    image::common_image,
    partitions::{leaders, produce, record},
    put_back::{From, NOTICED, copy, expect_put_back, lead_alone, put_back, restore_into},
};

pub const ALL_RESTORED: &str = "all nodes were restored";
const SET_ASIDE: &str = "metadata does not know this partition: its log was set aside";
const DIVERGED: &str = "it has committed metadata that the controller of the cluster lacks";
/// A restore makes producer ids jump by this much.
const PRODUCER_ID_JUMP: i64 = 1_000_000_000;

pub fn expect_restore() -> Options {
    // A node that notices its restore takes a new Raft id, and rejects messages to the old one.
    let said = [ALL_RESTORED, "elected the best log", "sent a message from"];
    said.iter().fold(expect_put_back().small_bounds(), |options, said| options.expect_log(said))
}

/// Whether a node runs while its directory is backed up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Node {
    Stopped,
    Running,
}

#[test]
fn copies_of_different_age_start_with_the_newest_topics_and_records() {
    let mut cluster = backed_up_in_turn(Node::Stopped);
    cluster.numbers().for_each(|node| put_back(&cluster, node, From::Copy));
    cluster.restart();
    assert_has_everything(&cluster);
    // The directories are originals again.
    cluster.kill();
    cluster.restart();
    assert_eq!((count(&cluster, NOTICED), count(&cluster, ALL_RESTORED)), (3, 1));
    assert_eq!(write(&cluster, "old"), 4);
}

/// Each was taken before a restart that the later ones remember.
#[test]
fn snapshots_with_forgotten_incarnations_start_with_the_newest_topics_and_records() {
    let mut cluster = backed_up_in_turn(Node::Stopped);
    cluster.numbers().for_each(|node| put_back(&cluster, node, From::Snapshot));
    cluster.restart();
    assert_has_everything(&cluster);
}

/// Only the commit index shows the restore, to a node whose Raft has started already.
#[test]
fn snapshots_of_running_nodes_start_with_the_newest_topics_and_records() {
    let mut cluster = backed_up_in_turn(Node::Running);
    cluster.numbers().for_each(|node| put_back(&cluster, node, From::Snapshot));
    cluster[3].spawn();
    wait_for_refusal(&cluster, 3, "missing nodes: 1, 2;");
    cluster.restart();
    assert_has_everything(&cluster);
}

#[test]
fn a_newer_snapshot_that_starts_too_late_is_not_mixed_with_the_history_of_the_others() {
    let mut cluster = backed_up_in_turn(Node::Running);
    cluster.numbers().for_each(|node| cluster[node].change(|it| it.expect_log(DIVERGED)));
    cluster.numbers().for_each(|node| put_back(&cluster, node, From::Snapshot));
    cluster[1].spawn();
    cluster[2].restart();
    // The side that loses the next election stops.
    cluster[3].spawn();
    wait_until("a node reports both histories", PATIENCE, || count(&cluster, DIVERGED) > 0);
    let has_said = |node: &usize| cluster[*node].log_text().contains(DIVERGED);
    let node = cluster.numbers().find(has_said).expect("it was waited for");
    assert!(!cluster[node].wait_for_exit(PATIENCE).success());
}

#[test]
fn one_snapshot_of_a_running_node_takes_the_metadata_from_the_controller() {
    let mut cluster = Cluster::start(3, expect_restore());
    let node = cluster.follower();
    back_up(&mut cluster, node, Node::Running);
    NewTopic::new("new", 1, 3).create(&cluster[node]);
    write(&cluster, "new");
    cluster[node].kill();
    put_back(&cluster, node, From::Snapshot);
    cluster.restart();
    wait_until_in_sync(&cluster, "new", 3);
    assert_eq!((count(&cluster, NOTICED), count(&cluster, ALL_RESTORED)), (1, 0));
}

#[test]
fn without_one_backup_the_cluster_names_the_node_and_lead_alone_leaves_it_out() {
    let mut cluster = backed_up_in_turn(Node::Running);
    for node in [2, 3] {
        put_back(&cluster, node, From::Copy);
        cluster[node].spawn();
    }
    let said =
        wait_for_refusal(&cluster, 3, "missing nodes: 1; restored nodes, which can't vote: 2, 3");
    assert!(said.contains("tidelog raft lead-alone"), "{said}");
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
    let backup = |cluster: &Cluster, node: usize| cluster.beside(&format!("raft-{node}"));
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
    original.numbers().for_each(|node| back_up(&mut original, node, Node::Running));
    for from in [From::Copy, From::Snapshot] {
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

/// A killed cluster, with backups of its nodes. That of node 3 alone has the topic `new` with one
/// record, and the last of the three records of `old`. Node 1 is the preferred leader of both.
fn backed_up_in_turn(node_is: Node) -> Cluster {
    let mut cluster = Cluster::start(3, expect_restore());
    NewTopic::on("old", &[&[1, 2, 3]]).create(&cluster[1]);
    for node in cluster.numbers() {
        if node == 3 {
            NewTopic::on("new", &[&[1, 2, 3]]).create(&cluster[3]);
            write(&cluster, "new");
        }
        write(&cluster, "old");
        back_up(&mut cluster, node, node_is);
    }
    cluster.kill();
    cluster.forget_votes();
    cluster
}

fn back_up(cluster: &mut Cluster, node: usize, node_is: Node) {
    match node_is {
        Node::Stopped => assert!(cluster[node].terminate().success()),
        Node::Running => cluster[node].pause(),
    }
    copy(cluster[node].dir(), &backup_of(cluster, node));
    match node_is {
        Node::Stopped => cluster.restart(),
        Node::Running => cluster[node].resume(),
    }
}

fn backup_of(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.beside(&format!("copy-{node}"))
}

fn assert_has_everything(cluster: &Cluster) {
    assert_eq!(common_image(cluster).topics.keys().collect::<Vec<_>>(), ["new", "old"]);
    assert_eq!((write(cluster, "old"), write(cluster, "new")), (3, 1));
    assert_eq!(count(cluster, ALL_RESTORED), 1);
    assert!(cluster[1].wire().init_producer_id().expect("an answer") >= PRODUCER_ID_JUMP);
}

/// Writes a record to all three replicas, and returns its offset.
fn write(cluster: &Cluster, topic: &str) -> i64 {
    let mut offset = -1;
    wait_until("the record is written", PATIENCE, || {
        wait_until_in_sync(cluster, topic, 3);
        let mut wire = cluster[leader_of(&cluster[1], topic, 0)].wire();
        let code;
        (code, offset) = produce(&mut wire, topic, 0, record("a record")).expect("an answer");
        code == 0
    });
    offset
}

/// Waits until `/readyz` gives this reason, and returns all that it says.
fn wait_for_refusal(cluster: &Cluster, node: usize, reason: &str) -> String {
    let mut said = String::new();
    wait_until(reason, PATIENCE, || {
        let response = http::get(cluster[node].admin_port(), "/readyz").ok();
        said = response.filter(|(status, _)| *status == 503).unwrap_or_default().1;
        said.contains(reason)
    });
    said
}

/// How many lines of all nodes' logs contain this text.
fn count(cluster: &Cluster, text: &str) -> usize {
    let lines = cluster.numbers().flat_map(|node| cluster[node].log());
    lines.filter(|line| line.contains(text)).count()
}
