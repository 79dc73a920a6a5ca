//! Tests that no API reveals records that are appended but not yet synced.

use tidelog_net::ReplyReservation;
use tidelog_protocol::{
    batch::builder::BatchBuilder, kafka_protocol::messages::DescribeProducersRequest,
};

use crate::{
    acks_wait_for_sync::{send_held, with_held_syncs},
    admin_apis::{
        delete_records, deleted, producers_in, producers_request, records_request, size_bytes,
    },
    harness::{NOW_MS, decode, expire, is_pending, resolve},
    list_offsets::{epoch_end, list},
    record_helpers::{
        Fetch, batch, batches, fetched, idempotent, partition_of, produce_request, produced,
    },
};

#[test]
fn a_fetch_ends_at_the_last_synced_record() {
    let test = with_held_syncs();
    let sent = send_held(&test, -1);
    for isolation_level in [0, 1] {
        for (offset, found) in [(0, &[(0, 1)][..]), (1, &[])] {
            let wanted = Fetch { offset, ..Fetch::default() }.request();
            let data = partition_of(test.call(12, &wanted.with_isolation_level(isolation_level)));
            let ends = (data.high_watermark, data.last_stable_offset);
            assert_eq!((data.error_code, ends), (0, (1, 1)), "{isolation_level} {offset}");
            assert_eq!(batches(&data), found, "{isolation_level} {offset}");
        }
    }
    test.syncs.release();
    assert_eq!(produced(sent), (0, 1));
    assert_eq!(batches(&Fetch::default().call(&test)), [(0, 1), (1, 1)]);
}

#[test]
fn a_long_poll_counts_no_bytes_that_are_not_synced() {
    let test = with_held_syncs();
    let more_than_one = batch(&["synced"]).len() as i32 + 1;
    let poll = |(offset, min_bytes)| {
        Fetch { offset, min_bytes, max_wait_ms: 10_000, ..Fetch::default() }.send(&test)
    };
    let polls = [(1, 1), (0, more_than_one)];
    let before = polls.map(poll);
    let sent = send_held(&test, -1);
    let mut waiting: Vec<_> = before.into_iter().chain(polls.map(poll)).collect();
    assert!(waiting.iter_mut().all(is_pending));
    test.syncs.release();
    let found: Vec<_> = waiting.into_iter().map(|poll| batches(&fetched(poll))).collect();
    let (next, both) = (vec![(1, 1)], vec![(0, 1), (1, 1)]);
    assert_eq!(found, [next.clone(), both.clone(), next, both]);
    assert_eq!(produced(sent), (0, 1));
}

#[test]
fn a_lookup_finds_no_record_before_its_sync() {
    let test = with_held_syncs();
    let mut later = BatchBuilder::new(NOW_MS + 5);
    later.push(NOW_MS + 5, None, None);
    let sent = test.send(9, &produce_request("topic", -1, &[(0, later.build())]));
    test.syncs.until_held();
    let lookups = [-1, -2, -3, NOW_MS, NOW_MS + 1];
    let found = |isolation_level| {
        lookups.map(|timestamp| {
            let answer = list(&test, 7, isolation_level, &[timestamp]).remove(0);
            assert_eq!(answer.error_code, 0);
            (answer.offset, answer.timestamp)
        })
    };
    for isolation_level in [0, 1] {
        let expected = [(1, -1), (0, -1), (0, NOW_MS), (0, NOW_MS), (-1, -1)];
        assert_eq!(found(isolation_level), expected, "{isolation_level}");
    }
    test.syncs.release();
    assert_eq!(produced(sent), (0, 1));
    let latest = (1, NOW_MS + 5);
    assert_eq!(found(0), [(2, -1), (0, -1), latest, (0, NOW_MS), latest]);
}

#[test]
fn a_leader_epoch_ends_at_its_last_synced_record() {
    let test = with_held_syncs();
    let current = test.leader_epoch("topic");
    let sent = send_held(&test, -1);
    assert_eq!(epoch_end(&test, current, current), (0, current, 1));
    test.syncs.release();
    assert_eq!(produced(sent), (0, 1));
    assert_eq!(epoch_end(&test, current, current), (0, current, 2));
}

#[test]
fn producers_are_described_once_what_they_wrote_is_synced() {
    let test = with_held_syncs();
    let describe = || test.send(0, &producers_request("topic"));
    let response = |handled| resolve(handled).expect("the connection stays").expect("a response");
    let producers = |frame| producers_in(decode::<DescribeProducersRequest>(0, frame));
    assert_eq!(producers(response(describe())), (0, vec![]), "what is synced is told at once");
    let records = idempotent(1000, 0, 0, &["a", "b"]);
    let sent = test.send(9, &produce_request("topic", -1, &[(0, records)]));
    test.syncs.until_held();
    let mut pending = describe();
    assert!(is_pending(&mut pending));
    assert_eq!(producers(expire(describe())), (7, vec![]));
    test.syncs.release();
    assert_eq!(producers(response(pending)), (0, vec![(1000, 0, 1, NOW_MS)]));
    assert_eq!(produced(sent), (0, 1));
}

#[test]
fn describe_producers_reserves_memory_only_when_it_is_next_on_its_connection() {
    let test = with_held_syncs();
    let describe = || test.send(0, &producers_request("topic"));
    let records = idempotent(1000, 0, 0, &["a", "b"]);
    let sent = test.send(9, &produce_request("topic", -1, &[(0, records)]));
    test.syncs.until_held();
    let [mut first, mut second] = [describe(), describe()];
    assert_eq!(test.replies.used(), 0, "they are asked for and nothing more");
    assert!(is_pending(&mut first) && test.replies.used() > 0, "what waits is counted");
    drop(first);
    assert_eq!(test.replies.used(), 0);

    let mut full = ReplyReservation::new(&test.replies, 2);
    full.resize(1 << 40);
    assert!(is_pending(&mut second));
    assert_eq!(test.replies.used(), 1 << 40, "it waits for room without any");
    drop(full);
    test.syncs.release();
    assert_eq!(produced(sent), (0, 1));
    let response = resolve(second).expect("the connection stays").expect("a response");
    let producers = producers_in(decode::<DescribeProducersRequest>(0, response));
    assert_eq!(producers, (0, vec![(1000, 0, 1, NOW_MS)]));
}

#[test]
fn a_partitions_size_counts_only_synced_records() {
    let test = with_held_syncs();
    let [synced, more] = ["synced", "held"].map(|value| batch(&[value]).len() as i64);
    let first = send_held(&test, -1);
    let second = send_held(&test, -1);
    assert_eq!(size_bytes(&test, "topic"), synced);
    test.syncs.release_one();
    assert_eq!(produced(first), (0, 1));
    test.syncs.until_held();
    assert_eq!(size_bytes(&test, "topic"), synced + more);
    test.syncs.release();
    assert_eq!(produced(second), (0, 2));
    assert_eq!(size_bytes(&test, "topic"), synced + 2 * more);
}

#[test]
fn records_are_not_deleted_before_their_sync() {
    let test = with_held_syncs();
    let sent = send_held(&test, -1);
    assert_eq!(delete_records(&test, "topic", 2), (1, -1));
    let all = test.send(2, &records_request("topic", -1));
    test.syncs.release();
    assert_eq!((deleted(all), produced(sent)), ((0, 1), (0, 1)));
    assert_eq!(batches(&Fetch { offset: 1, ..Fetch::default() }.call(&test)), [(1, 1)]);
}
