//! A node that is restarted on a full disk votes, follows the metadata and serves reads.

use std::{fs, os::unix::fs::symlink};

use tidelog_tests::{
    batch::{self, Batch},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    http,
    node::Node,
    small_disk::SmallDisk,
    topics::{NewTopic, partitions, wait_until_in_sync},
};

use crate::options;

const DISK_BYTES: u64 = 160 << 20;
/// A topic whose only replica is on the node with the full disk.
const SINGLE_REPLICA_TOPIC: &str = "lonely";
/// Free disk space that is just enough for the node to start.
const START_BYTES: usize = 256 << 10;
/// Number of topics created while the node is down. Each has 8 KB of configs.
const MISSED_TOPICS: usize = 50;
const VALUE: &[u8] = b"still there";

/// Returns a three-node cluster whose third node stores its data on `disk`, holds the only replica
/// of one record, and has been killed.
fn with_third_node_down(disk: &SmallDisk) -> Cluster {
    let options = options().real_timeouts().small_bounds().set("raft.segment.bytes", "65536");
    let options = options.expect_log("disk full").expect_log("the metadata log is overdue");
    let mut cluster = Cluster::new(3, options.expect_log("the next start needs a free block"));
    let data = disk.path().join("data");
    fs::create_dir(&data).expect("room for a directory");
    symlink(data, cluster[3].dir()).expect("a place of the test's own");
    cluster.restart();
    NewTopic::on(SINGLE_REPLICA_TOPIC, &[&[3]]).create(&cluster[3]);
    wait_until_in_sync(&cluster, SINGLE_REPLICA_TOPIC, 1);
    let record = Batch::new(vec![VALUE.to_vec()]).encode().freeze();
    assert_eq!(
        cluster[3].wire().produce(SINGLE_REPLICA_TOPIC, record).expect("a response"),
        (0, 0)
    );
    cluster[3].kill();
    // Startup would delete a WAL file that the kill left unfinished, and free its space. Delete it
    // now.
    for file in fs::read_dir(cluster[3].dir().join("wal")).expect("the node's WAL") {
        let path = file.expect("an entry").path();
        if path.extension().is_some_and(|extension| extension == "tmp") {
            fs::remove_file(path).expect("a file of the stopped node");
        }
    }
    cluster
}

fn readyz(node: &Node) -> String {
    http::get(node.admin_port(), "/readyz").map_or_else(|error| error.to_string(), |(_, why)| why)
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_node_restarted_on_a_full_disk_votes_and_serves_metadata_and_reads() {
    let disk = SmallDisk::mount(DISK_BYTES);
    let mut cluster = with_third_node_down(&disk);
    disk.fill_last_blocks(&disk.fill(0));
    cluster.spawn();
    let full = &mut cluster[3];
    wait_until("it runs", CLUSTER_TIMEOUT, || {
        assert_eq!(full.exit_status(), None, "it starts on a full disk");
        full.log_text().contains("is running, but not ready: disk full")
    });
    // With node 2 down, no election or metadata change succeeds without the full node's vote.
    cluster[2].kill();
    for number in 0..20 {
        NewTopic::on(&format!("new-{number}"), &[&[1]]).create(&cluster[3]);
    }
    assert_eq!(partitions(&cluster[3], "new-19").expect("a response").len(), 1);
    let fetched = cluster[3].wire().fetch(SINGLE_REPLICA_TOPIC, 0, 1).expect("a response");
    assert_eq!(fetched.error_code, 0);
    assert_eq!(batch::records(&fetched.records), [(0, None, Some(VALUE.to_vec()))]);
    let why = readyz(&cluster[3]);
    assert!(why.starts_with("disk full: ") && !why.contains("lead-alone"), "{why}");
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_node_that_cannot_write_its_metadata_names_the_full_disk_and_not_lead_alone() {
    let disk = SmallDisk::mount(DISK_BYTES);
    let mut cluster = with_third_node_down(&disk);
    // Make the node miss more metadata than fits in the space left after its start.
    let replicas = vec!["0:1"; 1000].join(",");
    for number in 0..MISSED_TOPICS {
        let topic = NewTopic::on(&format!("missed-{number}"), &[&[1]]);
        let topic = topic.set("leader.replication.throttled.replicas", &replicas);
        topic.set("follower.replication.throttled.replicas", &replicas).create(&cluster[1]);
    }
    fs::remove_file(cluster[3].dir().join("reserve")).expect("the node's reserve");
    let (room, ballast) = (disk.path().join("room"), disk.path().join("ballast"));
    fs::write(&room, vec![1; START_BYTES]).expect("room");
    disk.fill_last_blocks(&disk.fill(0));
    fs::remove_file(room).expect("a file of ours");
    cluster.spawn();
    let full = &mut cluster[3];
    wait_until("it names the cause", CLUSTER_TIMEOUT, || {
        assert_eq!(full.exit_status(), None, "it starts");
        readyz(full).contains("a write to the metadata log is overdue")
    });
    let why = readyz(full);
    assert!(why.starts_with("disk full: ") && !why.contains("lead-alone"), "{why}");
    fs::remove_file(ballast).expect("the ballast");
    full.wait_until_ready();
}
