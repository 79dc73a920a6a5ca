//! Tests of Fetch: readable records, long polls, leader epochs and reply memory.

use std::time::{Duration, Instant};

use tidelog_net::{Handled, Reply, ReplyReservation};
use tidelog_protocol::kafka_protocol::messages::FetchRequest;

use crate::{
    harness::{BrokerTest, REPLY_BYTES_MAX, is_pending},
    record_helpers::{Fetch, batch, batches, fetched, produce},
};

#[test]
fn a_long_poll_completes_when_a_record_arrives() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let mut waiting = Fetch { max_wait_ms: 10_000, ..Fetch::default() }.send(&test);
    assert!(is_pending(&mut waiting));
    assert_eq!(produce(&test, "topic", batch(&["a"])), (0, 0));
    assert_eq!(batches(&fetched(waiting)), [(0, 1)]);
}

#[test]
fn a_long_poll_waits_for_min_bytes_or_its_deadline() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let bytes = batch(&["a"]).len() as i32;
    let wanted = Fetch { max_wait_ms: 10_000, min_bytes: 2 * bytes, ..Fetch::default() };
    let mut waiting = wanted.send(&test);
    produce(&test, "topic", batch(&["a"]));
    assert!(is_pending(&mut waiting), "one batch is not enough");
    produce(&test, "topic", batch(&["b"]));
    assert_eq!(batches(&fetched(waiting)), [(0, 1), (1, 1)]);

    let started = Instant::now();
    let impatient = Fetch { max_wait_ms: 50, min_bytes: 3 * bytes, ..Fetch::default() };
    assert_eq!(batches(&impatient.call(&test)), [(0, 1), (1, 1)], "what is there is the answer");
    assert!(started.elapsed() >= Duration::from_millis(50));
}

#[test]
fn a_fetch_of_two_partitions_adds_up_what_both_have() {
    let test = BrokerTest::new();
    test.create_topic("one", 1, &[]);
    test.create_topic("two", 1, &[]);
    let bytes = batch(&["a"]).len() as i32;
    let wanted =
        |topic| Fetch { topic, max_wait_ms: 10_000, min_bytes: 2 * bytes, ..Fetch::default() };
    let mut request = wanted("one").request();
    request.topics.append(&mut wanted("two").request().topics);
    let mut waiting = test.send(12, &request);
    produce(&test, "one", batch(&["a"]));
    assert!(is_pending(&mut waiting));
    produce(&test, "two", batch(&["b"]));
    let frame = crate::harness::resolve(waiting).expect("stays").expect("a response");
    let response = crate::harness::decode::<FetchRequest>(12, frame);
    let found: Vec<_> = response.responses.iter().map(|t| batches(&t.partitions[0])).collect();
    assert_eq!(found, [[(0, 1)], [(0, 1)]]);
}

#[test]
fn the_first_batch_comes_whole_and_the_next_ones_only_if_they_fit() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    for value in ["a", "b", "c"] {
        produce(&test, "topic", batch(&[value]));
    }
    let bytes = batch(&["a"]).len() as i32;
    for (max_bytes, expected) in
        [(1, &[(0, 1)][..]), (bytes, &[(0, 1)]), (2 * bytes, &[(0, 1), (1, 1)])]
    {
        let found = Fetch { max_bytes, ..Fetch::default() }.call(&test);
        assert_eq!(batches(&found), expected, "{max_bytes}");
        assert_eq!((found.high_watermark, found.last_stable_offset), (3, 3));
    }
}

#[test]
fn a_fetch_may_start_inside_a_batch() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    produce(&test, "topic", batch(&["a", "b", "c"]));
    produce(&test, "topic", batch(&["d"]));
    let found = Fetch { offset: 2, ..Fetch::default() }.call(&test);
    assert_eq!(batches(&found), [(0, 3), (3, 1)]);
}

