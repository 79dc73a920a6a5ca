//! Tests bit flips on the disks of replicas: consumers still read everything, and the replicas
//! become identical again.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use tidelog_tests::{
    cluster::Cluster,
    cluster_under_load::{Scenario, TOPIC},
    external_programs::{files_below, run, tidelog, wait_until, wait_with_backoff},
    node::{NODE_TIMEOUT, Node, Options},
    replica_comparison::{CompareMode, assert_agree, segments},
    status::run_line,
    tiered_log::TieredLog,
    topics::{NewTopic, partitions, wait_until_in_sync},
};

use crate::{options, requests::reassign};

/// Number of records written to each partition before the corruption.
const RECORDS: u64 = 1000;
/// Byte positions to corrupt in the first segment, one per replica.
const DAMAGED_AT: [u64; 2] = [20_000, 150_000];
/// The filler bytes that record values consist of.
const VALUE: &[u8] = b"........";
const REPAIRED: &str = "repaired a segment";

#[test]
fn a_leader_and_a_follower_are_repaired_under_load() {
    let options = options().small_bounds();
    let options = options.expect_log("a segment is damaged: reads of these offsets are refused");
    let mut scenario = Scenario::start(Cluster::start(3, options), &[]);
    scenario.load.wait_for_each(RECORDS);
    // Restart each node in turn, so that none still has the oldest records in memory.
    for node in scenario.cluster.numbers() {
        scenario.cluster[node].terminate();
        scenario.cluster[node].restart();
        scenario.wait_until_in_sync();
    }
    let known = partitions(&scenario.cluster[1], TOPIC).expect("a response").swap_remove(0);
    let leader = known.leader.expect("all are in sync");
    let successor =
        known.replicas.into_iter().find(|node| *node != leader).expect("three replicas");
    for (node, position) in [leader, successor].into_iter().zip(DAMAGED_AT) {
        flip_bit(&first_segment(&scenario.cluster[node]), position);
    }
    scrub_every_second(&scenario.cluster);
    scenario.load.finish_and_verify(&scenario.cluster.bootstrap());
    for node in [leader, successor] {
        scenario.cluster[node].wait_for_log(REPAIRED);
    }
    scenario.wait_until_in_sync();
    assert_agree(&mut scenario.cluster, &[(TOPIC, CompareMode::Bytes)]);
}

#[test]
fn damage_that_a_restart_finds_is_repaired_without_a_consumer() {
    let lines = [
        "producer snapshot missing",
        "a segment is damaged",
        "producer state was lost",
        "markers may be unreadable",
        "the producer state of all partitions is missing",
    ];
    let mut cluster = Cluster::start(3, lines.into_iter().fold(options(), Options::expect_log));
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 3);
    let mut produce = Command::new(tidelog());
    produce.args(["produce", TOPIC, "-b", &cluster.bootstrap()]);
    run(produce, &format!("{}\n", ".".repeat(100)).repeat(30_000));
    let segment = first_segment(&cluster[2]);
    cluster[2].terminate();
    flip_bit(&segment, DAMAGED_AT[0]);
    // Without a producer snapshot, the start replays the whole log.
    let combined =
        files_below(&segment.ancestors().nth(4).expect("the data directory").join("wal"));
    let own = files_below(segment.parent().expect("the partition's directory"));
    for file in own.into_iter().chain(combined) {
        if file.extension().is_some_and(|it| it == "snapshot" || it == "snapshots") {
            fs::remove_file(file).expect("a snapshot");
        }
    }
    cluster[2].restart();
    cluster[2].wait_for_log(REPAIRED);
    wait_until_in_sync(&cluster, TOPIC, 3);
    assert_agree(&mut cluster, &[(TOPIC, CompareMode::Bytes)]);
}

