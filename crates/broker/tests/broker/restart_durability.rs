//! Tests that a restarted broker has everything that it acknowledged, exactly once and in order.

use std::{path::PathBuf, sync::Arc};

use prometheus::Registry;
use tidelog_journal::env::{FileSystem as _, mem::MemFileSystem};
use tidelog_protocol::extensions::loss::{ListedLoss, LossRequest, decode};
use tidelog_types::recorded_loss::{LossChange, LossKind, LossReport};
use tidelog_wal::{WalMetrics, data_loss_repair::StoppedLog};

use crate::{
    harness::{BrokerTest, RUNTIME, wal_config},
    record_helpers::{Fetch, batch, batches, idempotent, partition_of, produce},
    topics::delete,
    transactional_producer::{Producer, V1, V2, aborts_once_stable, watermarks},
    unread_records,
};

#[test]
fn a_power_loss_loses_nothing_that_was_acknowledged() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    for offset in 0..20 {
        assert_eq!(produce(&test, "topic", batch(&["value"])), (0, offset));
        if offset % 5 == 4 {
            let after = test.after_power_loss(offset as u64);
            let found = batches(&Fetch::default().call(&after));
            let expected: Vec<_> = (0..=offset).map(|base_offset| (base_offset, 1)).collect();
            assert_eq!(found, expected);
            assert_eq!(produce(&after, "topic", batch(&["next"])), (0, offset + 1));
        }
    }
}

#[test]
fn a_duplicate_is_detected_after_a_power_loss_and_after_a_clean_stop() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    for sequence in 0..8 {
        let sent = idempotent(1000, 0, sequence, &["value"]);
        assert_eq!(produce(&test, "topic", sent), (0, i64::from(sequence)));
    }
    let after = test.after_power_loss(1);
    assert_eq!(produce(&after, "topic", idempotent(1000, 0, 7, &["value"])), (0, 7));
    assert_eq!(produce(&after, "topic", idempotent(1000, 0, 9, &["value"])), (45, -1));
    assert_eq!(produce(&after, "topic", idempotent(1000, 0, 8, &["value"])), (0, 8));
    let test = test.restart();
    assert_eq!(produce(&test, "topic", idempotent(1000, 0, 4, &["value"])), (0, 4));
    assert_eq!(produce(&test, "topic", idempotent(1000, 0, 8, &["value"])), (0, 8));
}

/// Returns the disk after a power loss, with one bit flipped in the batch that holds this value.
fn disk_with_damaged(test: &BrokerTest, value: &str) -> MemFileSystem {
    let fs = test.fs.fork();
    fs.crash(1);
    let (path, position) = find_in_files(&fs, "wal", value);
    fs.flip(path, position, 0).expect("a flip");
    fs
}

/// Returns the first file with this extension that holds the value, and the value's position.
fn find_in_files(fs: &MemFileSystem, extension: &str, value: &str) -> (PathBuf, u64) {
    let files = fs.files().into_iter().filter(|it| it.extension().is_some_and(|e| e == extension));
    let mut positions = files.filter_map(|path| {
        let bytes = fs.contents(&path).expect("a file's bytes");
        let mut beginning = bytes.windows(value.len()).take(64 << 10);
        Some((path, beginning.position(|part| part == value.as_bytes())? as u64))
    });
    positions.next().expect("the log has it")
}

fn start_with_damaged(test: &BrokerTest, value: &str) -> BrokerTest {
    BrokerTest::start(disk_with_damaged(test, value), &[])
}

/// Starts on a damaged disk after accepting the loss, as `tidelog wal accept-loss` does.
fn start_with_accepted_loss(test: &BrokerTest, value: &str) -> BrokerTest {
    let disk = disk_with_damaged(test, value);
    let metrics = WalMetrics::register(&Registry::new()).expect("new names");
    let log = StoppedLog::open(wal_config(), Arc::new(disk.clone()), metrics, &[]);
    let mut log = log.expect("a log that was closed");
    let losses = log.partitions().filter_map(|id| log.find_loss(id).expect("a disk that works"));
    let losses: Vec<_> = losses.collect();
    assert_eq!(losses.len(), 1, "one partition has lost something");
    log.accept(&losses).expect("a disk with room");
    drop(log);
    BrokerTest::start(disk, &[])
}

