//! Tests of retention, DeleteRecords and disabling in tiered topics.

use tidelog_protocol::extensions::problem_kinds::ProblemKind;
use tidelog_types::ErrorCode;

use super::{backups::report, memory_store::Availability, *};
use crate::{admin_apis::delete_records, unread_records::recorded_offsets};

/// Redpanda 8945.
#[test]
fn a_remote_log_that_retention_has_emptied_takes_further_uploads() {
    let (test, store) = with_topic(&[("retention.ms", "60000")]);
    fill(&test, 0..40);
    await_remote_only(&test, 40);
    test.advance_ms(60_001);
    wait_until("all records expire", || offset(&test, EARLIEST) == 40);
    assert_eq!(fetch_at(39).call(&test).error_code, ErrorCode::OffsetOutOfRange.code());
    assert_eq!(offset(&test, LATEST_TIERED), -1);
    assert_eq!(produce(&test, "topic", record(NOW_MS + 60_001)), (0, 40));
    await_remote_only(&test, 41);
    let test = restart(test, &store);
    assert_eq!((offset(&test, EARLIEST), read_to_end(&test, 40)), (40, vec![40]));
}

#[test]
fn retention_by_time_deletes_only_the_expired_chunks_of_a_page() {
    let (test, store) = with_topic(&[("retention.ms", "60000")]);
    for end in 1..=5 {
        produce(&test, "topic", record(NOW_MS + end * 1000));
        await_remote_only(&test, end);
    }
    assert_eq!(store.keys(".page").len(), 1);
    test.advance_ms(60_001);
    for start in 1..=4 {
        test.advance_ms(1000);
        wait_until("a chunk expires", || offset(&test, EARLIEST) >= start);
        assert_eq!(read_to_end(&test, start), Vec::from_iter(start..5));
        let bytes = (5 - start) as f64 * record(0).len() as f64;
        wait_until("the size shrinks", || test.metric("tidelog_remote_log_size_bytes") == bytes);
    }
}

#[test]
fn a_future_date_is_reported_with_a_trim_of_only_the_expired_records() {
    let any_date = ("message.timestamp.after.max.ms", "9000000000000");
    let (test, _store) = with_topic(&[("retention.ms", "60000"), any_date]);
    for (offset, timestamp_ms) in (0..).zip([2 * NOW_MS, NOW_MS, NOW_MS + 30_000]) {
        assert_eq!(produce(&test, "topic", record(timestamp_ms)), (0, offset));
        await_remote_only(&test, offset + 1);
    }
    let trim_offset = || {
        let problems = report(&test).problems;
        let blocked = problems.into_iter().find(|it| it.kind == ProblemKind::RetentionBlocked);
        blocked.and_then(|it| it.facts.future_date).map(|date| date.trim_offset)
    };
    assert_eq!(trim_offset(), None, "nothing has expired");
    test.advance_ms(60_001);
    wait_until("the date is reported", || trim_offset() == Some(2));
    assert_eq!(delete_records(&test, "topic", 2), (0, 2));
    assert_eq!(trim_offset(), None);
    test.advance_ms(30_000);
    wait_until("retention goes on", || offset(&test, EARLIEST) == 3);
}

/// KAFKA-15479 and KAFKA-17062.
#[test]
fn retention_by_size_counts_no_byte_twice_and_no_failed_upload() {
    let limit = (40 * record(0).len()).to_string();
    let (test, store) = with_topic(&[("retention.bytes", &limit), ("local.retention.bytes", "-2")]);
    store.set(Availability::Down);
    fill(&test, 0..40);
    wait_until("the store fails", || {
        failures(&test, "upload", "unavailable") + failures(&test, "maintain", "unavailable") > 0.0
    });
    store.set(Availability::Up);
    wait_until("the records are in both tiers", || offset(&test, LATEST_TIERED) >= 31);
    fill(&test, 40..80);
    wait_until("retention deletes", || offset(&test, EARLIEST) >= 24);
    set_topic_config(&test, &[("local.retention.bytes", "0")]);
    await_remote_only(&test, 80);
    wait_until("less than a chunk is in excess", || offset(&test, EARLIEST) >= 30);
    let test = restart(test, &store);
    assert!(offset(&test, EARLIEST) <= 40, "less than retention.bytes is left");
    assert_eq!(read_to_end(&test, 40), Vec::from_iter(40..80));
}

