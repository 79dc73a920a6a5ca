//! Tests a running broker whose disk fills up or fails.

use std::{fs, path::Path, time::Duration};

use bytes::Bytes;
use kafka_protocol::messages::{
    DeleteRecordsRequest, ProduceRequest,
    delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
};
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    batch::{self, Batch, HEADER_BYTES},
    external_programs::{bytes_on_disk, wait_until},
    http,
    node::{NODE_TIMEOUT, Node, Options},
    small_disk::SmallDisk,
    wire::{Wire, produce_request, topic_name},
};

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 160 * MIB;
const TOPIC: &str = "filled";
const KAFKA_STORAGE_ERROR: i16 = 56;
/// The broker's dedicated exit code for a disk failure, which a supervisor can recognize.
const FAILED_DISK: i32 = 70;

/// The batches that the broker has acknowledged to the producer.
#[derive(Default)]
struct Acknowledged {
    batches: Vec<(i64, Bytes)>,
    next: u64,
}

impl Acknowledged {
    /// Produces one batch of about 100 KB, and returns the error code.
    fn produce(&mut self, wire: &mut Wire, topic: &str) -> i16 {
        self.next += 1;
        let mut value = vec![b'v'; 100_000];
        value[..8].copy_from_slice(&self.next.to_be_bytes());
        let batch = Batch::new(vec![value]).encode().freeze();
        let (code, offset) = wire.produce(topic, batch.clone()).expect("a response");
        if code == 0 {
            self.batches.push((offset, batch.slice(HEADER_BYTES..)));
        }
        code
    }

    /// Reads all batches from offset `from` on, and compares them with the acknowledged ones.
    fn verify(&self, wire: &mut Wire, from: i64) {
        let acknowledged: Vec<_> =
            self.batches.iter().filter(|(offset, _)| *offset >= from).collect();
        let mut read = Vec::new();
        let mut next = from;
        while read.len() < acknowledged.len() {
            let fetched = wire.fetch(TOPIC, next, 1 << 20).expect("a response");
            assert_eq!(fetched.error_code, 0, "at {next}");
            let batches = batch::split(fetched.records);
            next = batch::next_offset(&batches.last().expect("what was promised is there").1);
            read.extend(batches.into_iter().map(|(at, batch)| (at, batch.slice(HEADER_BYTES..))));
        }
        assert!(read.iter().eq(acknowledged), "what is read is what was promised, once, in order");
    }
}

