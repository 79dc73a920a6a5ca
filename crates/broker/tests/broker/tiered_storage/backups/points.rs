//! Tests of what a restore point has, and of what it costs.

use std::{collections::BTreeMap, thread};

use super::{super::memory_store::Availability, *};
use crate::{
    admin_apis::{delete_records, deleted, records_request},
    groups::{find_coordinator, wait_until_loaded},
    harness::is_pending,
    record_helpers::{batch, produce_request},
    three_broker_cluster::{start_three_nodes_with_store, voters},
    unread_records::{commit, recorded_offsets},
};

fn requests(test: &BrokerTest, action: &str) -> f64 {
    let families = test.registry.gather();
    let family = families.iter().filter(|it| it.name() == "tidelog_remote_requests_total");
    let series = family.flat_map(|family| family.get_metric());
    let series = series.filter(|metric| metric.get_label()[0].value() == action);
    series.map(|metric| metric.get_counter().get_value()).sum()
}

/// Returns the value of each key that has one.
fn values(test: &BrokerTest, topic: &str) -> BTreeMap<Bytes, Bytes> {
    let records = read(test, topic).1.into_iter();
    let last = BTreeMap::from_iter(records.map(|(_, key, value)| (key.expect("a key"), value)));
    last.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

#[test]
fn every_point_of_a_growing_and_shrinking_log_restores_the_log_of_its_time() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    let (mut end, mut points) = (0, Vec::new());
    for round in 0..40 {
        let count = [1, 1, 0, 1, 2, 1, 1, 1, 1, 1, 1, 30, 4][round % 13];
        write(&test, "topic", end..end + count);
        end += count;
        if round % 17 == 16 {
            assert_eq!(delete_records(&test, "topic", end - 3), (0, end - 3));
        }
        points.push((take_point(&test), read(&test, "topic")));
    }
    for (number, (point, expected)) in points.iter().enumerate().step_by(3) {
        let name = format!("restored-{number}");
        restore(&test, PointQuery { at_ms: Some(point.time_ms), ..topic_query("topic", &name) });
        assert_eq!(&read(&test, &name), expected, "{name}");
    }
    assert!(store.objects().keys().all(|key| !key.contains("/holds/")));
}

#[test]
fn a_log_that_starts_inside_a_batch_or_is_empty_keeps_its_offsets() {
    let (test, _store) = with_backups(&[]);
    for (topic, start) in [("inside", 4), ("empty", 6)] {
        test.create_topic(topic, 1, &[]);
        (0..2).for_each(|_| assert_eq!(produce(&test, topic, batch(&["a", "b", "c"])).0, 0));
        assert_eq!(delete_records(&test, topic, start), (0, start));
        delete_topic(&test, topic);
        restore(&test, topic_query(topic, topic));
        write(&test, topic, 6..7);
        assert_eq!(
            (read(&test, topic).0, offsets(&test, topic)),
            (start, Vec::from_iter(start..7))
        );
    }
}

/// Kafka Streams deletes the records of a repartition topic once it has committed their offsets.
#[test]
fn records_that_are_deleted_after_the_cut_are_in_the_point() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    take_point(&test);
    write(&test, "topic", 0..30);
    store.hold(Some(".pack"));
    let point = thread::scope(|scope| {
        let taking = scope.spawn(|| take_any_point(&test));
        wait_until("the upload begins", || store.has_held());
        write(&test, "topic", 30..31);
        let mut deletion = test.send(2, &records_request("topic", 31));
        assert!(is_pending(&mut deletion));
        assert_eq!(offset(&test, EARLIEST), 0);
        store.hold(None);
        assert_eq!(deleted(deletion), (0, 31));
        taking.join().expect("a point")
    });
    assert_eq!(point.failed, [""; 0]);
    let first = call(&test, &BackupRequest::List).expect("a report").prefixes.remove(0).points;
    let first = first.into_iter().find(|it| it.time_ms == point.time_ms).expect("the point");
    let mut reference =
        preview(&test, topic_query("topic", "restored")).expect("a point").reference;
    reference.name = first.name;
    call(&test, &BackupRequest::Restore(reference)).expect("a restore");
    assert_eq!((await_restore(&test), offsets(&test, "restored")), (None, Vec::from_iter(0..30)));
}

