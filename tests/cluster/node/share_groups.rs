//! Tests the rules of share groups that stock clients can't provoke on demand, and their commands.

use std::{process::Command, thread::sleep, time::Duration};

use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ShareFetchRequest, ShareFetchResponse,
    share_fetch_request::{AcknowledgementBatch, FetchPartition, FetchTopic},
};
use serde_json::Value;
use tidelog_tests::{
    alter_configs::{ConfigResource, alter_request},
    batch::Batch,
    external_programs::{on_path, python, run, tidelog, wait_until},
    groups::{group_id, join_alone},
    node::{NODE_TIMEOUT, Node, Options, STANDARD_AUTHORIZER},
    ports,
    status::{wait_for_finding, wait_until_fixed},
    tiered_log::TieredLog,
    topics::NewTopic,
    wire::{Wire, text, topic_name},
};
use uuid::Uuid;

use crate::commands::everyday_commands::check_all;

const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
const GROUP_AUTHORIZATION_FAILED: i16 = 30;
const INVALID_CONFIG: i16 = 40;
const GROUP_ID_NOT_FOUND: i16 = 69;
const INVALID_RECORD_STATE: i16 = 121;
const SHARE_SESSION_LIMIT_REACHED: i16 = 133;
const DEAD_LETTERS: &str =
    "errors.deadletterqueue.topic.name=dlq.jobs errors.deadletterqueue.copy.record.enable=true";
const CREATE_DLQ: &str = "topic create dlq.jobs -c errors.deadletterqueue.group.enable=true";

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
fn a_share_groups_offsets_are_deleted_for_a_whole_topic() {
    check_all(
        &queue(Options::default(), "share.delivery.count.limit=2", "a\n"),
        &[
            ("group delete-offsets workers -t jobs -p 0 -y", 2, "leave out --partition"),
            ("group delete-offsets workers -t jobs -y", 0, "deleted 1 offset of group workers"),
            ("group delete-offsets workers -t jobs -y", 3, "no offset in topic jobs"),
        ],
    );
}

#[test]
fn the_list_of_topics_names_a_share_group() {
    let node = queue(Options::default(), "share.delivery.count.limit=2", "a\n");
    check_all(&node, &[("topic list jobs --long", 0, " workers\n")]);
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
fn a_user_with_too_many_partitions_gets_records_and_an_error_and_leaves_memory_to_others() {
    let (node, log_in) =
        queue_with_users(Options::default().set("share.memory.max.bytes", "65536"));
    command(&node, "topic create wide --partitions 20", "");
    command(&node, "produce wide --partition 0", "a\n");
    command(&node, "group reset workers --topic wide --to start --yes", "");
    wait_until_memory_is_returned(&node);
    let Session { mut wire, request, .. } = Session::over(log_in("ann"), "a");
    let partitions = (0..20).map(|index| FetchPartition::default().with_partition_index(index));
    let topic = FetchTopic::default().with_topic_id(wire.topic_id("wide").unwrap());
    let request = request.with_topics(vec![topic.with_partitions(partitions.collect())]);
    let response = wire.call(&request.with_max_records(1), 1).unwrap();
    assert_eq!(acquired(&response), [(0, 0, 1)]);
    let refused = response.responses[0].partitions.iter().find(|it| it.error_code != 0).unwrap();
    assert!(refused.error_message.as_ref().unwrap().contains("share.memory.max.bytes"));
    assert!(wait_for_finding(&flags(&node), "limit_reached").text.contains("share.memory"));
    assert_eq!(Session::over(log_in("bob"), "b").fetch(), [(1, 1, 1)]);
}

#[test]
fn one_user_cannot_take_all_sessions() {
    let (node, log_in) =
        queue_with_users(Options::default().set("group.share.max.share.sessions", "4"));
    let mut sessions = Vec::new();
    let codes = ["ann", "ann", "ann", "ann", "bob"].map(|user| {
        let mut session = Session::over(log_in(user), &sessions.len().to_string());
        session.send(None, 0);
        let code = session.receive().error_code;
        sessions.push(session);
        code
    });
    assert_eq!(codes, [0, 0, 0, SHARE_SESSION_LIMIT_REACHED, 0]);
    drop(sessions);
    wait_until_memory_is_returned(&node);
}

#[test]
fn a_reopened_session_keeps_its_locks_until_its_own_connection_closes() {
    let node = queue(Options::default(), "share.record.lock.duration.ms=3600000", "a\nb\n");
    let (mut first, mut second) = (Session::open(&node, "a"), Session::open(&node, "a"));
    assert_eq!(first.fetch(), [(1, 2, 1)]);
    second.send(None, 0);
    second.receive();
    drop(first);
    assert_eq!(second.acknowledge(1, 1, ACCEPT), 0);
    drop(second);
    assert_eq!(Session::open(&node, "b").fetch(), [(2, 2, 2)]);
}

#[test]
fn a_fetch_waits_for_its_minimum_size_or_its_timeout() {
    let node = queue(Options::default(), "share.delivery.count.limit=2", "a\n");
    let mut session = Session::open(&node, "a");
    session.request.min_bytes = 1000;
    session.send(None, 500);
    for _ in 0..2 {
        command(&node, "produce jobs", &format!("{}\n", "x".repeat(600)));
    }
    assert_eq!(acquired(&session.receive()), [(1, 3, 1)]);
    command(&node, "produce jobs", "b\n");
    session.request.max_wait_ms = 100;
    assert_eq!(session.fetch(), [(4, 4, 1)]);
}

#[test]
fn a_refused_migration_is_logged_with_its_reason() {
    let reason = "can't become a consumer group while it has members: a member's metadata";
    let node = queue(Options::default().expect_log(reason), "share.delivery.count.limit=2", "a\n");
    let mut wire = node.wire();
    join_alone(&mut wire, "classic", "jobs");
    let join = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id("classic"))
        .with_rebalance_timeout_ms(1000)
        .with_subscribed_topic_names(Some(vec![topic_name("jobs")]))
        .with_topic_partitions(Some(Vec::new()));
    assert_eq!(wire.call(&join, 0).unwrap().error_code, GROUP_ID_NOT_FOUND);
    node.wait_for_log(reason);
}

