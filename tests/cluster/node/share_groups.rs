//! Tests the rules of share groups that stock clients can't provoke on demand, and their commands.

use std::{process::Command, thread::sleep, time::Duration};

use kafka_protocol::messages::{
    ShareFetchRequest, ShareFetchResponse,
    share_fetch_request::{AcknowledgementBatch, FetchPartition, FetchTopic},
};
use serde_json::Value;
use tidelog_tests::{
    external_programs::{on_path, python, run, tidelog, wait_until},
    groups::group_id,
    node::{NODE_TIMEOUT, Node, Options},
    wire::{Wire, text},
};
use uuid::Uuid;

const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const INVALID_RECORD_STATE: i16 = 121;
const SHARE_SESSION_LIMIT_REACHED: i16 = 133;

#[test]
fn a_closed_connection_releases_its_records_and_counts_the_delivery() {
    let node = queue(Options::default(), "share.record.lock.duration.ms=3600000", "a\n");
    for delivery in 1..=5 {
        assert_eq!(Session::open(&node, &format!("member-{delivery}")).fetch(), [(1, 1, delivery)]);
    }
    wait_until("the record is given up", NODE_TIMEOUT, || lag(&node) == 0);
    assert_eq!(node.metric(r#"tidelog_share_records_total{event="exhausted"}"#).unwrap(), 1.0);
}

#[test]
fn a_session_that_outlives_a_reset_reads_from_the_new_offset() {
    let node = queue(Options::default(), "share.delivery.count.limit=2", "a\n");
    let mut session = Session::open(&node, "a");
    session.fetch();
    assert_eq!(session.acknowledge(1, 1, ACCEPT), 0);
    command(&node, "group reset workers --topic jobs --to start --yes", "");
    assert_eq!(session.fetch(), [(0, 1, 1)]);
}

#[test]
fn a_slow_member_and_a_new_session_store_nothing_for_an_idle_partition() {
    let node = queue(Options::default(), "share.delivery.count.limit=2", "a\n");
    let mut session = Session::open(&node, "a");
    session.fetch();
    let stored = || command(&node, "consume __consumer_offsets -o json", "").lines().count();
    let before = stored();
    sleep(Duration::from_millis(1100)); // the pause in fetching is the input of this test
    for session in [&mut session, &mut Session::open(&node, "b")] {
        session.request.max_wait_ms = 100;
        assert_eq!(session.fetch(), []);
    }
    assert_eq!(session.acknowledge(1, 1, ACCEPT), 0);
    assert_eq!(stored(), before + 1);
}

#[test]
fn a_session_that_exceeds_the_memory_limit_is_refused_with_the_name_of_the_setting() {
    let node = Node::start(Options::default().set("share.memory.max.bytes", "65536"));
    command(&node, "topic create jobs --partitions 20", "");
    let Session { mut wire, topic_id, request } = Session::open(&node, "a");
    let partitions = (0..20).map(|index| FetchPartition::default().with_partition_index(index));
    let topic = FetchTopic::default().with_topic_id(topic_id).with_partitions(partitions.collect());
    let refused = wire.call(&request.with_topics(vec![topic]), 1).unwrap();
    assert_eq!(refused.error_code, SHARE_SESSION_LIMIT_REACHED);
    assert!(refused.error_message.unwrap().contains("share.memory.max.bytes"));
}

#[test]
fn a_release_completes_the_fetch_that_waits_for_the_record() {
    let node = queue(Options::default(), "share.delivery.count.limit=25", "a\n");
    let (mut holder, mut waiter) = (Session::open(&node, "a"), Session::open(&node, "b"));
    holder.fetch();
    for delivery in 2..20 {
        waiter.send(None, 500);
        assert_eq!(holder.acknowledge(1, 1, RELEASE), 0);
        assert_eq!(acquired(&waiter.receive()), [(1, 1, delivery)]);
        (holder, waiter) = (waiter, holder);
    }
}

#[test]
fn an_expired_lock_passes_the_record_to_another_member() {
    let node = queue(Options::default(), "share.record.lock.duration.ms=1000", "a\n");
    let (mut slow, mut other) = (Session::open(&node, "a"), Session::open(&node, "b"));
    assert_eq!([slow.fetch(), other.fetch()], [[(1, 1, 1)], [(1, 1, 2)]]);
    assert_eq!(slow.acknowledge(1, 1, ACCEPT), INVALID_RECORD_STATE);
}

#[test]
fn a_confirmed_acknowledgement_survives_a_power_loss() {
    let options = Options::default().power_loss().expect_torn_tails();
    let mut node = queue(options, "share.isolation.level=read_committed", "a\nb\nc\n");
    let mut session = Session::open(&node, "a");
    assert_eq!(session.fetch(), [(1, 3, 1)]);
    assert_eq!(session.acknowledge(2, 2, ACCEPT), 0);
    node.kill();
    node.restart();
    assert_eq!(lag(&node), 2);
    assert_eq!(Session::open(&node, "a").fetch(), [(1, 1, 1), (3, 3, 1)]);
}

#[test]
fn a_dead_letter_that_is_too_large_or_expands_too_much_has_only_its_headers() {
    let settings = "errors.deadletterqueue.topic.name=dlq.jobs \
                    errors.deadletterqueue.copy.record.enable=true";
    let options = Options::default().expect_torn_tails().expect_log("topic dlq.jobs is missing");
    let mut node = queue(options, settings, &format!("small\n{}\n", "x".repeat(5_000)));
    // The last record is small, but its batch exceeds 16 times the topic's later limit.
    let mut kcat = on_path("kcat");
    kcat.args(["-P", "-b", &node.bootstrap(), "-t", "jobs", "-z", "gzip", "-H"]);
    kcat.arg(format!("padding={}", "x".repeat(100_000)));
    run(kcat, "inflated\n");
    command(&node, "topic alter jobs -c max.message.bytes=6000 --yes", "");
    let mut session = Session::open(&node, "a");
    assert_eq!(session.fetch(), [(1, 3, 1)]);
    assert_eq!(session.acknowledge(1, 3, REJECT), 0);

    // The records wait for their topic, also across a restart.
    node.kill();
    node.restart();
    let settings = [("errors.deadletterqueue.group.enable", "true"), ("max.message.bytes", "2000")];
    assert_eq!(node.wire().create_topic("dlq.jobs", &settings).unwrap(), 0);
    let mut session = Session::open(&node, "a");
    session.send(None, 500);
    wait_until("the dead letters are written", NODE_TIMEOUT, || lag(&node) == 0);
    assert_eq!(command(&node, "consume dlq.jobs --null none", ""), "small\nnone\nnone\n");
    let letters = command(&node, "consume dlq.jobs -o json", "");
    assert_eq!(letters.matches("__dlq.errors.offset").count(), 3, "{letters}");
}

#[test]
fn read_committed_skips_aborted_records_and_markers_also_after_a_restart() {
    let options = Options::default().set("transaction.state.log.num.partitions", "1");
    let mut node = queue(options, "share.isolation.level=read_committed", "a\n");
    let mut producer = python("tests/clients/python/abort_and_commit.py");
    producer.args([&node.bootstrap(), "jobs"]);
    run(producer, "");
    let consume = "consume jobs --share-group workers --follow -n 2";
    assert_eq!(command(&node, consume, ""), "a\ncommitted\n");
    assert!(node.terminate().success());
    node.restart();
    command(&node, "group reset workers --topic jobs --to 1 --yes", "");
    assert_eq!(command(&node, consume, ""), "a\ncommitted\n");
}

#[test]
fn a_session_beyond_the_limit_is_refused_with_the_name_of_the_setting() {
    let options = Options::default().set("group.share.max.share.sessions", "1");
    let node = queue(options, "share.delivery.count.limit=2", "a\n");
    let (mut first, mut second) = (Session::open(&node, "a"), Session::open(&node, "b"));
    first.fetch();
    second.send(None, 0);
    let refused = second.receive();
    assert_eq!(refused.error_code, SHARE_SESSION_LIMIT_REACHED);
    assert!(refused.error_message.unwrap().contains("group.share.max.share.sessions"));
    drop(first);
    wait_until("all memory is returned", NODE_TIMEOUT, || {
        node.metric("tidelog_share_memory_bytes").unwrap() == 0.0
    });
}

#[test]
fn the_commands_take_exactly_the_requested_records_and_reset_the_group() {
    let node = queue(Options::default(), "share.delivery.count.limit=2", "a\nb\nc\nd\n");
    let settings = command(&node, "group config workers", "");
    let own = ["share.delivery.count.limit", "2", "group"];
    assert!(settings.lines().any(|line| line.split_whitespace().eq(own)), "{settings}");
    for expected in ["a\n", "b\n", "c\n"] {
        assert_eq!(command(&node, "consume jobs --share-group workers -n 1", ""), expected);
    }
    let series = r#"tidelog_group_lag_records{group="workers",partition="0",topic="jobs"}"#;
    wait_until("the lag is exported", NODE_TIMEOUT, || {
        node.metric(series).is_ok_and(|it| it == 1.0)
    });
    let listed: Value = serde_json::from_str(&command(&node, "group list -o json", "")).unwrap();
    assert_eq!((&listed[0]["type"], &listed[0]["lag"]), (&"share".into(), &1.into()));
    command(&node, "group reset workers --topic jobs --to 2 --yes", "");
    assert_eq!(command(&node, "consume jobs --share-group workers -n 3", ""), "b\nc\nd\n");
}

/// Starts a node whose share group has finished offset 0, and appends these lines after it.
fn queue(options: Options, settings: &str, lines: &str) -> Node {
    let node = Node::start(options.set("offsets.topic.num.partitions", "1"));
    assert_eq!(node.wire().create_topic("jobs", &[]).expect("a response"), 0);
    command(&node, "produce jobs", "first\n");
    command(&node, "group config workers share.auto.offset.reset=by_duration:P1D", "");
    assert_eq!(command(&node, "consume jobs --share-group workers --follow -n 1", ""), "first\n");
    command(&node, &format!("group config workers {settings}"), "");
    command(&node, "produce jobs", lines);
    node
}

fn command(node: &Node, arguments: &str, input: &str) -> String {
    let mut command = Command::new(tidelog());
    command.args(arguments.split(' ')).args(["-b", &node.bootstrap()]);
    run(command, input)
}

fn lag(node: &Node) -> Value {
    let described = command(node, "group describe workers -o json", "");
    serde_json::from_str::<Value>(&described).expect("JSON")[0]["lag"].take()
}

/// Returns the first offset, the last offset and the delivery count of each acquired range.
fn acquired(response: &ShareFetchResponse) -> Vec<(i64, i64, i16)> {
    let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
    let ranges = partitions.flat_map(|partition| &partition.acquired_records);
    ranges.map(|it| (it.first_offset, it.last_offset, it.delivery_count)).collect()
}

/// A share session on its own connection.
struct Session {
    wire: Wire,
    topic_id: Uuid,
    request: ShareFetchRequest,
}

impl Session {
    fn open(node: &Node, member_id: &str) -> Session {
        let mut wire = node.wire();
        let request = ShareFetchRequest::default()
            .with_group_id(Some(group_id("workers")))
            .with_member_id(Some(text(member_id)))
            .with_max_wait_ms(60_000);
        Session { topic_id: wire.topic_id("jobs").expect("a response"), wire, request }
    }

    fn fetch(&mut self) -> Vec<(i64, i64, i16)> {
        self.send(None, 500);
        acquired(&self.receive())
    }

    fn acknowledge(&mut self, first: i64, last: i64, kind: i8) -> i16 {
        let batch = AcknowledgementBatch::default().with_first_offset(first).with_last_offset(last);
        self.send(Some(batch.with_acknowledge_types(vec![kind])), 0);
        self.receive().responses[0].partitions[0].acknowledge_error_code
    }

    /// Sends a request. One for records waits for longer than the wire does for its response.
    fn send(&mut self, batch: Option<AcknowledgementBatch>, records_max: i32) {
        let partition =
            FetchPartition::default().with_acknowledgement_batches(Vec::from_iter(batch));
        let topic =
            FetchTopic::default().with_topic_id(self.topic_id).with_partitions(vec![partition]);
        let request = self.request.clone().with_topics(vec![topic]).with_max_records(records_max);
        let request =
            request.with_max_wait_ms(if records_max > 0 { self.request.max_wait_ms } else { 0 });
        self.wire.send(&request, 1).expect("a connection");
        self.request.share_session_epoch += 1;
    }

    fn receive(&mut self) -> ShareFetchResponse {
        self.wire.receive::<ShareFetchRequest>(1).expect("a response")
    }
}