/// Redpanda 11579.
#[test]
fn delete_records_may_pass_the_remote_end_and_needs_no_store() {
    let (test, store) = with_topic(&[]);
    fill(&test, 0..20);
    await_remote_only(&test, 20);
    store.set(Availability::Hanging);
    fill(&test, 20..40);
    for start in [5, 30] {
        assert_eq!(delete_records(&test, "topic", start), (0, start));
        assert_eq!(offset(&test, EARLIEST), start);
    }
    assert_eq!(delete_records(&test, "topic", 7), (0, 30), "the start never decreases");
    store.set(Availability::Up);
    await_remote_only(&test, 40);
    let test = restart(test, &store);
    assert_eq!((offset(&test, EARLIEST), read_to_end(&test, 30)), (30, Vec::from_iter(30..40)));
}

#[test]
fn a_missing_manifest_stops_local_deletion_until_its_records_are_deleted() {
    let (test, store) = with_topic(&[]);
    fill(&test, 0..10);
    await_remote_only(&test, 10);
    store.objects().retain(|key, _| !key.ends_with(".manifest"));
    fill(&test, 10..20);
    wait_until("uploads keep failing", || failures(&test, "upload", "damage") >= 2.0);
    assert_eq!(offset(&test, EARLIEST_LOCAL), 10);
    assert_eq!(delete_records(&test, "topic", 10), (0, 10));
    await_remote_only(&test, 20);
    assert_eq!(read_to_end(&test, 10), Vec::from_iter(10..20));
}

#[test]
fn without_copying_the_remote_records_stay_readable_and_both_tiers_expire() {
    let (test, store) = with_topic(&[("retention.ms", "60000")]);
    fill(&test, 0..10);
    await_remote_only(&test, 10);
    set_topic_config(
        &test,
        &[("remote.log.copy.disable", "true"), ("local.retention.bytes", "-2")],
    );
    let chunks = store.keys(".chunk");
    fill(&test, 10..40);
    assert_eq!(read_to_end(&test, 0), Vec::from_iter(0..40));
    test.advance_ms(60_001);
    wait_until("all records expire", || offset(&test, EARLIEST) == 40);
    assert_eq!(store.keys(".chunk"), chunks);
}

#[test]
fn disabling_starts_the_log_at_the_local_start_and_enabling_revives_nothing() {
    let (test, _store) = with_topic(&[]);
    fill(&test, 0..10);
    await_remote_only(&test, 10);
    assert_eq!(read_to_end(&test, 0).len(), 10);
    let off = [("remote.storage.enable", "false"), ("remote.log.delete.on.disable", "true")];
    set_topic_config(&test, &off);
    fill(&test, 10..20);
    assert_eq!([EARLIEST, EARLIEST_LOCAL, LATEST_TIERED].map(|it| offset(&test, it)), [10, 10, -1]);
    set_topic_config(&test, &[("remote.storage.enable", "true")]);
    await_remote_only(&test, 20);
    assert_eq!((offset(&test, EARLIEST), read_to_end(&test, 10)), (10, Vec::from_iter(10..20)));
}

#[test]
fn disabling_records_the_loss_of_a_named_group() {
    let (test, _store) = with_topic(&[("retention.groups", "group")]);
    fill(&test, 0..10);
    await_remote_only(&test, 10);
    let off = [("remote.storage.enable", "false"), ("remote.log.delete.on.disable", "true")];
    set_topic_config(&test, &off);
    wait_until("the loss is recorded", || !recorded_offsets(&test).is_empty());
    assert_eq!(recorded_offsets(&test), [(0, 10)]);
}

#[test]
fn without_copying_a_brokers_local_retention_deletes_nothing() {
    let settings = [("remote.log.copy.disable", "true"), ("local.retention.bytes", "-2")];
    let (test, _store) = with_topic(&settings);
    fill(&test, 0..10);
    assert_eq!(alter(&test, 4, "", &[("log.local.retention.ms", SET, Some("1"))]).0, 0);
    for seconds in 1..=3 {
        test.advance_ms(1000);
        let checked_at = || test.metric("tidelog_log_retention_last_run_timestamp_seconds") as i64;
        wait_until("retention runs", || checked_at() == NOW_MS / 1000 + seconds);
    }
    assert_eq!(delete_records(&test, "topic", 1), (0, 1));
}