fn small_node(disk: &SmallDisk) -> Options {
    assert!(disk.free_bytes() > DISK_BYTES / 2, "room for a start");
    Options::default().small_bounds()
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_full_disk_rejects_produces_serves_reads_and_recovers_once_space_is_freed() {
    let disk = SmallDisk::mount(DISK_BYTES);
    fill_and_free(&disk, &disk.path().join("data"), small_node(&disk), 24 * MIB);
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_full_data_disk_is_handled_alike_if_the_wal_is_on_another() {
    let (disk, other) = (SmallDisk::mount(DISK_BYTES), tempfile::tempdir().expect("a directory"));
    let options = small_node(&disk).set("wal.dir", other.path().to_str().expect("text"));
    fill_and_free(&disk, &disk.path().join("data"), options, 8 * MIB);
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_full_wal_disk_is_named_and_loses_nothing() {
    let (disk, other) = (SmallDisk::mount(DISK_BYTES), tempfile::tempdir().expect("a directory"));
    let wal_dir = disk.path().join("wal").display().to_string();
    let options = small_node(&disk).set("wal.dir", &wal_dir).expect_log("disk full");
    let mut node = Node::at(other.path().join("data"), options);
    let ballast = disk.fill(3 * MIB); // room for the first file only
    node.spawn();
    wait_until("the node names the full disk", NODE_TIMEOUT, || {
        http::get(node.admin_port(), "/readyz")
            .is_ok_and(|(_, why)| why.starts_with("disk full: ") && why.contains(&wal_dir))
    });
    let is_reported = |node: &Node, value: f64| {
        let reported = node.metric(r#"tidelog_node_problem{kind="wal_disk_too_small"}"#);
        reported.is_ok_and(|reported| reported == value)
    };
    wait_until("the problem is reported", NODE_TIMEOUT, || is_reported(&node, 1.0));
    fs::remove_file(ballast).expect("the ballast");
    node.wait_until_ready();
    wait_until("the problem ends", NODE_TIMEOUT, || is_reported(&node, 0.0));
    let mut wire = node.wire();
    assert_eq!(wire.create_topic(TOPIC, &[]).expect("a response"), 0);
    let mut acknowledged = Acknowledged::default();
    (0..200).for_each(|_| assert_eq!(acknowledged.produce(&mut wire, TOPIC), 0));
    // A WAL that has free files needs no free space for its checkpoints and its next start.
    disk.fill_last_blocks(&disk.fill(MIB));
    assert!(node.terminate().success());
    node.spawn();
    wait_until("the node serves", NODE_TIMEOUT, || {
        node.metric("tidelog_node_serving").is_ok_and(|serving| serving == 1.0)
    });
    acknowledged.verify(&mut node.wire(), 0);
}

/// Twice fills the disk of the data directory `dir` up to `left_bytes`, and frees it again.
fn fill_and_free(disk: &SmallDisk, dir: &Path, options: Options, left_bytes: u64) {
    let options = options.expect_log("disk full: appends are refused");
    let mut node = Node::at(dir.to_owned(), options.expect_torn_tails());
    node.restart();
    let mut wire = node.wire();
    assert_eq!(wire.create_topic(TOPIC, &[]).expect("a response"), 0);
    let mut acknowledged = Acknowledged::default();
    (0..20).for_each(|_| assert_eq!(acknowledged.produce(&mut wire, TOPIC), 0));
    for round in 0..2 {
        let ballast = disk.fill(left_bytes);
        let refused =
            (0..2000).map(|_| acknowledged.produce(&mut wire, TOPIC)).find(|code| *code != 0);
        assert_eq!(refused, Some(KAFKA_STORAGE_ERROR), "an error that clients try again after");
        let (status, why) = http::get(node.admin_port(), "/readyz").expect("a response");
        assert!(status == 503 && why.starts_with("disk full: "), "{status} {why}");
        let count = acknowledged.batches.len();
        eprintln!("round {round}: full after {count} batches, {} bytes free", disk.free_bytes());
        let mut other = node.wire();
        acknowledged.verify(&mut other, 0);
        assert_eq!(other.describe().expect("metadata").len(), 2, "the cluster and one topic");
        assert_eq!(other.list_offset(TOPIC, -1).expect("a response"), (0, count as i64));
        fs::remove_file(ballast).expect("the ballast");
        wait_until("producers are taken again", NODE_TIMEOUT, || {
            acknowledged.produce(&mut wire, TOPIC) == 0
        });
        (0..20).for_each(|_| assert_eq!(acknowledged.produce(&mut wire, TOPIC), 0));
        acknowledged.verify(&mut other, 0);
    }
    node.kill();
    node.restart();
    acknowledged.verify(&mut node.wire(), 0);
    assert!(node.terminate().success());
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn retention_frees_space_on_a_full_disk_without_an_operator() {
    let disk = SmallDisk::mount(DISK_BYTES);
    let options = small_node(&disk).expect_log("disk full: appends are refused");
    let options = options.set("log.retention.check.interval.ms", "100");
    let mut node = Node::at(disk.path().join("data"), options);
    node.restart();
    let mut wire = node.wire();
    // Files normally wait an hour before deletion, but the delay is skipped when space is short.
    let kept = (8 * MIB).to_string();
    let settings = [("retention.bytes", &*kept), ("file.delete.delay.ms", "3600000")];
    let created = wire.create_topic(TOPIC, &settings);
    assert_eq!(created.expect("a response"), 0);
    let mut acknowledged = Acknowledged::default();
    let (mut refused, mut least_free) = (0, DISK_BYTES);
    while acknowledged.batches.len() < 2 * (DISK_BYTES / 100_000) as usize {
        least_free = least_free.min(disk.free_bytes());
        match acknowledged.produce(&mut wire, TOPIC) {
            0 => {}
            KAFKA_STORAGE_ERROR => {
                refused += 1;
                wait_until("room", NODE_TIMEOUT, || acknowledged.produce(&mut wire, TOPIC) == 0);
            }
            code => panic!("error {code}"),
        }
    }
    let (_, earliest) = wire.list_offset(TOPIC, -2).expect("a response");
    let (_, latest) = wire.list_offset(TOPIC, -1).expect("a response");
    eprintln!("refused {refused} times; offsets {earliest} to {latest} of a disk twice full");
    // The node deletes the waiting files once 5 % are left, so it may refuse nothing.
    assert!(refused > 0 || least_free < DISK_BYTES / 10, "space was never short: {least_free}");
    assert!(latest - earliest >= (8 * MIB / 100_000) as i64, "retention.bytes are kept");
    assert!(latest - earliest < (DISK_BYTES / 100_000) as i64, "and not much more");
    acknowledged.verify(&mut wire, earliest.max(latest - 50));
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_node_starts_on_a_disk_without_a_free_block_and_a_lower_retention_frees_space() {
    let disk = SmallDisk::mount(DISK_BYTES);
    let options = small_node(&disk).set("log.retention.check.interval.ms", "100");
    let options = options.expect_log("disk full");
    let mut node = Node::at(disk.path().join("data"), options.expect_torn_tails());
    node.restart();
    let mut wire = node.wire();
    assert_eq!(wire.create_topic(TOPIC, &[]).expect("a response"), 0);
    let mut acknowledged = Acknowledged::default();
    (0..200).for_each(|_| assert_eq!(acknowledged.produce(&mut wire, TOPIC), 0));
    assert!(node.terminate().success());
    let ballast = disk.fill(MIB);
    disk.fill_last_blocks(&ballast);
    node.restart();
    // The start has released a part of the reserve. Retention must work without that space.
    disk.fill_last_blocks(&ballast);
    let mut wire = node.wire();
    assert_eq!(
        alter(&mut wire, ConfigResource::Topic(TOPIC), "retention.bytes", Some("1048576")),
        0
    );
    // Once the disk is no longer full, the node may keep further deleted segments for reuse.
    wait_until("retention frees space", NODE_TIMEOUT, || disk.free_bytes() > 4 * MIB);
    wait_until("the node accepts records", NODE_TIMEOUT, || {
        acknowledged.produce(&mut wire, TOPIC) == 0
    });
    acknowledged.verify(&mut wire, 195);
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_trim_on_a_full_disk_keeps_more_producers_than_one_piece_of_the_reserve_holds() {
    const PRODUCERS: i64 = 25_000;
    let disk = SmallDisk::mount(DISK_BYTES);
    let options = small_node(&disk).expect_log("disk full").expect_torn_tails();
    let mut node = Node::at(disk.path().join("data"), options);
    node.restart();
    let mut wire = node.wire();
    assert_eq!(wire.create_topic(TOPIC, &[]).expect("a response"), 0);
    let record = Batch { producer_epoch: 0, base_sequence: 0, ..Batch::new(vec![vec![]]) };
    let batch_of = |producer_id| Batch { producer_id, ..record.clone() }.encode().freeze();
    for ids in Vec::from_iter(0..=PRODUCERS).chunks(500) {
        for id in ids {
            wire.send(&produce_request(TOPIC, batch_of(*id), -1), 9).expect("a connection");
        }
        for _ in ids {
            let response = wire.receive::<ProduceRequest>(9).expect("a response");
            assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
        }
    }
    let ballast = disk.fill(MIB);
    disk.fill_last_blocks(&ballast);
    // The last batch stays, so the trim frees no space.
    let partition = DeleteRecordsPartition::default().with_offset(PRODUCERS);
    let topic =
        DeleteRecordsTopic::default().with_name(topic_name(TOPIC)).with_partitions(vec![partition]);
    let request = DeleteRecordsRequest::default().with_topics(vec![topic]).with_timeout_ms(60_000);
    let trimmed = wire.call(&request, 2).expect("a response");
    assert_eq!(trimmed.topics[0].partitions[0].low_watermark, PRODUCERS);
    node.kill();
    fs::remove_file(ballast).expect("the ballast");
    node.restart();
    assert_eq!(node.wire().produce(TOPIC, batch_of(5)).expect("a response"), (0, 5));
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_failed_file_system_stops_the_broker_and_loses_no_acknowledged_record() {
    let disk = SmallDisk::mount(DISK_BYTES);
    let options = small_node(&disk).expect_torn_tails().expect_log("; exiting");
    let options = options.survives_refused_writes();
    let mut node = Node::at(disk.path().join("data"), options);
    node.restart();
    let mut wire = node.wire();
    assert_eq!(wire.create_topic(TOPIC, &[]).expect("a response"), 0);
    let mut acknowledged = Acknowledged::default();
    (0..100).for_each(|_| assert_eq!(acknowledged.produce(&mut wire, TOPIC), 0));
    disk.fail_under(&node);
    let batch = Batch::new(vec![b"too late".to_vec()]).encode().freeze();
    if let Ok((code, _)) = wire.produce(TOPIC, batch) {
        assert_ne!(code, 0, "nothing is promised that a disk did not take");
    }
    let status = node.wait_for_exit(NODE_TIMEOUT);
    assert_eq!(status.code(), Some(FAILED_DISK), "{}", node.log_text());
    disk.repair();
    node.restart();
    acknowledged.verify(&mut node.wire(), 0);
    assert!(node.terminate().success());
}

#[test]
fn retention_bounds_a_log_through_kills_and_a_deleted_topic_leaves_nothing() {
    let options = Options::default().small_bounds().expect_torn_tails();
    let options = options
        .set("log.retention.check.interval.ms", "20")
        .set("log.segment.delete.delay.ms", "0")
        .set("log.retention.bytes", "4194304");
    let mut node = Node::start(options);
    assert_eq!(node.wire().create_topic(TOPIC, &[]).expect("a response"), 0);
    let mut acknowledged = Acknowledged::default();
    for _ in 0..8 {
        let mut wire = node.wire();
        (0..120).for_each(|_| assert_eq!(acknowledged.produce(&mut wire, TOPIC), 0));
        node.kill();
        node.restart();
        let mut wire = node.wire();
        let (code, earliest) = wire.list_offset(TOPIC, -2).expect("a response");
        let (_, latest) = wire.list_offset(TOPIC, -1).expect("a response");
        assert_eq!((code, latest), (0, acknowledged.batches.len() as i64));
        let kept = latest - earliest;
        assert!(kept >= 4 * MIB as i64 / 100_100, "{kept} batches are less than retention.bytes");
        acknowledged.verify(&mut wire, latest - 40);
    }
    let topics = node.dir().join("topics");
    let used = |topics: &Path| bytes_on_disk(topics) / MIB;
    // The limit allows for the retained 1 MiB segments, the active segment and their indexes.
    wait_until("old segments go", NODE_TIMEOUT, || used(&topics) <= 6);
    assert_eq!(node.wire().delete_topic(TOPIC).expect("a response"), 0);
    wait_until("the topic's files go", Duration::from_secs(20), || {
        fs::read_dir(&topics).is_ok_and(|mut names| names.next().is_none())
    });
}
