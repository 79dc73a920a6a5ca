//! Tests of sources that lose, replace or damage their records.

use super::*;
use crate::{record_helpers::partition_of, topics::delete};

/// Starts a mirror that has copied five records of `topic`, and the offset 1 of `group` in `other`.
fn after_a_round() -> (BrokerTest, MemorySource) {
    let source = MemorySource::with_topics(&["topic", "other"], &[]);
    source.change(|cluster| {
        cluster.log("topic").fill(5);
        cluster.log("other").fill(5);
        cluster.commit("group", "other", 1);
    });
    let test = mirroring(&source);
    cycle_until(&test, "a round completes", || committed(&test, "group", "other").0 == 1);
    (test, source)
}

/// Checks that the records and the log start of `other` arrive, and its group's offset only unless
/// the source has records that are missing here.
#[track_caller]
fn assert_groups_wait_if(lacks_records: bool, test: &BrokerTest, source: &MemorySource) {
    source.change(|cluster| {
        cluster.log("other").fill(1);
        cluster.log("other").start = 1;
        cluster.commit("group", "other", 4);
    });
    await_copy(test, source, "other");
    let obstacle = run_cycle(test);
    assert!(obstacle.starts_with("topic"), "{obstacle}");
    wait_until("the log start follows", || offset(test, "other", EARLIEST) == 1);
    assert_eq!(committed(test, "group", "other").0, if lacks_records { 1 } else { 4 });
}

#[test]
fn a_truncated_source_stops_the_partition_until_it_has_the_last_batch_again() {
    // The source has fewer records, or others that hide the loss from a plain fetch.
    for (new_records, lost_from) in [(0, 3), (4, 4)] {
        let (test, source) = after_a_round();
        let (copied, intact) = (read(&test, "topic", 0), source.log("topic", |log| log.clone()));
        source.log("topic", |log| {
            log.truncate(3);
            log.elections += 1;
            for _ in 0..new_records {
                log.append(&batch(&["new"]));
            }
        });
        let (state, text) = await_problem(&test, "topic");
        assert_eq!(state, TopicState::Stopped, "{text}");
        assert!(text.contains(&format!("lost the copied records from offset {lost_from} on")));
        // Offsets alone don't show whether the source has replaced records below its new end.
        assert_groups_wait_if(true, &test, &source);
        let test = restart(test, &source);
        assert_eq!(problems(&test), [MirrorProblemKind::Stopped]);
        assert_eq!(read(&test, "topic", 0), copied);

        let disk = test.stop();
        source.log("topic", |log| {
            *log = intact;
            log.elections = 2;
            log.fill(1);
        });
        let test = start_on(disk, &source, None, &[]);
        await_copy(&test, &source, "topic");
        cycle_until(&test, "rounds continue", || committed(&test, "group", "other").0 == 4);
    }
}

#[test]
fn a_recreated_topic_stops_the_partition_until_it_is_deleted_here() {
    let (test, source) = after_a_round();
    let copied = read(&test, "topic", 0);
    source.change(|cluster| {
        cluster.create_topic("topic", &[]);
        cluster.log("topic").fill(8); // only the topic id shows the change
    });
    let (state, text) = await_problem(&test, "topic");
    assert_eq!(state, TopicState::Stopped, "{text}");
    assert!(text.starts_with("the source's topic was deleted and created again"), "{text}");
    assert_groups_wait_if(true, &test, &source);
    assert_eq!(read(&test, "topic", 0), copied);
    assert_eq!(delete(&test, "topic"), 0);
    cycle_until(&test, "rounds continue", || committed(&test, "group", "other").0 == 4);
    await_copy(&test, &source, "topic");
}

#[test]
fn another_cluster_at_the_address_of_the_source_is_not_copied() {
    let (test, source) = after_a_round();
    let disk = test.stop();
    source.change(|cluster| {
        cluster.id = "another".to_owned();
        cluster.log("topic").fill(1);
    });
    let test = start_on(disk, &source, None, &[]);
    let (_, text) = await_problem(&test, "topic");
    assert!(text.starts_with("old.properties names the cluster another"), "{text}");
    assert_eq!(offset(&test, "topic", LATEST), 5);
}

#[test]
fn the_lower_high_watermark_of_a_new_leader_is_no_truncation() {
    let (test, source) = after_a_round();
    source.log("topic", |log| (log.elections, log.lagging_watermark) = (1, Some(2)));
    assert_eq!(await_problem(&test, "topic"), (TopicState::Copying, "OFFSET_NOT_AVAILABLE".into()));
    source.log("topic", |log| {
        log.lagging_watermark = None;
        log.fill(1);
    });
    await_copy(&test, &source, "topic");
}