#[test]
fn a_named_group_loses_only_what_it_has_not_committed_when_the_cut_is_dropped() {
    let (test, store) = with_backups(&[("offsets.topic.num.partitions", "1")]);
    find_coordinator(&test);
    wait_until_loaded(&test);
    test.create_topic("topic", 1, &[("retention.groups", "group")]);
    take_point(&test);
    write(&test, "topic", 0..30);
    commit(&test, 10);
    store.hold(Some(".pack"));
    thread::scope(|scope| {
        scope.spawn(|| take_any_point(&test));
        wait_until("the upload begins", || store.has_held());
        let mut deletion = test.send(2, &records_request("topic", 20));
        assert!(is_pending(&mut deletion));
        // Another topic's trim passes the same queue, so the first one has had its attempt.
        test.create_topic("other", 1, &[("retention.groups", "group")]);
        write(&test, "other", 0..1);
        assert_eq!(delete_records(&test, "other", 1), (0, 1));
        commit(&test, 15);
        store.hold(None);
        assert_eq!(deleted(deletion), (0, 20));
    });
    let mut offsets = recorded_offsets(&test);
    offsets.sort_unstable();
    assert_eq!(offsets, [(0, 1), (15, 20)]);
}

#[test]
fn a_compacted_topic_returns_with_its_values_and_its_backup_shrinks_with_it() {
    let (test, _store) = with_backups(&[]);
    test.create_topic("topic", 1, COMPACTED);
    put(&test, "topic", "deleted", Some("value"));
    write(&test, "topic", 1..100);
    take_point(&test);
    put(&test, "topic", "deleted", None);
    wait_until("compaction removes the tombstone", || {
        test.advance_ms(1000);
        put(&test, "topic", "key", Some(&"value".repeat(40)));
        take_point(&test);
        read(&test, "topic").1.iter().all(|record| record.1.as_deref() == Some(b"key"))
    });
    let expected = values(&test, "topic");
    assert_eq!(Vec::from_iter(expected.keys()), ["key"]);
    for _ in 0..3 {
        (0..100).for_each(|_| _ = put(&test, "topic", "key", Some(&"value".repeat(40))));
        take_point(&test);
    }
    // A pass leaves an empty batch for each segment, and only new records start the pass that
    // merges those.
    wait_until("the copy is replaced", || {
        put(&test, "topic", "key", Some(&"value".repeat(40)));
        take_point(&test).bytes < 10_000
    });
    restore(&test, topic_query("topic", "restored"));
    assert_eq!(values(&test, "restored"), expected);
}

/// After a restart, the leader no longer keeps tombstones for the backup.
#[test]
fn a_tombstone_that_the_backup_has_missed_revives_no_key() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, COMPACTED);
    put(&test, "topic", "deleted", Some("value"));
    (0..60).for_each(|key| _ = put(&test, "topic", &key.to_string(), Some(&"value".repeat(40))));
    take_point(&test);
    store.set(Availability::Down);
    let test = start(remote_parts(&store), test.stop(), BACKUPS);
    put(&test, "topic", "deleted", None);
    wait_until("compaction removes the tombstone", || {
        test.advance_ms(1000);
        put(&test, "topic", "key", Some(&"value".repeat(40)));
        read(&test, "topic").1.iter().all(|record| record.1.as_deref() != Some(b"deleted"))
    });
    store.set(Availability::Up);
    wait_until("the store is back", || call(&test, &BackupRequest::Create { after: None }).is_ok());
    take_point(&test);
    restore(&test, topic_query("topic", "restored"));
    assert_eq!(values(&test, "restored"), values(&test, "topic"));
}

