//! Tests a Streams group's internal topics, limits and restore, and what the tools show.

use serde_json::{Value, json};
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
use tidelog_types::ErrorCode;

#[test]
fn internal_topics_are_created_with_the_members_rights_and_each_obstacle_is_shown() {
    let options = options()
        .set("auto.create.topics.enable", "false")
        .set("authorizer.class.name", STANDARD_AUTHORIZER)
        .set("allow.everyone.if.no.acl.found", "true")
        .set("cluster.plaintext.allowed", "true")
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
        commands.wait_for("tidelog status -o json", |it| it.contains(text));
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

    let describe_changelog = format!("tidelog topic describe {group}-changelog");
    commands.wait_for(&describe_changelog, |it| it.contains("retention.ms"));
    join_until(&member, node, |_| commands.check(&describe, 0, "").contains("0_0,0_1"));
    commands.check("tidelog group list", 0, "streams");
    commands.check(&format!("tidelog group delete {group} -y"), 1, "has 1 member");
    let shown = Console::of(node, &[]).json(&format!("groups/{group}"));
    assert_eq!(shown["members"][0]["active_tasks"], json!(["0_0", "0_1"]));
    assert_eq!(shown["partitions"][1]["member"], "m");
}

#[test]
fn invalid_heartbeats_are_refused_and_a_new_group_keeps_its_offsets_and_lag() {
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
    let mut invalid = member.heartbeat_frame();
    let subtopology_id = invalid.iter().position(|byte| *byte == b'0').unwrap();
    invalid[subtopology_id - 6] = 0xff; // the topology's epoch
    wire.send_frame(&invalid).unwrap();
    assert!(String::from_utf8_lossy(&wire.receive_frame().unwrap()).contains("epoch is negative"));

    assert_eq!(member.heartbeat(&mut wire).unwrap().error_code, 0);
    commands.check("tidelog group describe app", 0, "3 records behind, 1 member");
}

#[test]
fn the_settings_of_a_group_stay_within_the_brokers_limits() {
    let node = Node::start(options().set("group.streams.max.standby.replicas", "3"));
    for (setting, status, text) in [
        ("num.standby.replicas=3", 0, ""),
        ("num.standby.replicas=4", 1, "equal to 3"),
        ("session.timeout.ms=5999", 1, "6000 to 1800000"),
        ("session.timeout.ms=6000", 0, ""),
        ("heartbeat.interval.ms=6000", 1, "must be greater"),
        ("task.offset.interval.ms=999", 1, "equal to 1000"),
        ("task.offset.interval.ms=1000", 0, ""),
        ("assignor.name=other", 1, "sticky"),
    ] {
        let line = format!("tidelog group config app streams.{setting}");
        Commands(node.bootstrap()).check(&line, status, text);
    }
}

#[test]
fn new_groups_are_refused_at_the_memory_limit_while_a_member_rejoins() {
    let node = Node::start(
        options().set("group.memory.max.bytes", "1048576").expect_log("group.memory.max.bytes"),
    );
    NewTopic::new("other", 1, 1).create(&node);
    await_coordinator(&mut node.wire(), "other");
    let (first, mut wire) = (StreamsMember::new("first", "input"), node.wire());
    join_until(&first, &node, |_| true);
    let is_refused = (0..1000).any(|number| {
        let outcome = StreamsMember::new(&number.to_string(), "input").heartbeat(&mut wire);
        outcome.unwrap().error_code == ErrorCode::CoordinatorNotAvailable.code()
    });
    assert!(is_refused);
    node.wait_for_log("raise group.memory.max.bytes");
    assert_eq!(first.heartbeat(&mut wire).unwrap().error_code, 0);
}

#[test]
fn a_restored_group_has_its_offsets_and_settings_and_takes_its_members_back() {
    let store = tempfile::tempdir().unwrap();
    let url = format!("file://{}", store.path().display());
    let [old, new] = [(); 2].map(|()| Node::start(options().set("remote.storage.url", &url)));
    let (member, commands) = (StreamsMember::new("app", "input"), Commands(old.bootstrap()));
    NewTopic::new("input", 1, 1).create(&old);
    await_coordinator(&mut old.wire(), "input");
    commands.succeed(&["seq 5 | tidelog produce input"]);
    wait_until("an offset is committed", CLUSTER_TIMEOUT, || {
        commit(&mut old.wire(), "app", "input", 2).unwrap() == 0
    });
    join_until(&member, &old, |it| !it.text.contains("-changelog"));
    commands.succeed(&[
        "tidelog group config app streams.session.timeout.ms=54321",
        "tidelog config set backup.enable=true --yes",
        "tidelog backup create",
    ]);
    let points: Value = commands.check("tidelog backup list -o json", 0, "").parse().unwrap();

    let commands = Commands(new.bootstrap());
    commands.succeed(&[&format!("tidelog backup restore --from {} --yes", points[0]["prefix"])]);
    commands.check("tidelog group config app -o json", 0, "54321");
    assert!(!join_until(&member, &new, |_| true).text.contains("-changelog"));
    commands.check("tidelog group describe app", 0, "3 records behind, 1 member");
}

#[test]
fn a_reset_moves_a_repartition_topic_only_if_it_is_named() {
    let node = Node::start(options());
    for topic in ["input", "rekeyed"] {
        NewTopic::new(topic, 1, 1).create(&node);
        await_coordinator(&mut node.wire(), topic);
        wait_until("an offset is committed", CLUSTER_TIMEOUT, || {
            commit(&mut node.wire(), "app", topic, 2).unwrap() == 0
        });
    }
    let member = StreamsMember::new("app", "input");
    join_until(&StreamsMember { repartition: Some("rekeyed"), ..member }, &node, |_| true);
    let commands = Commands(node.bootstrap());
    let reset = "tidelog group reset app --running --to start --dry-run";
    assert!(!commands.check(reset, 0, "input").contains("rekeyed"));
    commands.check(&format!("{reset} --topic rekeyed"), 0, "rekeyed");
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