#[test]
fn the_scrub_repairs_a_follower_that_stays_in_the_isr() {
    for replicas in [&[1, 2][..], &[1, 2, 3]] {
        let mut cluster = with_old_segments(replicas);
        let fetched = || cluster[2].metric("tidelog_replication_bytes_in_total").expect("a metric");
        let state = || partitions(&cluster[1], TOPIC).expect("a response");
        let (fetched_before, state_before) = (fetched(), state());
        flip_bit(&first_segment(&cluster[2]), DAMAGED_AT[0]);
        scrub_every_second(&cluster);
        cluster[2].wait_for_log(REPAIRED);
        wait_for_status(&cluster, |text| !text.contains("damaged"));
        let segment_bytes = fs::metadata(first_segment(&cluster[2])).expect("a segment").len();
        assert!((1.0..=segment_bytes as f64).contains(&(fetched() - fetched_before)));
        assert_eq!(state(), state_before, "a removal from the ISR raises the leader epoch");
        assert_agree(&mut cluster, &[(TOPIC, CompareMode::Bytes)]);
    }
}

#[test]
fn status_offers_to_accept_a_loss_only_once_no_replica_has_the_records() {
    let mut cluster = with_old_segments(&[1, 2]);
    let segments = [1, 2].map(|node| first_segment(&cluster[node]));
    cluster[2].terminate();
    segments.iter().for_each(|segment| flip_bit(segment, DAMAGED_AT[0]));
    scrub_every_second(&cluster);
    wait_for_status(&cluster, |text| {
        assert!(!text.contains("accept-loss"), "{text}");
        text.contains("node 2 may have the records")
    });
    cluster[2].restart();
    wait_for_status(&cluster, |text| {
        text.contains("no other replica has the records") && text.contains("accept-loss")
    });
}

#[test]
fn unnoticed_damage_is_repaired_before_the_last_intact_replica_is_removed() {
    let cluster = with_old_segments(&[1, 2]);
    let segment = first_segment(&cluster[2]);
    flip_bit(&segment, DAMAGED_AT[0]);
    let intact = fs::read(first_segment(&cluster[1])).expect("a segment");
    reassign(&mut cluster[1].wire(), TOPIC, &[2]);
    wait_until_in_sync(&cluster, TOPIC, 1);
    assert!(fs::read(&segment).expect("a segment") == intact, "the only replica is damaged");
}

#[test]
fn a_consumer_gets_every_record_although_each_replica_is_damaged() {
    let mut cluster = with_old_segments(&[1, 2, 3]);
    for node in cluster.numbers() {
        let folder = first_segment(&cluster[node]).with_file_name("");
        cluster[node].terminate();
        flip_bit(&segments(&folder)[node - 1].1, DAMAGED_AT[0]);
        cluster[node].restart();
        wait_until_in_sync(&cluster, TOPIC, 3);
    }
    let (_, lines) =
        run_line(&format!("tidelog consume {TOPIC} -b {} | wc -l", cluster.bootstrap()));
    assert_eq!(lines.lines().next(), Some("8000"), "{lines}");
}

#[test]
fn a_wrong_leader_epoch_is_repaired_although_the_index_is_missing() {
    let mut cluster = with_old_segments(&[1, 2]);
    let segment = first_segment(&cluster[2]);
    cluster[2].terminate();
    File::options().write(true).open(&segment).unwrap().write_all_at(&[1], 13).unwrap();
    fs::remove_file(segment.with_extension("seek")).unwrap();
    cluster[2].restart();
    scrub_every_second(&cluster);
    cluster[2].wait_for_log(REPAIRED);
    assert_agree(&mut cluster, &[(TOPIC, CompareMode::Bytes)]);
}

#[test]
fn a_standalone_node_repairs_a_tiered_topic_from_the_store() {
    let mut node = Node::start(options().quick_tiering().expect_log("damaged"));
    let log = upload_and_keep(&node, &[1]);
    let segment = first_segment(&node);
    node.terminate();
    flip_bit(&segment, DAMAGED_AT[0]);
    node.restart();
    log.verify(&node);
    node.wait_for_log(REPAIRED);
}