#[test]
fn a_producer_with_a_lost_batch_starts_over_and_others_continue() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let sent = [
        (1000, 0, "kept"),
        (1000, 1, "lost"),
        (2000, 0, "first"),
        (3000, 0, "kept"),
        (3000, 1, "kept"),
    ];
    for (offset, (producer, sequence, value)) in (0..).zip(sent) {
        let sent = idempotent(producer, 0, sequence, &[value]);
        assert_eq!(produce(&test, "topic", sent), (0, offset));
    }
    let damaged = start_with_damaged(&test, "lost");
    for (producer, epoch, sequence, expected) in [
        (1000, 0, 1, (45, -1)), // the broker can't know whether it is a duplicate
        (1000, 0, 2, (45, -1)),
        (1000, 1, 0, (0, 5)), // a new producer epoch starts over
        (1000, 1, 1, (0, 6)),
        (3000, 0, 1, (0, 4)),
        (3000, 0, 2, (0, 7)),
        (4000, 0, 0, (0, 8)),
    ] {
        let sent = idempotent(producer, epoch, sequence, &["kept"]);
        assert_eq!(produce(&damaged, "topic", sent), expected, "{producer} {epoch} {sequence}");
    }
    let damaged = damaged.restart();
    assert_eq!(produce(&damaged, "topic", idempotent(1000, 1, 2, &["kept"])), (0, 9));

    let damaged = start_with_damaged(&test, "lost");
    damaged.advance_ms(2 * 86_400_000);
    let next = idempotent(1000, 0, 2, &["kept"]);
    assert_eq!(produce(&damaged, "topic", next), (0, 5), "after a day it is forgotten");
    let damaged = start_with_damaged(&test, "first");
    let first = idempotent(2000, 0, 0, &["first"]);
    assert_eq!(produce(&damaged, "topic", first), (0, 5), "it looks like a new producer's");

    let repaired = start_with_accepted_loss(&test, "lost");
    for (sequence, expected) in [(0, (0, 0)), (2, (45, -1)), (1, (0, 5)), (2, (0, 6)), (1, (0, 5))]
    {
        let sent = idempotent(1000, 0, sequence, &["kept"]);
        assert_eq!(
            produce(&repaired, "topic", sent),
            expected,
            "{sequence}: what is lost is wanted"
        );
    }
}

/// Returns the error code of a `read_committed` fetch, and the offsets of its nonempty batches.
fn read_committed(test: &BrokerTest) -> (i16, Vec<i64>) {
    let data = partition_of(test.call(12, &Fetch::default().request().with_isolation_level(1)));
    let nonempty = batches(&data).into_iter().filter(|(_, count)| *count > 0);
    (data.error_code, nonempty.map(|(base_offset, _)| base_offset).collect())
}

#[test]
fn the_next_commit_does_not_expose_records_whose_abort_marker_is_lost() {
    const ABORT_RECORD: &str = "\x20\0\0\0\x08\0\0\0\0\x0c";
    for (version, next_sequence) in [(V1, 1), (V2, 0)] {
        let test = BrokerTest::new();
        test.create_topic("topic", 1, &[]);
        let mut producer = Producer::init(&test, version);
        producer.write(&test, "topic", 0);
        producer.abort();
        producer.write(&test, "topic", next_sequence);
        producer.commit();
        aborts_once_stable(&test, "topic", 4);
        assert_eq!(read_committed(&start_with_damaged(&test, ABORT_RECORD)), (56, vec![]));
        let (code, offsets) = read_committed(&start_with_accepted_loss(&test, ABORT_RECORD));
        assert!(code == 0 && offsets.starts_with(&[2, 3]), "v{version}: {code} {offsets:?}");
    }
}