#[test]
fn enabling_tiering_revives_no_deleted_record_and_ending_backups_keeps_the_remote_log() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &REMOTE_ONLY[2..]);
    fill(&test, 0..30);
    take_point(&test);
    assert_eq!(delete_records(&test, "topic", 20), (0, 20));
    set_topic_config(&test, &REMOTE_ONLY[..2]);
    fill(&test, 30..40);
    await_remote_only(&test, 40);
    assert_eq!(offsets(&test, "topic"), Vec::from_iter(20..40));
    let prefix = take_point(&test).reference.prefix;
    restore(&test, topic_query("topic", "restored"));
    assert_eq!(read(&test, "restored"), read(&test, "topic"));

    assert_eq!(test.set_on_all_brokers("backup.enable", "false"), 0);
    shorten_retention(&test);
    wait_until("the backups expire", || {
        store.objects().keys().all(|key| !key.contains("/backups/") && !key.contains("/packs/"))
    });
    await_sweep(&store, &prefix);
    let test = restart(test, &store);
    for topic in ["topic", "restored"] {
        assert_eq!(offsets(&test, topic), Vec::from_iter(20..40), "{topic}");
    }
}

#[test]
fn the_requests_for_a_point_do_not_grow_with_quiet_partitions() {
    let is_full = std::env::var("TIDELOG_TEST_SIZE").is_ok_and(|size| size == "full");
    let (partitions, store) = (if is_full { 10_000 } else { 200 }, MemoryStore::default());
    let remote = RemoteParts { sizes: Sizes::default(), ..remote_parts(&store) };
    let test = start(remote, MemFileSystem::new(), BACKUPS);
    test.create_topic("topic", partitions, &[]);
    take_point(&test);
    let counts = || ["write", "read"].map(|action| requests(&test, action));
    for round in 0..10 {
        let batches = Vec::from_iter((0..partitions).map(|index| (index, batch(&["record"]))));
        test.call(12, &produce_request("topic", -1, &batches));
        let (before, points) = (counts(), store.keys("").len());
        let point = take_point(&test);
        let [writes, reads] = [0, 1].map(|action| counts()[action] - before[action]);
        let attempts = (store.keys("").len() - points) as f64 / 2.0;
        eprintln!("round {round}: {writes} writes and {reads} reads for {} bytes", point.bytes);
        assert_eq!(point.bytes, (round + 1) * partitions as u64 * batch(&["record"]).len() as u64);
        assert!(
            writes < 10.0 && reads < 10.0 * attempts.max(1.0),
            "{writes} writes, {reads} reads"
        );
    }
}

#[test]
fn a_point_without_a_leader_is_partial_names_the_partition_and_keeps_its_earlier_cut() {
    let store = MemoryStore::default();
    let settings = [SETTINGS, BACKUPS, &[("default.replication.factor", "1")]].concat();
    let nodes = start_three_nodes_with_store(&settings, Some(remote_parts(&store)));
    wait_until("all are registered", || nodes[0].test.metadata(12).brokers.len() == 3);
    wait_until("all vote", || voters(&nodes[0]) == 3);
    nodes[0].test.create_topic("topic", 1, &[("min.insync.replicas", "1")]);
    let leader = nodes[0].test.metadata(12).topics[0].partitions[0].leader_id.0;
    let (lost, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.id == leader);
    write(&lost[0].test, "topic", 0..3);
    let test = &others[0].test;
    let complete = take_point(test);
    write(&lost[0].test, "topic", 3..5);
    lost[0].kill();
    others.iter().for_each(|node| node.test.jump_ms(1000));
    let expected = ["topic-0 ends at offset 3: the partition had no leader"];
    wait_until("a point names the partition", || {
        let taken = call(test, &BackupRequest::Create { after: None });
        taken.is_ok_and(|report| report.point.is_some_and(|point| point.failed == expected))
    });
    let newest = preview(test, topic_query("topic", "restored")).expect("a point");
    assert_eq!(newest.failed, expected);
    assert_eq!(newest.previous_complete_ms, Some(complete.time_ms));
    let before = PointQuery { at_ms: Some(i64::MAX), ..topic_query("topic", "restored") };
    assert_eq!(preview(test, before).expect("a point").failed_count, 0);
}

