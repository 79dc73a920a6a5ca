//! Tests how a Streams group gets its internal topics, and what the tools show meanwhile.

use serde_json::json;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    console::Console,
    external_programs::wait_until,
    groups::{await_coordinator, commit, group_coordinated_by},
    mirror::Commands,
    node::{Node, Options, STANDARD_AUTHORIZER},
    streams_member::{HeartbeatOutcome, StreamsMember},
    topics::NewTopic,
};

#[test]
fn internal_topics_are_created_with_the_members_rights_and_each_obstacle_is_shown() {
    let options = options()
        .set("auto.create.topics.enable", "false")
        .set("authorizer.class.name", STANDARD_AUTHORIZER)
        .set("allow.everyone.if.no.acl.found", "true")
        .expect_log("CONTROLLER is PLAINTEXT")
        .expect_log("cannot create the internal topics of a Streams group");
    let cluster = Cluster::start(3, options);
    let follower = cluster.follower();
    let (node, commands) = (&cluster[follower], Commands(cluster[follower].bootstrap()));
    let group = group_coordinated_by(&mut node.wire(), follower);
    let member = StreamsMember::new(&group, "input");
    let describe = format!("tidelog group describe {group}");
    let expect_obstacle = |text: &str| {
        let outcome = join_until(&member, node, |it| it.text.contains(text));
        commands.check(&describe, 0, text);
        commands.check("tidelog status -o json; true", 0, text);
        assert!(Console::of(node, &[]).get(&format!("groups/{group}")).1.contains(text));
        outcome
    };
    let outcome = expect_obstacle("input");
    assert_eq!(outcome.interval_ms, Some(5000), "the client waits only two intervals");

    let denial =
        format!("--user '*' --deny --operation create --cluster --topic {group}-changelog");
    commands.succeed(&[
        "tidelog acl add --user '*' --operation all --cluster --topic '*'",
        &format!("tidelog acl add {denial}"),
        "tidelog topic create input --partitions 2",
        "tidelog config set 'topic.policy=[*]\nretention.ms = ..1000' -y",
    ]);
    expect_obstacle("may not create");
    commands.succeed(&[&format!("tidelog acl delete {denial} -y")]);
    expect_obstacle("retention.ms");
    commands.succeed(&["tidelog config unset topic.policy -y"]);
    join_until(&member, node, |it| !it.text.contains("-changelog"));

    commands.check(&format!("tidelog topic describe {group}-changelog"), 0, "retention.ms");
    join_until(&member, node, |_| commands.check(&describe, 0, "").contains("0_0,0_1"));
    commands.check("tidelog group list", 0, "streams");
    commands.check(&format!("tidelog group delete {group} -y"), 1, "has 1 member");
    let shown = Console::of(node, &[]).json(&format!("groups/{group}"));
    assert_eq!(shown["members"][0]["active_tasks"], json!(["0_0", "0_1"]));
    assert_eq!(shown["partitions"][1]["member"], "m");
}

#[test]
fn only_a_join_raises_the_feature_and_the_group_keeps_its_offsets_and_lag() {
    const RAISED: &str = "streams.version";
    let node = Node::start(options());
    let commands = Commands(node.bootstrap());
    NewTopic::new("input", 1, 1).create(&node);
    await_coordinator(&mut node.wire(), "input");
    commands.succeed(&[
        "seq 5 | tidelog produce input",
        "tidelog group config app streams.num.standby.replicas=1",
    ]);
    wait_until("an offset is committed", CLUSTER_TIMEOUT, || {
        commit(&mut node.wire(), "app", "input", 2).unwrap() == 0
    });
    let member = StreamsMember::new("app", "input");
    let stray = StreamsMember { epoch: 5, ..member }.heartbeat(&mut node.wire()).unwrap();
    assert_ne!(stray.error_code, 0);
    let mut wire = node.wire();
    wire.send_frame(&[member.heartbeat_frame(), vec![0; 1 << 20]].concat()).unwrap();
    assert!(String::from_utf8_lossy(&wire.receive_frame().unwrap()).contains("Split the topology"));
    assert!(!node.log_text().contains(RAISED));

    assert_eq!(member.heartbeat(&mut wire).unwrap().error_code, 0);
    node.wait_for_log(RAISED);
    commands.check("tidelog group describe app", 0, "3 records behind, 1 member");
}

fn options() -> Options {
    Options::default()
        .set("offsets.topic.num.partitions", "3")
        .set("group.streams.initial.rebalance.delay.ms", "0")
}

fn join_until(
    member: &StreamsMember<'_>,
    node: &Node,
    condition: impl Fn(&HeartbeatOutcome) -> bool,
) -> HeartbeatOutcome {
    let (mut wire, mut last) = (node.wire(), None);
    wait_until("a heartbeat has the expected response", CLUSTER_TIMEOUT, || {
        let outcome = last.insert(member.heartbeat(&mut wire).expect("a response"));
        outcome.error_code == 0 && condition(outcome)
    });
    last.expect("a response")
}
