//! Tests request handling on one connection: response order, waiting fetches and `acks=0`.

use std::time::{Duration, Instant};

use kafka_protocol::messages::{ApiVersionsRequest, ProduceRequest};
use tidelog_testkit::check_speed;
use tidelog_tests::{
    batch::Batch,
    external_programs::wait_until,
    node::{NODE_TIMEOUT, Node, Options},
    wire::{encode, fetch_request, produce_request},
};

#[test]
fn responses_to_pipelined_requests_come_in_order() {
    let node = Node::start(Options::default());
    let mut wire = node.wire();
    assert_eq!(wire.create_topic("queue", &[]).expect("a response"), 0);
    const REQUESTS: i32 = 300;
    for number in 0..REQUESTS {
        // Mix slow requests that wait for the disk with fast ones that wait for nothing.
        let frame = match number % 3 {
            0 => encode(&produce("queue", b"x", -1), 9, number),
            1 => encode(&ApiVersionsRequest::default(), 0, number),
            _ => encode(&fetch_request("queue", 0, 1_000), 11, number),
        };
        wire.send_frame(&frame).expect("sent");
    }
    for number in 0..REQUESTS {
        let response = wire.receive_frame().expect("a response");
        assert_eq!(response[..4], number.to_be_bytes(), "answers come in order");
    }
    let (_, end) = wire.list_offset("queue", -1).expect("a response");
    assert_eq!(end, i64::from(REQUESTS / 3));
}

#[test]
fn a_waiting_fetch_is_woken_by_a_record_and_by_its_deadline() {
    let node = Node::start(Options::default());
    let mut reader = node.wire();
    let mut writer = node.wire();
    assert_eq!(writer.create_topic("woken", &[]).expect("a response"), 0);
    let wait = |ms| fetch_request("woken", 0, 1_000).with_max_wait_ms(ms).with_min_bytes(1);

    let sent_at = Instant::now();
    reader.call(&wait(300), 11).expect("an empty answer");
    let waited = sent_at.elapsed();
    assert!(waited >= Duration::from_millis(290), "answered after {waited:?}");
    check_speed("a fetch that waits for 300 ms", waited, Duration::from_secs(5));

    // The read times out long before this deadline, so only the record can end the wait.
    reader.send_frame(&encode(&wait(60_000), 11, 9)).expect("sent");
    let sent_at = Instant::now();
    writer.call(&produce("woken", b"hello", -1), 9).expect("a response");
    reader.receive_frame().expect("a response");
    check_speed("waking the fetch", sent_at.elapsed(), Duration::from_secs(5));
}

#[test]
fn acks_0_gets_no_response_and_an_error_closes_the_connection() {
    let node = Node::start(Options::default());
    let mut wire = node.wire();
    assert_eq!(wire.create_topic("unasked", &[]).expect("a response"), 0);
    for number in 0..10 {
        wire.send_frame(&encode(&produce("unasked", b"x", 0), 9, number)).expect("sent");
    }
    // The next response on this connection belongs to the next request that expects one.
    assert_eq!(wire.produce("unasked", batch(b"y")).expect("a response"), (0, 10));

    let mut lost = node.wire();
    lost.send_frame(&encode(&produce("no-such-topic", b"x", 0), 9, 1)).expect("sent");
    assert!(lost.receive_frame().is_err(), "closed, because there is no other way to say it");
    wire.api_versions().expect("others are served");
}

#[test]
fn a_resumed_node_drops_the_writes_of_closed_connections_except_with_acks_0() {
    let mut node = Node::start(Options::default());
    let (mut accepted, mut open) = (node.wire(), node.wire());
    assert_eq!(accepted.create_topic("left", &[]).expect("a response"), 0);
    open.api_versions().expect("a response");
    node.pause();
    let in_accept_queue = node.wire();
    for mut closed in [accepted, in_accept_queue] {
        for acks in [-1, 1, 0] {
            closed.send_one_way(&produce("left", b"x", acks), 9).expect("sent");
        }
    }
    std::thread::sleep(Duration::from_secs(1)); // the pause
    node.resume();
    let records = || node.metric("tidelog_produce_records_total").expect("metrics");
    wait_until("the records with acks=0 are appended", NODE_TIMEOUT, || records() >= 2.0);
    assert_eq!(open.produce("left", batch(b"y")).expect("a response"), (0, 2));
    assert_eq!(node.metric("tidelog_produce_abandoned_requests_total").expect("metrics"), 4.0);
}

#[test]
fn a_node_without_a_pause_keeps_the_writes_of_closed_connections() {
    let node = Node::start(Options::default());
    assert_eq!(node.wire().create_topic("left", &[]).expect("a response"), 0);
    let metric = |name| node.metric(name).expect("metrics");
    let (mut sent, mut kept) = (0.0, 0.0);
    // A slow start counts as a pause.
    wait_until("twenty writes in a row are kept", NODE_TIMEOUT, || {
        for _ in 0..20 {
            node.wire().send_one_way(&produce("left", b"x", 1), 9).expect("sent");
        }
        let kept_before = kept;
        sent += 20.0;
        wait_until("all writes are handled", NODE_TIMEOUT, || {
            kept = metric("tidelog_produce_records_total");
            kept + metric("tidelog_produce_abandoned_requests_total") >= sent
        });
        kept - kept_before >= 20.0
    });
}

fn produce(topic: &str, value: &[u8], acks: i16) -> ProduceRequest {
    produce_request(topic, batch(value), acks)
}

fn batch(value: &[u8]) -> bytes::Bytes {
    Batch::new(vec![value.to_vec()]).encode().freeze()
}