#[test]
fn dead_letters_obey_their_topics_limit_and_never_block_a_compacted_topic() {
    let node = queue(Options::default().set("message.max.bytes", "10000000"), DEAD_LETTERS, "a\n");
    command(
        &node,
        &format!("{CREATE_DLQ} -c max.message.bytes=2100000 -c cleanup.policy=compact"),
        "",
    );
    produce_keyed(&node, &[("fits", 2_000_000), ("large", 2_200_000)]);
    let (mut session, mut next) = (Session::open(&node, "a"), 1);
    while next <= 3 {
        next = session.fetch()[0].1 + 1;
    }
    assert_eq!(session.acknowledge(1, 3, REJECT), 0);
    assert_eq!(dead_letters(&node), ["jobs-0-1: 1", "fits: 2000000", "large: 0, omitted"]);
}

#[test]
fn an_offset_that_compaction_removed_gets_no_dead_letter() {
    let node = queue(Options::default().set("log.cleaner.backoff.ms", "20"), DEAD_LETTERS, "a\n");
    command(&node, CREATE_DLQ, "");
    produce_keyed(&node, &[("a", 1), ("b", 2), ("b", 3)]);
    let mut session = Session::open(&node, "a");
    assert_eq!(session.fetch(), [(1, 4, 1)]);
    let compacted = "-c cleanup.policy=compact -c segment.ms=100 -c max.compaction.lag.ms=100";
    command(&node, &format!("topic alter jobs {compacted} --yes"), "");
    wait_until("the batch is compacted", NODE_TIMEOUT, || {
        produce_keyed(&node, &[("later", 1)]);
        !command(&node, "consume jobs", "").lines().any(|value| value == "xx")
    });
    assert_eq!(session.acknowledge(2, 4, REJECT), 0);
    let written = r#"tidelog_share_records_total{event="dead_letter"}"#;
    wait_until("the dead letters are written", NODE_TIMEOUT, || {
        node.metric(written).unwrap() > 0.0
    });
    assert_eq!(command(&node, "consume dlq.jobs --null none", ""), "x\nxxx\n");
}