#[test]
fn an_outage_shows_in_the_report_and_delays_no_write() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    take_point(&test);
    let age = || report(&test).backups.and_then(|backups| backups.age).map(|age| age.as_secs());
    assert_eq!((age(), report(&test).problems), (Some(0), vec![]));
    store.set(Availability::Down);
    let (code, message) =
        call(&test, &BackupRequest::Create { after: None }).expect_err("no store");
    assert!(
        code == ErrorCode::KafkaStorageError && message.contains("the store is down"),
        "{message}"
    );
    write(&test, "topic", 0..3);
    test.jump_ms(4 * 3_600_000);
    test.broker.refresh_metrics();
    assert_eq!((age(), test.metric("tidelog_backup_age_seconds")), (Some(14_400), 14_400.0));
    let kinds = || Vec::from_iter(report(&test).problems.iter().map(|problem| problem.kind));
    assert!(kinds().contains(&ProblemKind::BackupsLagging), "{:?}", kinds());
    store.set(Availability::Up);
    wait_until("the backups catch up", || age() == Some(0));
    assert!(!kinds().contains(&ProblemKind::BackupsLagging));
}

#[test]
fn a_cluster_without_backups_says_how_to_turn_them_on_and_leaves_the_store_alone() {
    let store = MemoryStore::default();
    let test = start(remote_parts(&store), MemFileSystem::new(), &[]);
    test.create_topic("topic", 1, &[]);
    let (_, message) =
        call(&test, &BackupRequest::Create { after: None }).expect_err("they are off");
    assert!(message.contains("backup.enable=true"), "{message}");
    assert_eq!(delete(&test, "topic"), 0);
    assert_eq!((report(&test).backups, store.keys("")), (None, vec![]));
    assert_eq!(test.set_on_all_brokers("backup.enable", "true"), 0);
    wait_until("the first point", || !store.keys(".complete").is_empty());
}

#[test]
fn a_point_that_waits_for_the_copy_quota_ends_in_time_and_the_next_one_continues_it() {
    const QUOTA: &str = "remote.log.manager.copy.max.bytes.per.second";
    // A node may upload for three quarters of an epoch, which then lasts two seconds.
    let (test, _store) = with_backups(&[("backup.retention.ms", "8000")]);
    assert_eq!(test.set_on_all_brokers(QUOTA, "1"), 0);
    test.create_topic("topic", 1, &[]);
    write(&test, "topic", 0..100);
    wait_until("a point is catching up", || {
        let report = call(&test, &BackupRequest::Create { after: None }).expect("a report");
        report.point.is_some_and(|point| point.is_catching_up)
    });
    assert_eq!(test.set_on_all_brokers(QUOTA, "1000000000"), 0);
    assert_eq!(test.set_on_all_brokers("backup.retention.ms", "3600000"), 0);
    take_point(&test);
    restore(&test, topic_query("topic", "restored"));
    assert_eq!(read(&test, "restored"), read(&test, "topic"));
}

#[test]
fn a_time_chooses_no_later_point_that_was_taken_while_the_clock_was_behind() {
    let (test, _store) = with_backups(&[]);
    let [wanted, _, behind, _] = [60_000, 60_000, -3_600_000, 3_660_000].map(|jump_ms| {
        test.jump_ms(jump_ms);
        take_point(&test).time_ms
    });
    let query = PointQuery { at_ms: Some(wanted + 1000), ..PointQuery::default() };
    let chosen = preview(&test, query).expect("a point");
    assert_eq!(chosen.time_ms, wanted);
    assert!(chosen.notes[0].contains(&format!("--at @{behind}")), "{:?}", chosen.notes);
}

#[test]
fn a_deleted_topic_is_found_after_backups_were_off_and_after_a_damaged_point() {
    let (test, store) = with_backups(&[]);
    for topic in ["before", "while-off"] {
        test.create_topic(topic, 1, &[]);
        write(&test, topic, 0..3);
    }
    delete_topic(&test, "before");
    take_point(&test);
    assert_eq!(test.set_on_all_brokers("backup.enable", "false"), 0);
    wait_until("backups are off", || report(&test).backups.is_none());
    delete_topic(&test, "while-off");
    assert_eq!(test.set_on_all_brokers("backup.enable", "true"), 0);
    let newest = take_point(&test).reference;
    store.objects().insert(format!("{}/backups/{}", newest.prefix, newest.name), Bytes::new());
    take_point(&test);
    for topic in ["before", "while-off"] {
        restore(&test, topic_query(topic, topic));
        assert_eq!(offsets(&test, topic), [0, 1, 2], "{topic}");
    }
}
