//! The alerts whose conditions need long windows or nodes of their own.

use std::{
    fs::{self, File},
    thread,
    time::Duration,
};

use bytes::Bytes;
use kafka_protocol::messages::ProduceRequest;
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{files_below, wait_until},
    groups::{await_coordinator, commit, join_alone_with},
    hanging_disks::hanging_disks,
    node::{Node, Options},
    slow_reads::slow_reads,
    small_disk::SmallDisk,
    topics::{NewTopic, wait_until_in_sync},
    wire::produce_request,
};

use super::{
    TOPIC, change_metadata,
    prometheus::{Prometheus, instance, shorten_durations},
};
use crate::options;

const MIB: u64 = 1 << 20;
/// How long a slow disk takes for a sync.
const SLOW_SYNC: Duration = Duration::from_millis(200);
/// More changes of metadata than a leader sends to a follower that doesn't acknowledge them.
const CHANGES_PER_PAUSE: u64 = 80;

#[test]
#[ignore = "waits for long alert windows"]
fn a_disk_that_fills_up() {
    let disk = SmallDisk::mount(160 * MIB);
    let mut node = Node::at(disk.path().join("data"), Options::default().small_bounds());
    node.restart();
    let prometheus = Prometheus::start([&node]);
    let ballast = disk.fill(5 * MIB);
    let alerts = ["DiskAlmostFull", "DiskFillingUp"];
    alerts.iter().for_each(|alert| prometheus.wait_until_firing(alert, &instance(&node), || ()));
    fs::remove_file(ballast).expect("the ballast");
    alerts.iter().for_each(|alert| prometheus.wait_until_resolved(alert, || ()));
}

#[test]
#[ignore = "waits for long alert windows"]
fn a_flipped_bit() {
    let options = Options::default().expect_log("idempotent producers must start over");
    let mut node = Node::start(options.expect_log("damaged"));
    assert_eq!(node.wire().create_topic(TOPIC, &[]).unwrap(), 0);
    assert_eq!(node.wire().produce(TOPIC, batch(1000)).unwrap(), (0, 0));
    let prometheus = Prometheus::start([&node]);
    assert!(node.terminate().success());
    let files = files_below(&node.dir().join("topics"));
    let segment = files.iter().find(|path| path.extension().is_some_and(|it| it == "log")).unwrap();
    let mut bytes = fs::read(segment).unwrap();
    bytes[1000] ^= 1;
    fs::write(segment, bytes).unwrap();
    node.restart();
    assert_ne!(node.wire().fetch(TOPIC, 0, 1).unwrap().error_code, 0);
    prometheus.wait_until_firing("LogDamaged", &instance(&node), || ());
    prometheus.wait_until_firing("DiskCorruptedData", &instance(&node), || ());
    assert_eq!(node.wire().delete_topic(TOPIC).unwrap(), 0);
    prometheus.wait_until_resolved("LogDamaged", || ());
    prometheus.wait_until_resolved("DiskCorruptedData", || ());
}

#[test]
#[ignore = "waits for long alert windows"]
fn a_group_that_stops_reading_and_a_producer_that_is_refused() {
    let node = Node::start(Options::default().set("offsets.topic.num.partitions", "1"));
    let (prometheus, mut wire) = (Prometheus::start([&node]), node.wire());
    assert_eq!(wire.create_topic(TOPIC, &[("max.message.bytes", "1000")]).unwrap(), 0);
    await_coordinator(&mut wire, TOPIC); // commits offset 0 for the group `nobody`
    // Thresholds aren't shortened, so the first unread record must be old.
    let mut old = Batch::new(vec![vec![7]]);
    old.timestamp_ms -= 600_000;
    assert_eq!(wire.produce(TOPIC, old.encode().freeze()).unwrap(), (0, 0));
    for (alert, labels) in [
        ("ConsumerLagGrowing", "group='nobody',topic='orders'"),
        ("ProduceErrors", "topic='orders'"),
    ] {
        prometheus.wait_until_firing(alert, labels, || {
            assert_eq!(wire.produce(TOPIC, batch(1)).unwrap().0, 0);
            assert_ne!(wire.produce(TOPIC, batch(1000)).unwrap().0, 0);
        });
    }
    for alert in ["ConsumerLagGrowing", "ProduceErrors"] {
        prometheus.wait_until_resolved(alert, || {
            let (_, offset) = wire.produce(TOPIC, batch(1)).unwrap();
            assert_eq!(commit(&mut wire, "nobody", TOPIC, offset).unwrap(), 0);
        });
    }
}

#[test]
#[ignore = "waits for long alert windows"]
fn a_group_that_falls_behind_where_it_has_no_commit_but_not_one_that_never_commits() {
    let options = Options::default().set("group.initial.rebalance.delay.ms", "0");
    let node = Node::start(options.set("offsets.topic.num.partitions", "1"));
    let (prometheus, mut wire) = (Prometheus::start([&node]), node.wire());
    NewTopic::new(TOPIC, 2, 1).create(&node);
    await_coordinator(&mut wire, TOPIC); // commits offset 0 in partition 0 for the group `nobody`
    for group in ["nobody", "silent"] {
        join_alone_with(&mut wire, group, TOPIC, &[0, 1]);
    }
    prometheus.wait_until_firing("ConsumerLagGrowing", "group='nobody',topic='orders'", || {
        let mut old = Batch::new(vec![vec![7]]);
        old.timestamp_ms -= 600_000;
        let mut request = produce_request(TOPIC, old.encode().freeze(), -1);
        request.topic_data[0].partition_data[0].index = 1;
        let response = wire.call(&request, 9).unwrap();
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    });
    assert!(prometheus.query("tidelog_group_lag_records{group='silent'}").is_empty());
}

