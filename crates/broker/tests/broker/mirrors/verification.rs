//! Tests of late gaps, and of the comparison that a planned promotion then needs.

use tidelog_protocol::extensions::mirror::Verification;

use super::*;

/// More than the default of `delete.retention.ms`.
const TWO_DAYS_MS: i64 = 2 * 86_400_000;

#[track_caller]
pub fn verify(test: &BrokerTest, run: u64) -> Verification {
    let result = try_verify(test, run);
    assert_eq!(result.failures, [""; 0]);
    result
}

#[track_caller]
pub fn try_verify(test: &BrokerTest, run: u64) -> Verification {
    let (request, mut result) = (MirrorRequest::Verify { name: MIRROR.into(), run }, None);
    wait_until("the comparison ends", || {
        result = execute(test, &request).verification.filter(|it| it.is_finished);
        result.is_some()
    });
    result.expect("it has just ended")
}

#[test]
fn a_planned_promotion_needs_a_quiet_source_and_after_a_late_gap_a_verification() {
    let source = MemorySource::with_topics(&["topic"], COMPACTED);
    let test = mirroring(&source);
    let write_with_gap = |is_stalled| {
        source.log("topic", |log| {
            log.end += 1;
            log.append(&keyed(&log.end.to_string(), Some("value")));
            log.is_stalled = is_stalled;
        });
    };
    write_with_gap(false);
    await_copy(&test, &source, "topic");
    assert_eq!(report(&test, "topic").state, TopicState::Copying);
    write_with_gap(true);
    test.jump_ms(TWO_DAYS_MS);
    source.log("topic", |log| log.is_stalled = false);
    await_copy(&test, &source, "topic");
    assert_eq!(report(&test, "topic").state, TopicState::Unverified);
    let waits_for = || promote(&test, None, false, false).waits_for.unwrap_or_default();
    assert_eq!(
        waits_for(),
        "topic-0 must be compared with the source first; run `tidelog mirror verify`"
    );
    assert_eq!((verify(&test, 1).equal, problems(&test)), (1, vec![]));

    source.log("topic", |log| log.append(&transactional(7, 0, "a")));
    start_cycle(&test);
    assert_eq!(waits_for(), "at the source, topic-0 has an open transaction");
    source.change(|cluster| {
        cluster.log("topic").end_transaction(7, Abort);
        cluster.log("topic").is_below_min_isr = true;
    });
    start_cycle(&test);
    assert_eq!(waits_for(), "at the source, topic-0 is below its minimum ISR");
    let changed = std::time::Instant::now();
    source.change(|cluster| {
        cluster.log("topic").is_below_min_isr = false;
        cluster.commit("group", "topic", 6);
    });
    wait_until("the source stands still", || {
        std::thread::sleep(std::time::Duration::from_millis(100)); // each request runs a cycle
        waits_for().is_empty()
    });
    assert!(changed.elapsed().as_secs() >= 5);
    assert_eq!(retry(|| produce(&test, "topic", keyed("own", None))), 6);
    assert_eq!((committed(&test, "group", "topic").0, verify(&test, 2).equal), (6, 1));
}

#[test]
fn verify_finds_a_missed_tombstone_a_missed_abort_marker_and_a_changed_batch() {
    let source = MemorySource::with_topics(&["abort", "tombstone"], COMPACTED);
    source.change(|cluster| {
        cluster.log("abort").append(&transactional(7, 0, "aborted"));
        cluster.log("tombstone").append(&keyed("deleted", Some("value")));
        cluster.create_topic("batch", &[]);
        cluster.log("batch").fill(3);
    });
    let test = mirroring(&source);
    let topics = ["abort", "batch", "tombstone"];
    topics.iter().for_each(|topic| await_copy(&test, &source, topic));
    assert_eq!(verify(&test, 1).equal, 3);
    source.change(|cluster| {
        let log = cluster.log("abort");
        log.end_transaction(7, Abort);
        log.append(&transactional(7, 1, "committed"));
        log.end_transaction(7, Commit);
        let log = cluster.log("tombstone");
        log.append(&keyed("deleted", None));
        log.append(&keyed("kept", Some("value")));
        for topic in ["abort", "tombstone"] {
            cluster.log(topic).compact(&[0, 1]);
            cluster.log(topic).is_stalled = true;
        }
        cluster.log("batch").replace(1, &batch(&["changed"]));
    });
    test.jump_ms(TWO_DAYS_MS);
    for (topic, end) in [("abort", 4), ("tombstone", 3)] {
        source.log(topic, |log| log.is_stalled = false);
        await_end(&test, topic, end);
    }
    let mut differences = verify(&test, 2).differences;
    differences.sort();
    let key = "the key of the record at offset 0 has a different latest value at the source; \
        delete the topic in this cluster to copy it again";
    let batch = "batch-0: the batch at offset 1 differs from the source's".to_owned();
    assert_eq!(differences, [format!("abort-0: {key}"), batch, format!("tombstone-0: {key}")]);
    assert_eq!(problems(&test), [MirrorProblemKind::Unverified; 2]);
}

