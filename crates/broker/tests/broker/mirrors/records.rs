//! Tests of what a mirrored log gets from its source, and of what clients can do to it.

use tidelog_protocol::{
    batch::compaction_rewrite::emptied,
    extensions::problem_kinds::ProblemKind,
    kafka_protocol::messages::{
        CreatePartitionsRequest, create_partitions_request::CreatePartitionsTopic,
    },
};
use tidelog_types::Compression;

use super::{memory_source::marker, *};
use crate::{
    admin_apis::delete_records,
    record_helpers::{first, produce_request},
    tiered_storage::backups,
    topics::delete,
    transactional_writes::write_marker,
};

#[test]
fn the_first_batch_may_begin_below_the_log_start_and_the_last_may_be_cut_off() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| {
        log.end = 5;
        log.append(&batch(&["a", "b", "c", "d"]));
        log.start = 7;
    });
    let test = mirroring(&source);
    // The response ends before the magic byte, in the header, and in the records.
    for spare_bytes in [10, 40, 100] {
        source.log("topic", |log| {
            log.spare_bytes = Some(spare_bytes);
            log.fill(3);
        });
        await_copy(&test, &source, "topic");
    }
    wait_until("the log start follows", || offset(&test, "topic", EARLIEST) == 7);
    assert_eq!(test.metric("tidelog_mirror_missed_offsets_total"), 0.0);
}

#[test]
fn a_gap_beyond_32_bits_is_readable_from_segments() {
    let source = MemorySource::with_topics(&["topic"], COMPACTED);
    source.log("topic", |log| {
        for key in ["a", "b"] {
            log.append(&keyed(key, Some("before")));
            log.end += FAR;
        }
        log.append(&keyed("c", Some("after")));
    });
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    let test = restart(test, &source);
    await_copy(&test, &source, "topic");
    assert_eq!(read(&test, "topic", FAR + 5).len(), 1);
}

#[test]
fn the_rate_limit_holds_the_copy_back_until_it_is_raised() {
    const RATE: &str = "mirror.max.bytes.per.second";
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| log.fill(1000));
    let test = start(&source, &[(RATE, "10")]);
    create(&test, definition(&[]));
    wait_until("one fetch is copied", || offset(&test, "topic", LATEST) > 0);
    start_cycle(&test); // waits a second for the copy
    assert!(report(&test, "topic").lag_records > 800);
    assert_eq!(test.set_on_all_brokers(RATE, "100000000"), 0);
    await_copy(&test, &source, "topic");
}

#[test]
fn a_copied_transaction_is_never_aborted_as_hanging() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| log.append(&transactional(7, 0, "a")));
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    // A new leader checks its open transactions at once, and so does an operator's abort.
    let test = restart(test, &source);
    await_end(&test, "topic", 1);
    assert_eq!(write_marker(&test, 1, "topic", (7, 9), false), ErrorCode::InvalidTxnState);
    assert_eq!(watermarks(&test, "topic"), (0, 1));
    source.log("topic", |log| log.end_transaction(7, Commit));
    await_copy(&test, &source, "topic");
    assert_eq!(aborts_once_stable(&test, "topic", 2), [0; 0]);
}

#[test]
fn the_marker_for_a_deleted_topic_is_not_written_to_the_mirrored_one_with_its_name() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| log.fill(2));
    let test = start(&source, &[]);
    test.create_topic("topic", 1, &[]);
    let mut producer = Producer::init(&test, V1);
    producer.write(&test, "topic", 0);
    assert_eq!(delete(&test, "topic"), 0);
    create(&test, definition(&[]));
    await_copy(&test, &source, "topic");
    producer.abort();
    Producer::init(&test, V1); // waits until the transaction is complete
    source.log("topic", |log| log.fill(1));
    await_copy(&test, &source, "topic");
}