#[test]
#[ignore = "waits for long alert windows"]
fn a_follower_that_keeps_falling_out_of_the_memory_window_but_not_one_catch_up() {
    const ALERT: &str = "RaftWalFallbackHigh";
    let mut cluster = Cluster::start(3, small_window());
    NewTopic::new(TOPIC, 1, 3).create(&cluster[1]);
    let prometheus = Prometheus::of(&cluster);
    let fallbacks = "sum(tidelog_raft_wal_fallback_total)";
    let before = prometheus.query(fallbacks).remove(0);
    fall_behind(&mut cluster, 20 * CHANGES_PER_PAUSE);
    let before = before["value"][1].as_str().unwrap();
    prometheus.wait_for(&format!("{fallbacks} > {before}"), || ());
    let has_passed = shorten_durations(&format!("changes({fallbacks}[10m:1m]) == 0"));
    prometheus.wait_for(&has_passed, || ());
    assert!(!prometheus.has_raised(ALERT), "one catch-up is no incident");

    prometheus.wait_until_firing(ALERT, "", || fall_behind(&mut cluster, CHANGES_PER_PAUSE));
    prometheus.wait_until_resolved(ALERT, || ());
}

#[test]
#[ignore = "waits for long alert windows"]
fn fallback_reads_from_a_slow_disk() {
    let mut cluster = Cluster::new(3, small_window());
    let switch = slow_reads(&mut cluster, "raft-cold", Duration::from_millis(100));
    cluster.restart();
    NewTopic::new(TOPIC, 1, 3).create(&cluster[1]);
    let prometheus = Prometheus::of(&cluster);
    prometheus.wait_until_firing("RaftWalFallbackSlow", "", || {
        fall_behind(&mut cluster, CHANGES_PER_PAUSE);
    });
    fs::remove_file(switch).unwrap();
    prometheus.wait_until_resolved("RaftWalFallbackSlow", || {
        fall_behind(&mut cluster, CHANGES_PER_PAUSE);
    });
}

fn small_window() -> Options {
    options().set("raft.entries.memory.max", "5")
}

/// Pauses a follower while the metadata changes, and waits until it has caught up again.
fn fall_behind(cluster: &mut Cluster, changes: u64) {
    let (controller, follower) = (cluster.leader(), cluster.follower());
    cluster[follower].pause();
    change_metadata(&mut cluster[controller].wire(), changes);
    cluster[follower].resume();
    let index = |node: usize| cluster[node].metric("tidelog_raft_applied_index").ok();
    let end = index(controller);
    wait_until("the follower catches up", CLUSTER_TIMEOUT, || index(follower) >= end);
}

/// Ends the hang of a locked disk after [`SLOW_SYNC`].
fn release_late(disk: &File) {
    thread::sleep(SLOW_SYNC);
    disk.unlock().expect("it is held here");
}

fn batch(records: usize) -> Bytes {
    Batch::new(vec![vec![7]; records]).encode().freeze()
}

mod real_timeouts {
    use super::*;

    #[test]
    #[ignore = "waits for long alert windows"]
    fn slow_syncs_and_a_hanging_disk() {
        let mut cluster =
            Cluster::new(3, options().real_timeouts().power_loss().expect_log("the disk hangs"));
        let disks = hanging_disks(&mut cluster);
        cluster.restart();
        NewTopic::on(TOPIC, &[&[1]]).set("min.insync.replicas", "1").create(&cluster[1]);
        let (prometheus, mut wire) = (Prometheus::of(&cluster), cluster[1].wire());
        prometheus.wait_until_firing("WalSyncSlow", &instance(&cluster[1]), || {
            disks[0].lock().unwrap();
            wire.send(&produce_request(TOPIC, batch(1), -1), 9).unwrap();
            release_late(&disks[0]);
            wire.receive::<ProduceRequest>(9).expect("a response");
        });
        prometheus.wait_until_resolved("WalSyncSlow", || {
            wire.produce(TOPIC, batch(1)).expect("a response");
        });

        let (controller, follower) = (cluster.leader(), cluster.follower());
        disks[follower - 1].lock().expect("a lock of the test's own");
        change_metadata(&mut cluster[controller].wire(), 1);
        prometheus.wait_until_firing("DiskHangs", &instance(&cluster[follower]), || ());
        disks[follower - 1].unlock().expect("it is held here");
        prometheus.wait_until_resolved("DiskHangs", || ());
    }

    #[test]
    #[ignore = "waits for long alert windows"]
    fn a_follower_that_stops_while_producers_write() {
        let mut cluster = Cluster::start(3, options().real_timeouts());
        NewTopic::on(TOPIC, &[&[1, 2]]).create(&cluster[1]);
        wait_until_in_sync(&cluster, TOPIC, 2);
        let (prometheus, mut wire) = (Prometheus::of(&cluster), cluster[1].wire());
        let request = produce_request(TOPIC, batch(1000), 0);
        let mut produce = || wire.send_one_way(&request, 9).unwrap();
        cluster[2].kill();
        prometheus.wait_until_firing("FollowerFallingBehind", "follower='2'", &mut produce);
        prometheus.wait_until_firing("TooFewReplicasInSync", &instance(&cluster[1]), &mut produce);
        cluster.restart();
        prometheus.wait_until_resolved("FollowerFallingBehind", &mut produce);
        prometheus.wait_until_resolved("TooFewReplicasInSync", &mut produce);
    }
}