#[test]
fn retention_waits_at_the_first_unfinished_record_of_a_group_that_the_user_may_describe() {
    let options = Options::default()
        .set("authorizer.class.name", STANDARD_AUTHORIZER)
        .set("super.users", "User:ANONYMOUS")
        .set("log.retention.groups.min.free.percent", "0")
        .set("log.segment.bytes", "1024");
    let (node, log_in) = queue_with_users(options);
    command(&node, "acl add --user * --operation all --topic job --prefix", "");
    command(&node, "acl add --user ann --operation describe --group workers", "");
    for (user, code) in [("bob", GROUP_AUTHORIZATION_FAILED), ("ann", 0)] {
        let (mut wire, key) = (log_in(user), "retention.groups");
        assert_eq!(wire.create_topic("job", &[(key, "workers")]).unwrap(), code);
        let request = alter_request(ConfigResource::Topic("jobs"), key, Some("workers"));
        assert_eq!(wire.call(&request, 1).unwrap().responses[0].error_code, code);
    }
    (2..=4).for_each(|_| produce_keyed(&node, &[("a segment", 900)]));
    let mut session = Session::open(&node, "a");
    session.fetch();
    assert_eq!([session.acknowledge(1, 2, ACCEPT), session.acknowledge(4, 4, ACCEPT)], [0, 0]);
    command(&node, "topic alter jobs -c retention.ms=1 --yes", "");
    let start = || node.wire().list_offset("jobs", -2).unwrap().1;
    wait_until("finished records are deleted", NODE_TIMEOUT, || start() >= 3);
    assert_eq!(start(), 3);
}