#[test]
fn damage_that_a_replay_finds_is_reported_although_no_consumer_reads_it() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let mut producer = Producer::init(&test, V2);
    producer.write(&test, "topic", 0);
    produce(&test, "topic", batch(&["lost"]));
    producer.commit();
    produce(&test, "topic", batch(&["kept"]));
    aborts_once_stable(&test, "topic", 4);
    let fs = test.stop();
    let (segment, position) = find_in_files(&fs, "log", "lost");
    fs.flip(segment, position, 0).expect("a flip");
    // Without a snapshot, the start replays the whole log.
    for snapshot in fs.files().iter().filter(|path| path.to_string_lossy().contains(".snapshot")) {
        fs.remove_file(snapshot).expect("a file");
    }
    let damaged = BrokerTest::start(fs, &[]);
    assert_eq!(read_committed(&damaged), (56, vec![]));
    let reported = String::from_iter(damaged.broker.damaged_partitions().sentences());
    assert!(reported.ends_with("damaged records and serve the rest: topic-0"), "{reported}");
}

#[test]
fn an_accepted_loss_keeps_a_version_2_transaction_that_commits_after_it() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let mut producer = Producer::init(&test, V2);
    producer.write(&test, "topic", 0);
    produce(&test, "topic", batch(&["lost"]));
    producer.commit();
    aborts_once_stable(&test, "topic", 3);
    let repaired = start_with_accepted_loss(&test, "lost");
    let (code, offsets) = read_committed(&repaired);
    assert_eq!((code, offsets.first()), (0, Some(&0)));
    let (last_stable_offset, high_watermark) = watermarks(&repaired, "topic");
    assert_eq!(last_stable_offset, high_watermark);
}

#[test]
fn every_start_leads_in_a_new_epoch() {
    let mut test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let mut epochs = vec![test.leader_epoch("topic")];
    for _ in 0..3 {
        test = test.restart();
        epochs.push(test.leader_epoch("topic"));
    }
    assert!(epochs.is_sorted_by(|a, b| a < b), "{epochs:?}");
}

#[test]
fn a_deleted_topic_stays_deleted_and_leaves_nothing_behind() {
    let test = BrokerTest::new();
    test.create_topic("kept", 1, &[]);
    test.create_topic("gone", 1, &[]);
    produce(&test, "kept", batch(&["a"]));
    produce(&test, "gone", batch(&["b"]));
    assert_eq!(delete(&test, "gone"), 0);
    let test = test.after_power_loss(3);
    let names: Vec<_> = test.metadata(12).topics.into_iter().filter_map(|t| t.name).collect();
    assert_eq!(names.iter().map(|name| name.to_string()).collect::<Vec<_>>(), ["kept"]);
    let test = test.restart();
    assert_eq!(batches(&Fetch { topic: "kept", ..Fetch::default() }.call(&test)), [(0, 1)]);
}

#[test]
fn producer_ids_are_never_reused() {
    use tidelog_protocol::kafka_protocol::messages::InitProducerIdRequest;
    let request = InitProducerIdRequest::default().with_transactional_id(None);
    let mut test = BrokerTest::new();
    let mut given = Vec::new();
    for seed in 0..3 {
        given.push(test.call(4, &request).producer_id.0);
        given.push(test.call(4, &request).producer_id.0);
        test = test.after_power_loss(seed);
    }
    assert!(given.is_sorted_by(|a, b| a < b), "{given:?}");
}

#[test]
fn a_clean_stop_stores_the_queued_losses() {
    const LOSSES: i32 = 201; // three requests to the controller
    let test = BrokerTest::new();
    for partition in 0..LOSSES {
        let mut report = LossReport::overflow(LossKind::BackupDamaged);
        report.key.subject = "point".to_owned();
        report.key.partition = Some(partition);
        test.broker.change_losses(LossChange::Found(report));
    }
    RUNTIME.block_on(test.broker.flush_losses());
    let response = unread_records::send(&test.restart(), &LossRequest::List);
    let listed: Vec<ListedLoss> = decode(&response).expect("a valid response");
    assert_eq!(listed.len(), LOSSES as usize);
}