#[test]
fn an_offset_outside_the_log_is_out_of_range() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    produce(&test, "topic", batch(&["a"]));
    for (offset, code) in [(0, 0), (1, 0), (2, 1), (-1, 1), (i64::MAX, 1)] {
        let found = Fetch { offset, ..Fetch::default() }.call(&test);
        assert_eq!(found.error_code, code, "{offset}");
    }
}

#[test]
fn a_client_in_another_leader_epoch_gets_a_fenced_or_unknown_epoch_error() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let test = test.restart();
    let current = test.leader_epoch("topic");
    assert!(current > 0, "a start is a new leader epoch");
    for (leader_epoch, code) in [(current, 0), (-1, 0), (current - 1, 74), (current + 1, 75)] {
        let found = Fetch { leader_epoch, ..Fetch::default() }.call(&test);
        assert_eq!(found.error_code, code, "{leader_epoch}");
    }
}

#[test]
fn a_client_with_a_diverged_log_gets_the_diverging_epoch() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    produce(&test, "topic", batch(&["a", "b"]));
    let test = test.restart();
    produce(&test, "topic", batch(&["c"]));
    let agrees = Fetch { offset: 2, last_fetched_epoch: 0, ..Fetch::default() }.call(&test);
    assert_eq!(batches(&agrees), [(2, 1)]);
    let diverged = Fetch { offset: 3, last_fetched_epoch: 0, ..Fetch::default() }.call(&test);
    let end = (diverged.diverging_epoch.epoch, diverged.diverging_epoch.end_offset);
    assert_eq!((end, batches(&diverged)), ((0, 2), vec![]));
    let past_the_end = Fetch { offset: 9, last_fetched_epoch: 0, ..Fetch::default() }.call(&test);
    assert_eq!((past_the_end.error_code, past_the_end.diverging_epoch.end_offset), (0, 2));
    let without_epoch = Fetch { offset: 2, last_fetched_epoch: -5, ..Fetch::default() }.call(&test);
    assert_eq!((without_epoch.error_code, batches(&without_epoch)), (0, vec![(2, 1)]));
}

#[test]
fn a_partition_named_twice_is_fetched_once() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let mut request = Fetch::default().request();
    request.topics.push(request.topics[0].clone());
    let response = test.call(12, &request);
    let codes: Vec<_> = response.responses.iter().map(|t| t.partitions[0].error_code).collect();
    assert_eq!(codes, [0, 42]);
}

/// Sends one fetch for two topics. `both` decodes each topic's error code and batches.
fn fetch_both(test: &BrokerTest, max_wait_ms: i32, topics: [&str; 2]) -> Handled {
    let [one, two] = topics.map(|topic| Fetch { topic, max_wait_ms, ..Fetch::default() }.request());
    let topics = [one.topics.clone(), two.topics].concat();
    test.send(12, &one.with_topics(topics))
}

fn both(handled: Handled) -> Vec<(i16, Vec<(i64, i32)>)> {
    let frame = crate::harness::resolve(handled).expect("stays").expect("a response");
    let response = crate::harness::decode::<FetchRequest>(12, frame);
    let partitions = response.responses.iter().map(|topic| &topic.partitions[0]);
    partitions.map(|data| (data.error_code, batches(data))).collect()
}

#[test]
fn an_unknown_topic_does_not_end_a_long_poll_of_other_topics() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let mut waiting = fetch_both(&test, 10_000, ["gone", "topic"]);
    assert!(is_pending(&mut waiting));
    produce(&test, "topic", batch(&["a"]));
    assert_eq!(both(waiting), [(3, vec![]), (0, vec![(0, 1)])]);

    test.create_topic("quiet", 1, &[]);
    let started = Instant::now();
    let waited = both(fetch_both(&test, 50, ["gone", "quiet"]));
    assert_eq!(waited, [(3, vec![]), (0, vec![])], "it is told in the end");
    assert!(started.elapsed() >= Duration::from_millis(50));

    // With Kafka there is nothing to wait for. A fetch that waits fails the test.
    assert_eq!(both(fetch_both(&test, i32::MAX, ["gone", "too"])), [(3, vec![]), (3, vec![])]);
}