#[test]
fn a_copied_tombstone_that_is_not_stable_yet_is_no_difference() {
    let source = MemorySource::with_topics(&["topic"], COMPACTED);
    source.log("topic", |log| {
        log.append(&keyed("deleted", Some("value")));
        log.append(&transactional(7, 0, "committed"));
        log.append(&keyed("deleted", None));
    });
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    source.log("topic", |log| {
        log.is_copy_stalled = true;
        log.end_transaction(7, Commit);
        log.compact(&[0, 2]);
    });
    let Verification { equal, differences, failures, .. } = try_verify(&test, 1);
    assert_eq!((equal, differences), (0, vec![]));
    assert!(failures[0].contains("beyond the copy's last stable offset 1;"), "{failures:?}");

    source.log("topic", |log| log.is_copy_stalled = false);
    await_end(&test, "topic", 4);
    assert_eq!(verify(&test, 2).equal, 1);
}

#[test]
fn verify_finds_a_transaction_that_stays_open_because_its_marker_was_missed() {
    let source = MemorySource::with_topics(&["topic"], COMPACTED);
    source.log("topic", |log| log.append(&transactional(7, 0, "aborted")));
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    source.log("topic", |log| {
        log.end_transaction(7, Abort);
        log.append(&keyed("kept", Some("value")));
        log.compact(&[0, 1]);
    });
    await_end(&test, "topic", 3);
    let differences = verify(&test, 1).differences;
    assert!(
        differences[0]
            .starts_with("topic-0: the transaction at offset 0 has no commit or abort marker")
    );
}

#[test]
fn verify_compares_more_keys_than_fit_into_memory_in_several_passes() {
    const CHANGED: i64 = 6;
    let source = MemorySource::with_topics(&["topic"], COMPACTED);
    let record = |offset: i64, value| keyed(&format!("changed-{offset}"), Some(value));
    let log_bytes = source.log("topic", |log| {
        for offset in 0..CHANGED {
            log.append(&record(offset, "old"));
        }
        let mut builder = BatchBuilder::new(NOW_MS);
        (0..5000_u32).for_each(|key| builder.push(NOW_MS, Some(&key.to_be_bytes()), Some(b"v")));
        log.append(&builder.build());
        log.batches.values().map(|batch| batch.len() as u64).sum::<u64>()
    });
    let test = start(&source, &[("mirror.memory.max.bytes", "1048576")]);
    create(&test, definition(&[]));
    await_copy(&test, &source, "topic");
    let equal = verify(&test, 99);
    assert_eq!((equal.equal, equal.bytes), (1, 2 * log_bytes));
    let mut passes = std::collections::BTreeSet::new();
    for offset in 0..CHANGED {
        source.log("topic", |log| log.replace(offset, &record(offset, "new")));
        let Verification { differences, bytes, .. } = verify(&test, offset.unsigned_abs());
        assert!(differences[0].contains(&format!("at offset {offset} ")), "{differences:?}");
        passes.insert(bytes / log_bytes);
        source.log("topic", |log| log.replace(offset, &record(offset, "old")));
    }
    assert_eq!(passes, [1, 2].into(), "each pass has found a difference");
}

#[test]
fn a_transaction_that_is_open_below_the_sources_log_start_has_not_lost_its_marker() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| {
        log.append(&transactional(7, 0, "open"));
        log.fill(2);
    });
    let test = mirroring(&source);
    await_end(&test, "topic", 3);
    source.log("topic", |log| log.start = 2);
    assert_eq!(verify(&test, 1).differences, [""; 0]);
}

#[test]
fn a_topic_that_is_no_longer_compacted_is_still_compared_by_its_keys() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| ["old", "new"].map(|it| log.append(&keyed("key", Some(it)))));
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    source.log("topic", |log| log.compact(&[0]));
    assert_eq!(verify(&test, 1).equal, 1);
    source.log("topic", |log| log.replace(1, &keyed("key", Some("other"))));
    assert_eq!(verify(&test, 2).differences.len(), 1);
}
