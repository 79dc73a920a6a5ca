//! Tests that the commands and the console say why a group rebalances.

use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, JoinGroupRequest, SyncGroupRequest, TopicName,
    join_group_request::JoinGroupRequestProtocol, sync_group_request::SyncGroupRequestAssignment,
};
use serde_json::json;
use tidelog_tests::{
    console::{Console, column},
    external_programs::wait_until,
    groups::{await_coordinator, group_id, join_alone, leave},
    node::{NODE_TIMEOUT, Node, Options},
    status::{succeed, wait_for_finding, wait_for_findings, wait_until_fixed},
};

fn start() -> (Node, String) {
    start_with(Options::default())
}

fn start_with(options: Options) -> (Node, String) {
    let node = Node::start(options.set("group.initial.rebalance.delay.ms", "0"));
    let flags = format!("-b {}", node.bootstrap());
    succeed(&format!("tidelog topic create orders {flags}"));
    await_coordinator(&mut node.wire(), "orders");
    (node, flags)
}

#[test]
fn describe_and_the_console_name_the_members_that_caused_the_last_rebalances() {
    let (node, flags) = start();
    let mut wire = node.wire();
    let member = join_alone(&mut wire, "billing", "orders");
    leave(&mut wire, "billing", member.clone());

    let text = succeed(&format!("tidelog group describe billing {flags}"));
    let (_, listed) = text.split_once("last rebalances:\n").expect("a list of rebalances");
    for (line, cause) in listed.lines().zip([": member left, ", ": member joined, "]) {
        assert!(line.contains(cause) && line.ends_with(" at 127.0.0.1"), "{text}");
    }
    let console = Console::of(&node, &[]);
    let rows = console.json("groups/billing")["rebalances"].take();
    assert_eq!(column(&rows, "/cause"), ["member_left", "member_joined"]);
    assert_eq!(column(&rows, "/member"), vec![json!(member.as_str()); 2]);
    assert!(console.get("groups/billing").1.contains("member_left"));
}

#[test]
fn a_pattern_that_outgrows_its_record_is_reported() {
    let (node, flags) = start_with(Options::default().expect_log("cannot add new topics"));
    let mut wire = node.wire();
    let mut heartbeat = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id("logs"))
        .with_member_id("member".into())
        .with_rebalance_timeout_ms(300_000)
        .with_subscribed_topic_regex(Some("log.*".into()))
        .with_topic_partitions(Some(Vec::new()));
    wait_until("the member has joined", NODE_TIMEOUT, || {
        heartbeat.member_epoch = wire.call(&heartbeat, 1).expect("a response").member_epoch;
        heartbeat.member_epoch > 0
    });
    heartbeat.subscribed_topic_regex = None; // a member sends it only when it changes
    let change = "__consumer_offsets -c max.message.bytes=2000";
    succeed(&format!("tidelog topic alter {change} --yes {flags}"));
    for number in 0..10 {
        let name = format!("{}{number}", "log".repeat(80));
        assert_eq!(wire.create_topic(&name, &[]).expect("a response"), 0);
    }
    wait_for_findings(&flags, |all| {
        assert_eq!(node.wire().call(&heartbeat, 1).expect("a response").error_code, 0);
        all.iter().any(|finding| finding.text.contains("size of a pattern"))
    });
}

#[test]
fn a_request_that_exceeds_the_limit_of_its_api_is_reported() {
    let (node, flags) = start_with(Options::default().expect_log("request that is too large"));
    let heartbeat = ConsumerGroupHeartbeatRequest::default()
        .with_subscribed_topic_names(Some(vec![TopicName("a".repeat(200).into()); 6000]));
    assert!(node.wire().call(&heartbeat, 1).is_err());
    assert!(wait_for_finding(&flags, "limit_reached").text.contains("size of a request"));
}

#[test]
fn a_group_whose_record_is_too_large_is_named_until_the_limit_is_raised() {
    let (node, flags) = start();
    let mut wire = node.wire();
    let protocol = JoinGroupRequestProtocol::default()
        .with_name("range".into())
        .with_metadata(vec![0; 600_000].into());
    let mut join = JoinGroupRequest::default()
        .with_group_id(group_id("ingest"))
        .with_session_timeout_ms(300_000)
        .with_rebalance_timeout_ms(300_000)
        .with_protocol_type("consumer".into())
        .with_protocols(vec![protocol]);
    let mut becomes_stable = || {
        let joined = wire.call(&join, 3).expect("a response");
        assert_eq!(joined.error_code, 0);
        join.member_id = joined.member_id.clone();
        let assignment = SyncGroupRequestAssignment::default()
            .with_member_id(joined.member_id.clone())
            .with_assignment(vec![0; 600_000].into());
        let sync = SyncGroupRequest::default()
            .with_group_id(group_id("ingest"))
            .with_generation_id(joined.generation_id)
            .with_member_id(joined.member_id)
            .with_assignments(vec![assignment]);
        wire.call(&sync, 2).expect("a response").error_code == 0
    };
    assert!(!becomes_stable());

    let finding = wait_for_finding(&flags, "group_too_large");
    assert!(finding.text.contains("group ingest"), "{finding:?}");
    finding.run_quoted("tidelog topic alter", &format!("--yes {flags}"));
    wait_until("the group is stable", NODE_TIMEOUT, &mut becomes_stable);
    wait_until_fixed(&flags, "group_too_large");
}