#[test]
fn old_formats_stop_the_partition_and_a_wrong_crc_is_fetched_again() {
    let source = MemorySource::with_topics(&["format-0", "format-1", "crc"], &[]);
    let damage = [("format-0", 16, 0), ("format-1", 16, 1), ("crc", 100, b'!')];
    for (topic, position, byte) in damage {
        source.log(topic, |log| {
            log.fill(4);
            let mut bytes = log.batches[&2].to_vec();
            bytes[position] = byte;
            log.batches.insert(2, bytes.into());
        });
    }
    let test = mirroring(&source);
    for topic in ["format-0", "format-1"] {
        let (state, text) = await_problem(&test, topic);
        assert_eq!(state, TopicState::Stopped);
        await_end(&test, topic, 2);
        assert!(text.contains("at offset 2") && text.contains("MirrorMaker"), "{text}");
    }
    let (state, text) = await_problem(&test, "crc");
    assert_eq!(state, TopicState::Copying);
    await_end(&test, "crc", 2);
    assert!(text.contains("a wrong CRC at offset 2"), "{text}");

    let disk = test.stop();
    source.log("crc", |log| log.replace(2, &batch(&["intact"])));
    source.log("format-0", |log| log.start = 3);
    let test = start_on(disk, &source, None, &[]);
    await_copy(&test, &source, "crc");
    await_copy(&test, &source, "format-0");
    assert_eq!(problems(&test), [MirrorProblemKind::Stopped]);

    // No record is left that could show that the cause is gone.
    let disk = test.stop();
    source.log("format-1", |log| log.start = 4);
    let test = start_on(disk, &source, None, &[]);
    await_end(&test, "format-1", 4);
    assert_eq!(problems(&test), []);
}

#[test]
fn offsets_that_the_source_has_deleted_are_skipped_and_their_open_transactions_aborted() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| log.append(&transactional(7, 0, "a")));
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    source.log("topic", |log| {
        log.end_transaction(7, Commit);
        log.fill(10);
        log.start = 9;
    });
    await_copy(&test, &source, "topic");
    wait_until("the log start follows", || offset(&test, "topic", EARLIEST) == 9);
    assert_eq!(report(&test, "topic").partitions[0].open_transactions, 0);
    wait_until("they are counted", || test.metric("tidelog_mirror_missed_offsets_total") == 8.0);
    let missed = "The source has deleted records before they were copied: topic".to_owned();
    wait_until("they are reported", || differences(&test).contains(&missed));
}

#[test]
fn a_transaction_below_the_log_start_does_not_hold_the_stable_offset() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| [7, 8].map(|id| log.append(&transactional(id, 0, "a"))));
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    // The one deleted offset has room for only one of the two markers.
    source.log("topic", |log| {
        log.end_transaction(8, Commit);
        log.append(&transactional(7, 1, "b"));
        log.end_transaction(7, Commit);
        log.start = 3;
    });
    let open = |test: &BrokerTest| report(test, "topic").partitions[0].open_transactions;
    await_copy(&test, &source, "topic");
    wait_until("no transaction is open", || open(&test) == 0);
    let test = restart(test, &source);
    await_copy(&test, &source, "topic");
    assert_eq!(promote_planned(&test, None, false), None);
    assert_eq!(report(&test, "topic").partitions[0].cut_over_offset, Some(5));

    let test = restart(test, &source);
    await_end(&test, "topic", 5);
    // A fetch below the log start has no watermarks. An open transaction would hold the first at 3.
    let fetch = Fetch { topic: "topic", offset: 3, ..Fetch::default() };
    let fetched = partition_of(test.call(12, &fetch.request().with_isolation_level(1)));
    assert_eq!((open(&test), fetched.last_stable_offset, fetched.high_watermark), (0, 5, 5));
}

#[test]
fn a_source_that_responds_without_records_is_slow_and_has_lost_none() {
    let (test, source) = after_a_round();
    source.log("topic", |log| (log.is_slow, log.elections) = (true, 1));
    let (state, text) = await_problem(&test, "topic");
    assert_eq!(state, TopicState::Copying, "{text}");
    assert!(text.starts_with("the source responds without records"), "{text}");
    source.log("topic", |log| {
        log.is_slow = false;
        log.fill(1);
    });
    await_copy(&test, &source, "topic");
}

#[test]
fn a_stopped_partition_fetches_nothing_until_the_source_deletes_its_batch() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| {
        log.fill(2);
        let mut bytes = log.batches[&0].to_vec();
        bytes[16] = 1;
        log.batches.insert(0, bytes.into());
    });
    let test = mirroring(&source);
    assert_eq!(await_problem(&test, "topic").0, TopicState::Stopped);
    let (sent, lookups) = source.change(|cluster| (cluster.sent_bytes, cluster.start_lookups));
    // A cycle and the partition each look the start up once in 5 s.
    wait_until("the partition is checked", || source.change(|it| it.start_lookups) >= lookups + 3);
    assert_eq!(source.change(|cluster| cluster.sent_bytes), sent);
    source.log("topic", |log| log.start = 1);
    await_copy(&test, &source, "topic");
}