#[test]
fn tiered_records_that_no_replica_has_are_repaired_from_the_store() {
    let store = tempfile::tempdir().unwrap();
    let options = options().quick_tiering().store_directory(store.path());
    let mut cluster = Cluster::start(3, options.expect_log("damaged"));
    upload_and_keep(&cluster[1], &[1, 2]);
    for node in [1, 2] {
        wait_for_spill(&cluster[node]);
        flip_bit(&first_segment(&cluster[node]), DAMAGED_AT[0]);
    }
    scrub_every_second(&cluster);
    for node in [1, 2] {
        cluster[node].wait_for_log(REPAIRED);
    }
    assert_agree(&mut cluster, &[(TOPIC, CompareMode::Bytes)]);
}

/// Creates a tiered topic whose first records are both in the store and on the disks.
fn upload_and_keep(leader: &Node, replicas: &[usize]) -> TieredLog {
    NewTopic::on(TOPIC, &[replicas]).set("remote.storage.enable", "true").create(leader);
    let mut log = TieredLog::new(TOPIC);
    log.append(leader, &".".repeat(900), 4000);
    wait_until("an upload", NODE_TIMEOUT, || {
        log.append(leader, "more", 500);
        let (_, json) =
            run_line(&format!("tidelog topic describe {TOPIC} -o json -b {}", leader.bootstrap()));
        let topics: serde_json::Value = serde_json::from_str(&json).expect("JSON");
        topics[0]["partitions"][0]["remote_end"].as_i64() > Some(1000)
    });
    log
}

/// Starts three nodes with a partition whose first segment is closed on all these replicas.
fn with_old_segments(replicas: &[usize]) -> Cluster {
    let cluster = Cluster::start(3, options().small_bounds().expect_log("damaged"));
    NewTopic::on(TOPIC, &[replicas]).set("segment.bytes", "1048576").create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, replicas.len());
    let mut produce = Command::new(tidelog());
    produce.args(["produce", TOPIC, "-b", &cluster.bootstrap()]);
    run(produce, &format!("{}\n", ".".repeat(500)).repeat(8000));
    replicas.iter().for_each(|node| wait_for_spill(&cluster[*node]));
    cluster
}

fn wait_for_spill(node: &Node) {
    let spilled = || node.metric("tidelog_wal_spill_bytes_total").expect("a metric");
    wait_with_backoff("the records are in segments", NODE_TIMEOUT, || spilled() > 2e6);
}

fn scrub_every_second(cluster: &Cluster) {
    let mut set = Command::new(tidelog());
    set.args([
        "config",
        "set",
        "--yes",
        "log.scrub.interval.ms=1000",
        "-b",
        &cluster[1].bootstrap(),
    ]);
    run(set, "");
}

fn wait_for_status(cluster: &Cluster, holds: impl Fn(&str) -> bool) {
    wait_with_backoff("status has the expected finding", NODE_TIMEOUT, || {
        let mut status = Command::new(tidelog());
        status.args(["status", "-o", "json", "-b", &cluster[1].bootstrap()]);
        holds(&String::from_utf8_lossy(&status.output().expect("tidelog runs").stdout))
    });
}

/// Returns the path of partition 0's first segment on a running node.
fn first_segment(node: &Node) -> PathBuf {
    node.dir().join(node.topic_folder(TOPIC)).join("0").join(format!("{:020}.log", 0))
}

/// Flips a bit in the first record value at or after position `from`.
fn flip_bit(segment: &Path, from: u64) {
    let file = File::options().read(true).write(true).open(segment).expect("a segment");
    let mut bytes = [0; 1000];
    file.read_exact_at(&mut bytes, from).expect("records");
    let position = bytes.windows(VALUE.len()).position(|bytes| bytes == VALUE).expect("a value");
    file.write_all_at(&[VALUE[0] ^ 1], from + position as u64).expect("a file of ours");
}