#[test]
fn a_marker_without_a_record_ends_no_transaction() {
    let source = MemorySource::with_topics(&["topic"], COMPACTED);
    source.log("topic", |log| {
        log.append(&transactional(7, 0, "a"));
        log.append_entry(emptied(&marker(7, Abort).batch_header()));
    });
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    assert_eq!(watermarks(&test, "topic"), (0, 2));
    let test = restart(test, &source);
    await_end(&test, "topic", 2);
    assert_eq!(watermarks(&test, "topic"), (0, 2));
    source.log("topic", |log| log.end_transaction(7, Commit));
    assert_eq!(aborts_once_stable(&test, "topic", 3), [0; 0]);
}

#[test]
fn no_limit_refuses_or_changes_a_batch_unless_it_exceeds_a_wal_file() {
    const FILE_BYTES: usize = 1 << 20;
    const OPEN: i64 = 5001;
    let limits = [
        ("max.message.bytes", "100"),
        ("compression.type", "zstd"),
        ("message.timestamp.after.max.ms", "1"),
        ("message.timestamp.before.max.ms", "1"),
    ];
    let source = MemorySource::with_topics(&["topic"], &limits);
    let of_size = |bytes: usize| batch(&[&"x".repeat(bytes - 72)]);
    assert_eq!(of_size(FILE_BYTES).len(), FILE_BYTES);
    let end = source.log("topic", |log| {
        for timestamp_ms in [1, NOW_MS * 2] {
            let builder = BatchBuilder::new(timestamp_ms).compressed(Compression::Gzip);
            log.append(&builder.record(timestamp_ms, None, Some(b"value")).build());
        }
        log.append(&of_size(FILE_BYTES));
        for producer_id in 0..OPEN {
            log.append(&transactional(producer_id, 0, "a"));
        }
        log.end
    });
    let test =
        start(&source, &[("wal.file.bytes", "1048576"), ("producer.memory.max.bytes", "65536")]);
    create(&test, definition(&[]));
    await_copy(&test, &source, "topic");

    source.log("topic", |log| log.append(&of_size(FILE_BYTES + 1)));
    let text = "is larger than wal.file.bytes; raise that on every node";
    let expected = (TopicState::Stopped, format!("the batch at offset {end} {text}"));
    assert_eq!(await_problem(&test, "topic"), expected);
    force(&test, None);
    assert_eq!(watermarks(&test, "topic"), (end + OPEN, end + OPEN));
}

#[test]
fn clients_cannot_change_a_topic_before_its_promotion() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| log.fill(3));
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    let response = test.call(9, &produce_request("topic", -1, &[(0, batch(&["early"]))]));
    assert_eq!(first(&response).error_code, ErrorCode::NotEnoughReplicas.code());
    assert!(first(&response).error_message.as_ref().unwrap().contains("tidelog mirror promote"));
    let producer = Producer::init(&test, V1);
    let add = || {
        let response = test.call(3, &producer.add_request("topic"));
        response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
    };
    let grow = || {
        let topic = CreatePartitionsTopic::default().with_name(TopicName(text("topic")));
        let topics = vec![topic.with_count(2).with_assignments(None)];
        let request = CreatePartitionsRequest::default().with_timeout_ms(10_000);
        test.call(3, &request.with_topics(topics)).results[0].error_code
    };
    let change = || [add(), delete_records(&test, "topic", 1).0, grow()];
    let refusals = [
        ErrorCode::UnknownTopicOrPartition,
        ErrorCode::PolicyViolation,
        ErrorCode::PolicyViolation,
    ];
    assert_eq!(change(), refusals.map(ErrorCode::code));
    let implicit_add = test.call(V2, &producer.produce_request("topic", 0));
    assert_eq!(first(&implicit_add).error_code, ErrorCode::NotEnoughReplicas.code());
    await_copy(&test, &source, "topic");

    force(&test, None);
    assert_eq!((change(), produce(&test, "topic", batch(&["own"]))), ([0; 3], (0, 3)));
}