#[test]
fn dead_letters_need_the_rights_of_the_user_that_set_them_up() {
    let options = Options::default()
        .set("authorizer.class.name", STANDARD_AUTHORIZER)
        .set("super.users", "User:ANONYMOUS")
        .expect_log("lacks Read on topic jobs");
    let (node, log_in) = queue_with_users(options);
    let set = |user, key: &str, value| {
        let key = format!("errors.deadletterqueue.{key}");
        let mut request = alter_request(ConfigResource::Topic("workers"), &key, value);
        request.resources[0].resource_type = 32; // a group
        log_in(user).call(&request, 1).unwrap().responses[0].error_code
    };
    command(&node, CREATE_DLQ, "");
    command(&node, "acl add --user * --operation AlterConfigs --group workers", "");
    command(&node, "acl add --user ann --operation write --topic dlq.jobs", "");
    command(&node, "acl add --principal Group:any --deny --operation all --topic *", "");
    for (user, key, value, code) in [
        ("bob", "topic.name", Some("dlq.jobs"), TOPIC_AUTHORIZATION_FAILED),
        ("ann", "topic.name", Some("dlq.jobs"), 0),
        ("bob", "copy.record.enable", Some(" TRUE "), TOPIC_AUTHORIZATION_FAILED),
        ("ann", "copy.record.enable", Some("true"), 0),
        ("ann", "owner", Some("127.0.0.1 User:ANONYMOUS"), INVALID_CONFIG),
        ("ann", "owner", None, INVALID_CONFIG),
    ] {
        assert_eq!(set(user, key, value), code, "{user} sets {key}");
    }
    let mut session = Session::open(&node, "a");
    session.fetch();
    assert_eq!(session.acknowledge(1, 1, REJECT), 0);
    let blocked = wait_for_finding(&flags(&node), "dead_letters_blocked");
    assert!(blocked.text.contains("lacks Read on topic jobs"), "{blocked:?}");
    assert_eq!(command(&node, "consume dlq.jobs", ""), "");
    // An owner without a password may be a member of any group.
    command(&node, "user delete ann --yes", "");
    command(&node, "acl add --user ann --operation read --topic jobs", "");
    wait_until("the Deny stops the dead letters", NODE_TIMEOUT, || {
        command(&node, "acl why -u ann", "").contains("Deny Group:any")
    });
    command(&node, "user create ann --generate", "");
    assert_eq!(dead_letters(&node), [": 1"]);
    wait_until_fixed(&flags(&node), "dead_letters_blocked");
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
    let options = Options::default().expect_torn_tails().expect_log("topic dlq.jobs is missing");
    let mut node = queue(options, DEAD_LETTERS, &format!("small\n{}\n", "x".repeat(5_000)));
    // The last record is small, but its batch exceeds 16 times the topic's later limit.
    let mut kcat = on_path("kcat");
    kcat.args(["-P", "-b", &node.bootstrap(), "-t", "jobs", "-z", "gzip", "-H"]);
    kcat.arg(format!("padding={}", "x".repeat(100_000)));
    run(kcat, "inflated\n");
    command(&node, "topic alter jobs -c max.message.bytes=6000 --yes", "");
    let mut session = Session::open(&node, "a");
    assert_eq!(session.fetch(), [(1, 3, 1)]);
    assert_eq!(session.acknowledge(1, 3, REJECT), 0);
    let blocked = wait_for_finding(&flags(&node), "dead_letters_blocked");
    assert!(blocked.text.contains("jobs-0: topic dlq.jobs is missing"), "{blocked:?}");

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
    assert_eq!(letters.matches("__dlq.errors.omitted").count(), 2, "{letters}");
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
    assert!(wait_for_finding(&flags(&node), "limit_reached").text.contains("max.share.sessions"));
    drop(first);
    wait_until_memory_is_returned(&node);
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

#[test]
fn a_start_by_duration_finds_its_record_in_the_remote_store() {
    let options = Options::default().quick_tiering().set("offsets.topic.num.partitions", "1");
    let node = Node::start(options);
    NewTopic::new("jobs", 1, 1).tiered().create(&node);
    let mut old = Batch::new(vec![b"old".to_vec()]);
    old.timestamp_ms -= 48 * 60 * 60_000;
    assert_eq!(node.wire().produce("jobs", old.encode().freeze()).expect("a response").0, 0);
    TieredLog::new("jobs").append_and_offload(&node, "recent", 1);
    command(&node, "group config workers share.auto.offset.reset=by_duration:P1D", "");
    let first = command(&node, "consume jobs --share-group workers --follow -n 1", "");
    assert_eq!(first.trim_end(), "recent 0");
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

/// Starts a queue with one record, and returns a function that logs `ann` or `bob` in.
fn queue_with_users(options: Options) -> (Node, impl Fn(&str) -> Wire) {
    let port = ports::free();
    let users =
        "SCRAM-SHA-256=[name=ann,password=hunter2] SCRAM-SHA-256=[name=bob,password=hunter2]";
    let options = options
        .listen(&format!("SASL_PLAINTEXT://127.0.0.1:{port}"))
        .set("sasl.enabled.mechanisms", "PLAIN")
        .env("KAFKA_SASL_SCRAM_INITIAL_USERS", users)
        .expect_log("SASL_PLAINTEXT");
    let log_in = move |user: &str| {
        let mut wire = Wire::connect(port).expect("a running node");
        wire.log_in(user, "hunter2").expect("a login");
        wire
    };
    (queue(options, "share.delivery.count.limit=2", "a\n"), log_in)
}

/// Appends one batch with these keys and value sizes.
fn produce_keyed(node: &Node, records: &[(&str, usize)]) {
    let (keys, values) =
        records.iter().map(|(key, size)| (key.as_bytes().to_vec(), vec![b'x'; *size])).unzip();
    let batch = Batch { keys, ..Batch::new(values) }.encode().freeze();
    assert_eq!(node.wire().produce("jobs", batch).expect("a response").0, 0);
}

/// Waits until all records are finished, and returns each dead letter's key and value size.
fn dead_letters(node: &Node) -> Vec<String> {
    wait_until("the dead letters are written", NODE_TIMEOUT, || lag(node) == 0);
    let describe = |line: &str| {
        let letter: Value = serde_json::from_str(line).expect("JSON");
        let (key, value) = (letter["key"].as_str().unwrap_or_default(), letter["value"].as_str());
        let omitted = if line.contains("__dlq.errors.omitted") { ", omitted" } else { "" };
        format!("{key}: {}{omitted}", value.expect("no tombstone").len())
    };
    command(node, "consume dlq.jobs -o json", "").lines().map(describe).collect()
}

fn wait_until_memory_is_returned(node: &Node) {
    wait_until("all memory is returned", NODE_TIMEOUT, || {
        node.metric("tidelog_share_memory_bytes").expect("a metric") == 0.0
    });
}

fn flags(node: &Node) -> String {
    format!("-b {}", node.bootstrap())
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
        Session::over(node.wire(), member_id)
    }

    fn over(mut wire: Wire, member_id: &str) -> Session {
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
