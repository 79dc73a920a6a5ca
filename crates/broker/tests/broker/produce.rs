//! Tests of Produce: accepted batches, rejected batches and their errors, and duplicates.

use std::mem;

use bytes::Bytes;
use tidelog_net::request_handler_trait::CloseReason;
use tidelog_protocol::kafka_protocol::messages::InitProducerIdRequest;

use crate::{
    harness::{BrokerTest, NOW_MS, encode, resolve},
    record_helpers::{
        Fetch, batch, batches, first, idempotent, produce, produce_request, produced,
    },
};

#[test]
fn batches_follow_one_another_whatever_the_acks() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    for (acks, values, base_offset) in [(-1, &["a"][..], 0), (1, &["b", "c"], 1), (-1, &["d"], 3)] {
        let response = test.call(9, &produce_request("topic", acks, &[(0, batch(values))]));
        let answer = first(&response);
        assert_eq!((answer.error_code, answer.base_offset), (0, base_offset), "acks={acks}");
        assert_eq!((answer.log_append_time_ms, answer.log_start_offset), (-1, 0));
    }
    assert_eq!(batches(&Fetch::default().call(&test)), [(0, 1), (1, 2), (3, 1)]);
}

#[test]
fn acks_0_is_silent_and_an_error_closes_the_connection() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let accepted = test.send(9, &produce_request("topic", 0, &[(0, batch(&["a"]))]));
    assert_eq!(resolve(accepted), Ok(None));
    let rejected = test.send(9, &produce_request("topic", 0, &[(7, batch(&["a"]))]));
    assert_eq!(resolve(rejected), Err(CloseReason::ProduceFailed));
    assert_eq!(produce(&test, "topic", batch(&["b"])), (0, 1));
}

#[test]
fn a_failed_partition_does_not_affect_the_others() {
    let test = BrokerTest::new();
    test.create_topic("topic", 2, &[]);
    let parts = [(0, batch(&["a"])), (5, batch(&["b"])), (1, batch(&["c"]))];
    let response = test.call(9, &produce_request("topic", -1, &parts));
    let results = &response.responses[0].partition_responses;
    let results: Vec<_> = results.iter().map(|a| (a.index, a.error_code, a.base_offset)).collect();
    assert_eq!(results, [(0, 0, 0), (5, 3, -1), (1, 0, 0)]);
}

#[test]
fn a_cached_batch_keeps_its_request_in_memory_only_if_it_fills_it() {
    let test = BrokerTest::new();
    test.create_topic("topic", 2, &[]);
    for (value_bytes, is_kept) in
        [(&[100][..], true), (&[3000], true), (&[1500, 1500], false), (&[500, 1000], false)]
    {
        let batches = value_bytes.iter().map(|bytes| batch(&[&"x".repeat(*bytes)]));
        let batches: Vec<(i32, Bytes)> = (0..).zip(batches).collect();
        let frame = encode(9, &produce_request("topic", -1, &batches));
        assert_eq!(produced(test.send_frame(frame.clone())).0, 0);
        assert_eq!(!frame.is_unique(), is_kept, "{value_bytes:?}");
    }
}

#[test]
fn an_invalid_batch_is_rejected_with_a_specific_error() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[("max.message.bytes", "200")]);
    let mut flipped = batch(&["flipped"]).to_vec();
    flipped[70] ^= 1;
    let two = [batch(&["one"]), batch(&["two"])].concat();
    for (what, records, code) in [
        ("too large", batch(&["x".repeat(200).as_str()]), 10),
        ("flipped bit", Bytes::from(flipped), 2),
        ("two batches", Bytes::from(two), 87),
        ("no batch", Bytes::new(), 87),
    ] {
        let response = test.call(9, &produce_request("topic", -1, &[(0, records)]));
        let answer = first(&response);
        assert_eq!((answer.error_code, answer.base_offset), (code, -1), "{what}");
        assert!(answer.error_message.is_some(), "{what}");
    }
    assert_eq!(produce(&test, "missing", batch(&["a"])), (3, -1));
    let response = test.call(9, &produce_request("topic", 2, &[(0, batch(&["a"]))]));
    assert_eq!(first(&response).error_code, 21);
    assert_eq!(produce(&test, "topic", batch(&["first"])), (0, 0));
}

#[test]
fn a_topic_may_use_log_append_time() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[("message.timestamp.type", "LogAppendTime")]);
    test.advance_ms(5);
    let response = test.call(9, &produce_request("topic", -1, &[(0, batch(&["a"]))]));
    assert_eq!(first(&response).log_append_time_ms, NOW_MS + 5);
    assert_eq!(batches(&Fetch::default().call(&test)), [(0, 1)]);
}