#[test]
fn a_producer_that_waits_for_a_promotion_is_reported_until_then() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| log.fill(3));
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    let producer = Producer::init(&test, V1);
    let warnings = || backups::problems(&test, ProblemKind::ClientsWaitForMirror);
    let waiting = "a producer is waiting to write to topic topic, which is mirrored and not \
                   promoted yet";
    assert_eq!(warnings(), [""; 0]);
    produce(&test, "topic", batch(&["early"]));
    assert_eq!(warnings(), [waiting]);
    test.advance_ms(60_000);
    assert_eq!(warnings(), [""; 0], "the producer has given up");
    test.call(3, &producer.add_request("topic"));
    assert_eq!(warnings(), [waiting]);
    force(&test, None);
    assert_eq!(warnings(), [""; 0]);
}

#[test]
fn a_consumer_ahead_of_the_copy_waits_and_is_not_reset() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| log.fill(3));
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    let fetch = |last_fetched_epoch| {
        let data = Fetch { offset: 5, last_fetched_epoch, ..Fetch::default() }.call(&test);
        (data.error_code, data.diverging_epoch.end_offset)
    };
    assert_eq!([-1, SOURCE_EPOCH].map(fetch), [(ErrorCode::OffsetNotAvailable.code(), -1); 2]);
    let warnings = || backups::problems(&test, ProblemKind::ClientsWaitForMirror).len();
    test.advance_ms(30_000);
    assert_eq!(warnings(), 0, "the copy may have reached that offset");
    fetch(-1);
    assert_eq!(warnings(), 1);
    force(&test, None);
    assert_eq!(warnings(), 0);
    assert_eq!([-1, SOURCE_EPOCH].map(fetch), [(ErrorCode::OffsetOutOfRange.code(), -1), (0, 3)]);
}

#[test]
fn retention_begins_with_the_promotion() {
    let expiring = [("retention.ms", "1000"), ("retention.bytes", "0"), ("segment.bytes", "1024")];
    let source = MemorySource::with_topics(&["topic"], &expiring);
    source.log("topic", |log| log.fill(30));
    let test = start(&source, &[("log.retention.check.interval.ms", "20")]);
    create(&test, definition(&[]));
    await_copy(&test, &source, "topic");
    test.create_topic("own", 1, &expiring);
    for end in 1..=2 {
        produce(&test, "own", batch(&["a"]));
        test.advance_ms(2000);
        wait_until("retention has run", || offset(&test, "own", EARLIEST) == end);
    }
    assert_eq!(offset(&test, "topic", EARLIEST), 0);
    force(&test, None);
    wait_until("the copied records expire", || offset(&test, "topic", EARLIEST) == 30);
}

#[test]
fn a_forced_promotion_spares_old_records_within_the_limits_of_a_restore() {
    const HOUR_MS: i64 = 3_600_000;
    let (expiring, topics) = ([("retention.ms", "1000")], ["topic", "written", "idle"]);
    let source = MemorySource::with_topics(&topics, &expiring);
    topics.iter().for_each(|topic| source.log(topic, |log| log.fill(3)));
    let settings = [("log.retention.check.interval.ms", "20")];
    let test = start(&source, &settings);
    create(&test, definition(&[]));
    topics.iter().for_each(|topic| await_copy(&test, &source, topic));
    force(&test, None);
    let test = start_on(test.stop(), &source, None, &settings);
    test.advance_ms(HOUR_MS);
    let start_of = |topic| offset(&test, topic, EARLIEST);
    for end in 4..=5 {
        retry(|| produce(&test, "written", batch(&["new"])));
        test.advance_ms(HOUR_MS);
        wait_until("the new record expires", || start_of("written") == end);
    }
    assert_eq!(topics.map(start_of), [0, 5, 0]);
    crate::tiered_storage::set_topic_config(&test, &expiring);
    wait_until("the setting applies", || topics.map(start_of) == [3, 5, 0]);
    test.advance_ms(24 * HOUR_MS);
    // A change of any setting saves the wait for the controller's next check.
    assert_eq!(test.set_on_all_brokers("backup.enable", "false"), 0);
    wait_until("the day ends", || start_of("idle") == 3);
}
