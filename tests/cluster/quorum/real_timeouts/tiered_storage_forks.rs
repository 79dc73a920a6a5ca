//! Tests that a cluster that continues from older metadata takes a new prefix in the remote store,
//! and keeps every record.

use std::path::PathBuf;

use tempfile::TempDir;
use tidelog_tests::{
    cluster::Cluster,
    node::Node,
    tiered_log::{TieredLog, delete_source_of_fork, prefixes},
    topics::{NewTopic, leader_of, wait_until_in_sync},
};

use super::{
    cluster_restore::expect_restore,
    restored_directories::{BackupKind, copy, lead_alone, restore_node},
};

const TOPIC: &str = "tiered";

#[test]
fn a_restore_of_all_directories_forks_and_keeps_the_records_of_the_backup() {
    let store = TempDir::new().unwrap();
    let (mut cluster, mut log, source) = cluster_with_remote_records(&store);
    cluster.terminate();
    for node in cluster.numbers() {
        copy(cluster[node].dir(), &cluster.scratch_path(&format!("copy-{node}")));
    }
    cluster.restart();
    wait_until_in_sync(&cluster, TOPIC, 3);
    log.clone().append_and_offload(leader(&cluster), "after the backup", 500);
    cluster.kill();

    cluster.numbers().for_each(|node| restore_node(&cluster, node, BackupKind::Copy));
    cluster.forget_votes();
    cluster.restart();
    wait_until_in_sync(&cluster, TOPIC, 3);
    log.append_and_offload(leader(&cluster), "restored", 500);
    delete_source_of_fork(&source);
    cluster.kill();
    cluster.restart();
    wait_until_in_sync(&cluster, TOPIC, 3);
    log.verify(leader(&cluster));
    assert_eq!(prefixes(store.path()).len(), 1, "the cluster forks only once");
}

#[test]
fn a_node_that_leads_alone_forks_and_keeps_every_record() {
    let store = TempDir::new().unwrap();
    let (mut cluster, mut log, source) = cluster_with_remote_records(&store);
    let survivor = leader_of(&cluster[1], TOPIC, 0);
    cluster.kill();
    lead_alone(cluster[survivor].dir());
    cluster[survivor].restart();
    log.verify(&cluster[survivor]);
    log.append_and_offload(&cluster[survivor], "alone", 500);
    delete_source_of_fork(&source);
    cluster[survivor].kill();
    cluster[survivor].restart();
    log.verify(&cluster[survivor]);
}

/// Also returns the cluster's folder in the store.
fn cluster_with_remote_records(store: &TempDir) -> (Cluster, TieredLog, PathBuf) {
    let options = expect_restore().quick_tiering().store_directory(store.path());
    // No slow node may be fenced, because the test writes to a known leader.
    let options = options.set("broker.session.timeout.ms", "60000");
    let options = options.expect_log("lacks a partition's latest uploads");
    let cluster = Cluster::start(3, options.set("node.accept.loss", "true"));
    NewTopic::new(TOPIC, 1, 3).tiered().set("min.insync.replicas", "1").create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 3);
    let mut log = TieredLog::new(TOPIC);
    log.append_and_offload(leader(&cluster), "first", 2000);
    (cluster, log, prefixes(store.path()).remove(0))
}

fn leader(cluster: &Cluster) -> &Node {
    &cluster[leader_of(&cluster[1], TOPIC, 0)]
}