#[test]
fn deleting_a_topic_ends_its_long_polls() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let mut waiting = Fetch { max_wait_ms: 10_000, ..Fetch::default() }.send(&test);
    assert!(is_pending(&mut waiting));
    crate::topics::delete(&test, "topic");
    assert_eq!(fetched(waiting).error_code, 6);
    assert_eq!(Fetch::default().call(&test).error_code, 3);

    ["one", "two"].iter().for_each(|topic| _ = test.create_topic(topic, 1, &[]));
    let mut waiting = fetch_both(&test, 10_000, ["one", "two"]);
    assert!(is_pending(&mut waiting));
    crate::topics::delete(&test, "one");
    assert_eq!(both(waiting), [(6, vec![]), (0, vec![])]);
    assert!(is_pending(&mut fetch_both(&test, 10_000, ["one", "two"])), "it was told");
}

#[test]
fn records_evicted_from_memory_are_read_from_disk() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[("segment.bytes", "100000")]);
    let value = "x".repeat(10_000);
    for offset in 0..40 {
        assert_eq!(produce(&test, "topic", batch(&[&value])), (0, offset));
    }
    let test = test.restart(); // a clean stop leaves everything in segments
    let mut next = 0;
    while next < 40 {
        let found = Fetch { offset: next, max_bytes: 50_000, ..Fetch::default() }.call(&test);
        assert_eq!(found.error_code, 0);
        for (base_offset, count) in batches(&found) {
            assert_eq!((base_offset, count), (next, 1));
            next += 1;
        }
    }
}

#[test]
fn only_the_next_fetch_of_a_connection_reads_from_disk() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    produce(&test, "topic", batch(&["a"]));
    // After a restart, no record is in memory.
    let test = test.restart();
    let mut pipelined: Vec<_> = (0..150).map(|_| Fetch::default().send(&test)).collect();
    assert!(pipelined.iter().all(|handled| matches!(handled, Handled::Reply(Reply::Pending(_)))));
    assert_eq!(test.replies.used(), 0, "what is not its turn holds nothing");
    let mut next = pipelined.remove(0);
    assert!(!is_pending(&mut next) || test.replies.used() > 0, "room comes before the disk");
    drop(next);
    assert_eq!(test.replies.used(), 0);
    for handled in pipelined {
        assert_eq!(batches(&fetched(handled)), [(0, 1)]);
    }
    assert_eq!(test.replies.used(), 0);
}

#[test]
fn a_fetch_waits_for_reply_memory_and_returns_nothing_if_none_is_freed() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    produce(&test, "topic", batch(&[&"x".repeat(100_000)]));
    let mut full = ReplyReservation::new(&test.replies, 2);
    full.resize(REPLY_BYTES_MAX);
    for max_wait_ms in [0, 50] {
        let found = Fetch { max_wait_ms, ..Fetch::default() }.call(&test);
        assert_eq!((found.error_code, found.high_watermark, batches(&found)), (0, 1, vec![]));
    }
    let mut waiting = Fetch { max_wait_ms: 10_000, ..Fetch::default() }.send(&test);
    assert!(is_pending(&mut waiting));
    drop(full);
    assert_eq!(batches(&fetched(waiting)), [(0, 1)]);
}

#[test]
fn a_long_poll_completes_immediately_when_the_broker_stops() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let mut waiting = Fetch { max_wait_ms: i32::MAX, ..Fetch::default() }.send(&test);
    let Handled::Reply(Reply::Pending(pending)) = &mut waiting else { panic!("nothing is there") };
    let deadline = pending.deadline().expect("nobody waits for ever");
    assert!(deadline <= Instant::now() + Duration::from_secs(60), "capped");
    pending.on_shutdown();
    assert_eq!(batches(&fetched(waiting)), []);
}