#[test]
fn a_batch_sent_twice_is_stored_once_and_gets_the_same_response() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let request = InitProducerIdRequest::default().with_transactional_id(None);
    let id = test.call(4, &request).producer_id.0;
    assert_ne!(test.call(4, &request).producer_id.0, id);
    let send = |epoch, sequence, values: &[&str]| {
        produce(&test, "topic", idempotent(id, epoch, sequence, values))
    };
    assert_eq!(send(0, 0, &["a", "b"]), (0, 0));
    assert_eq!(send(0, 2, &["c"]), (0, 2));
    assert_eq!(send(0, 0, &["a", "b"]), (0, 0), "a duplicate has its original's offset");
    assert_eq!(send(0, 2, &["c"]), (0, 2));
    assert_eq!(send(0, 4, &["e"]).0, 45, "a batch is missing in between");
    assert_eq!(send(1, 0, &["d"]), (0, 3), "a newer epoch starts at 0");
    assert_eq!(send(0, 3, &["d"]), (47, -1), "the older epoch is fenced");
    assert_eq!(batches(&Fetch::default().call(&test)), [(0, 2), (2, 1), (3, 1)]);
}

#[test]
fn batches_after_a_rejected_one_are_not_appended_before_it() {
    let test = BrokerTest::with(&[("auto.create.topics.enable", "false")]);
    let send = |sequence| produce(&test, "late", idempotent(1000, 0, sequence, &["value"]));
    assert_eq!(send(0), (3, -1), "there is no such topic");
    test.create_topic("late", 1, &[]);
    assert_eq!([send(1), send(2)], [(3, -1); 2], "they were on their way");
    assert_eq!([0, 1, 2].map(send), [(0, 0), (0, 1), (0, 2)]);
}

#[test]
fn a_producer_that_continued_on_another_connection_is_accepted_again() {
    let mut test = BrokerTest::with(&[("auto.create.topics.enable", "false")]);
    let send = |test: &BrokerTest, sequence| {
        produce(test, "moving", idempotent(1000, 0, sequence, &["value"]))
    };
    assert_eq!(send(&test, 0), (3, -1), "there is no such topic");
    test.create_topic("moving", 1, &[]);
    let first = mem::take(&mut test.connection_state);
    assert_eq!([0, 1, 2].map(|sequence| send(&test, sequence)), [(0, 0), (0, 1), (0, 2)]);
    test.connection_state = first;
    assert_eq!(send(&test, 2), (0, 2), "it is there");
    assert_eq!(send(&test, 3), (0, 3), "nothing is missing before it");
}

#[test]
fn a_new_rejection_replaces_an_older_one_of_the_same_producer() {
    let test = BrokerTest::with(&[("auto.create.topics.enable", "false")]);
    let send = |sequence| produce(&test, "late", idempotent(1000, 0, sequence, &["value"]));
    assert_eq!([0, 5, 6, 7, 8].map(send), [(3, -1); 5], "there is no such topic");
    test.create_topic("late", 1, &[]);
    assert_eq!(send(9), (3, -1), "what came before it was refused a moment ago");
    assert_eq!([5, 6, 7, 8, 9].map(send), [0, 1, 2, 3, 4].map(|offset| (0, offset)));
}

#[test]
fn a_producer_id_without_an_epoch_is_rejected() {
    let test = BrokerTest::new();
    let half = InitProducerIdRequest::default().with_transactional_id(None);
    assert_eq!(test.call(4, &half.with_producer_id(5.into())).error_code, 42);
}

#[test]
fn many_partitions_are_appended_by_one_request() {
    let test = BrokerTest::new();
    test.create_topic("topic", 50, &[]);
    let parts: Vec<_> = (0..50).map(|index| (index, batch(&["value"]))).collect();
    for base_offset in 0..3 {
        let response = test.call(9, &produce_request("topic", -1, &parts));
        for answer in &response.responses[0].partition_responses {
            assert_eq!((answer.error_code, answer.base_offset), (0, base_offset));
        }
    }
}

#[test]
fn producers_of_one_partition_do_not_mix_their_batches() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let acked: Vec<i64> = std::thread::scope(|scope| {
        let producer = || {
            (0..100).map(|_| produce(&test, "topic", batch(&["a", "b", "c"])).1).collect::<Vec<_>>()
        };
        let producers: Vec<_> = (0..4).map(|_| scope.spawn(producer)).collect();
        producers.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
    });
    let mut sorted = acked.clone();
    sorted.sort_unstable();
    let expected: Vec<i64> = (0..400).map(|batch| batch * 3).collect();
    assert_eq!(sorted, expected);
}
