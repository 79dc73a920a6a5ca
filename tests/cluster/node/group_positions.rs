//! Tests where a group starts in new partitions, `group reset --running`, and who sees its losses.

use bytes::BytesMut;
use kafka_protocol::messages::{
    ConsumerProtocolSubscription, JoinGroupRequest, OffsetFetchRequest, SyncGroupRequest,
    join_group_request::JoinGroupRequestProtocol,
};
use kafka_protocol::protocol::Encodable;
use tidelog_tests::{
    console::Console,
    external_programs::wait_until,
    groups::{commit, commit_request, committed, group_id, join_alone, leave},
    mirror::{Commands, SourceFiles},
    node::{NODE_TIMEOUT, Node, Options, STANDARD_AUTHORIZER},
    status::wait_for_finding,
    wire::text,
};

use crate::commands::everyday_commands::run;

#[test]
fn an_added_partition_starts_at_its_log_start_also_after_a_restore() {
    let node = Node::start(Options::default());
    run(
        &node,
        "tidelog topic create t -p 2; tidelog group config kafka consumer.read.from.start=none
         for g in g kafka; do tidelog group reset $g --create -t t -p 0 --to end --yes; done
         tidelog topic alter t -p 3 --yes; seq 9 | tidelog produce t -p 2
         tidelog topic trim t -p 2 --before 4 --yes",
    );
    let offsets = |group| {
        let request =
            OffsetFetchRequest::default().with_group_id(group_id(group)).with_topics(None);
        let topic = node.wire().call(&request, 7).expect("a response").topics.remove(0);
        Vec::from_iter(topic.partitions.iter().map(|it| (it.partition_index, it.committed_offset)))
    };
    let expected = [vec![(0, 0), (2, 4)], vec![(0, 0)]];
    assert_eq!(["g", "kafka"].map(offsets), expected);
    assert!(run(&node, "tidelog group describe g").contains("5 records behind"));
    run(&node, "tidelog config set backup.enable=true --yes; tidelog backup create");
    run(&node, "tidelog topic delete t --yes; tidelog topic restore t --yes");
    assert_eq!(["g", "kafka"].map(offsets), expected);
}

#[test]
fn a_group_that_has_begun_reads_an_empty_partition_and_a_new_topic_from_their_start() {
    let mut node = Node::start(Options::default().set("group.initial.rebalance.delay.ms", "0"));
    run(
        &node,
        "tidelog topic create quiet; for t in read old; do seq 3 | tidelog produce $t --create; done
         tidelog group config kafka consumer.read.from.start=none
         for g in g kafka; do tidelog group reset $g --create -t read --to end --yes; done",
    );
    for group in ["g", "kafka"] {
        // The periodic search may find `quiet` empty before the member's fetch does.
        let offsets = fetch_as_member(&node, group, &["read", "old", "quiet"]);
        assert!(offsets == [3, -1, -1] || (group == "g" && offsets == [3, -1, 0]), "{offsets:?}");
    }
    run(&node, "seq 3 | tidelog produce quiet; seq 3 | tidelog produce new --create");
    node.kill();
    node.restart();
    run(&node, "tidelog group describe g kafka");
    assert_eq!(committed(&mut node.wire(), "g", "new"), Some(-1), "no member subscribes to it");
    let topics = ["read", "old", "quiet", "new"];
    assert_eq!(fetch_as_member(&node, "g", &topics), [3, -1, 0, 0]);
    assert_eq!(fetch_as_member(&node, "kafka", &topics), [3, -1, -1, -1]);
}

#[test]
fn a_mirror_and_a_restore_keep_the_start_of_an_empty_partition() {
    let node = Node::start(Options::default().set("group.initial.rebalance.delay.ms", "0"));
    run(
        &node,
        "tidelog topic create quiet; seq 3 | tidelog produce read --create
         tidelog group reset g --create -t read --to end --yes",
    );
    fetch_as_member(&node, "g", &["read", "quiet"]);

    let (files, options) = SourceFiles::new(Options::default());
    files.write("old", &format!("bootstrap.servers={}", node.bootstrap()));
    let copy = Node::start(options);
    run(&copy, "tidelog mirror create old --yes");
    wait_until("the group is copied", NODE_TIMEOUT, || {
        ["read", "quiet"].map(|topic| committed(&mut copy.wire(), "g", topic)) == [Some(3), Some(0)]
    });
    drop(copy);

    run(&node, "seq 3 | tidelog produce quiet");
    run(&node, "tidelog config set backup.enable=true --yes; tidelog backup create");
    run(&node, "tidelog topic delete quiet --yes; tidelog topic restore quiet --yes");
    assert_eq!(fetch_as_member(&node, "g", &["read", "quiet"]), [3, 0]);
}

#[test]
fn a_running_group_skips_a_record_goes_back_and_reports_a_reset_that_did_not_hold() {
    let node = Node::start(
        Options::default()
            .set("console.write", "true")
            .set("group.initial.rebalance.delay.ms", "0"),
    );
    run(&node, "seq 9 | tidelog produce t --create; tidelog consume t -g g -n 2");
    run(&node, "tidelog topic create u");
    let (mut wire, console) = (node.wire(), Console::of(&node, &[]));
    join_alone(&mut wire, "g", "t");
    for (command, expected) in [
        ("! tidelog group reset g --to end --yes", "add --running"),
        ("! tidelog group reset g --running --skip 1 --yes", "already passed offset 1"),
        ("! tidelog group reset g --running --skip 9 --yes", "has no offset 9"),
        ("tidelog group reset g --running --skip 5 --dry-run", "skips 3 records before offset 5"),
        ("tidelog group reset g --running -t u --to end --dry-run", "u-0, so it can't go back"),
    ] {
        let output = run(&node, command);
        assert!(output.contains(expected), "{command}: {output}");
    }
    let post = |more| console.post("groups/g/reset", &format!("topic=t&running=1&skip=5{more}")).1;
    assert!(post("").contains("skips 3 records before offset 5"));
    assert!(post("&from=0.1&offsets=0.6&confirm=1").contains("has changed since the preview"));
    post("&from=0.2&offsets=0.6&confirm=1");
    assert_eq!(committed(&mut wire, "g", "t"), Some(6));

    let undo = console.json("groups/g")["last_reset"]["undo"].take();
    let output = std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_until("it goes back", NODE_TIMEOUT, || committed(&mut wire, "g", "t") == Some(2));
            assert_eq!(
                commit(&mut wire, "g", "t", 8).expect("a response"),
                25,
                "it may be removed"
            );
            // With `assign()`, librdkafka sends an id that was never a member's.
            let assigned = commit_request("g", "t", 1, 8).with_member_id("assigned".into());
            let response = wire.call(&assigned, 8).expect("a response");
            assert_eq!(response.topics[0].partitions[0].error_code, 0);
        });
        run(&node, &format!("! {} --yes", undo.as_str().expect("a command")))
    });
    assert!(output.contains("'t:0=6' g -b ") && output.contains("didn't hold in t-0"), "{output}");
    assert!(run(&node, "tidelog group describe g").contains("didn't hold in t-0"));
    let finding = wait_for_finding(&format!("-b {}", node.bootstrap()), "reset_overwritten");
    assert!(finding.text.contains("group g didn't hold in t-0"), "{finding:?}");
}

#[test]
fn a_running_reset_needs_read_on_the_group_and_the_topic_and_is_audited() {
    let node = Node::start(
        Options::default()
            .set("authorizer.class.name", STANDARD_AUTHORIZER)
            .set("allow.everyone.if.no.acl.found", "true")
            .set("group.initial.rebalance.delay.ms", "0"),
    );
    run(
        &node,
        "seq 9 | tidelog produce t --create; tidelog consume t --group=-g -n 2
         tidelog acl add -u '*' --operation read -t t
         tidelog acl add -u '*' --operation read --group=-g",
    );
    let (mut wire, reset) = (node.wire(), "tidelog group reset --running --to end --yes -- -g");
    join_alone(&mut wire, "-g", "t");
    for (resource, error) in
        [("--group=-g", "GROUP_AUTHORIZATION"), ("-t t", "TOPIC_AUTHORIZATION")]
    {
        let deny = format!("-u '*' --deny --operation read {resource}");
        let output = run(&node, &format!("tidelog acl add {deny}; ! {reset}"));
        assert!(output.contains(error), "{output}");
        assert_eq!(committed(&mut wire, "-g", "t"), Some(2));
        run(&node, &format!("tidelog acl delete {deny} --yes"));
    }
    run(&node, "tidelog acl add -u other --operation all --cluster");
    let output = std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_until("it moves", NODE_TIMEOUT, || committed(&mut wire, "-g", "t") == Some(9));
            join_alone(&mut wire, "-g", "t");
        });
        run(&node, reset)
    });
    assert!(output.contains(&format!("'t:0=2' -b {} -- -g\n", node.bootstrap())), "{output}");
    wait_until("the reset is audited", NODE_TIMEOUT, || {
        let log = std::fs::read_to_string(node.dir().join("audit/changes.log"));
        log.is_ok_and(|log| log.contains("group -g and reset t-0 from 2 to 9"))
    });
}

#[test]
fn a_reset_that_exceeds_one_batch_changes_nothing() {
    let node = Node::start(Options::default());
    let output = run(
        &node,
        "tidelog topic create t -p 20; seq 3 | tidelog produce t -p 0
         tidelog group reset g --create -t t --to start --yes
         tidelog topic alter __consumer_offsets -c max.message.bytes=1500 --yes
         ! tidelog group reset g --running --to end --yes",
    );
    assert!(output.contains("don't fit into one batch"), "{output}");
    assert_eq!(committed(&mut node.wire(), "g", "t"), Some(0));
}

#[test]
fn a_user_without_a_right_on_the_cluster_sees_one_line_for_each_of_its_own_groups() {
    let node = Node::start(
        Options::default()
            .set("authorizer.class.name", STANDARD_AUTHORIZER)
            .set("allow.everyone.if.no.acl.found", "true")
            .set("group.check.interval.ms", "100"),
    );
    run(
        &node,
        "tidelog topic create t -p 2 -c retention.groups=named,secret
         for g in named plain secret; do tidelog group reset $g --create -t t --to 0 --yes; done
         for p in 0 1; do seq 9 | tidelog produce t -p $p; done
         tidelog topic trim t --before 4 --yes",
    );
    let (user, operator) =
        (Commands(node.bootstrap()), Commands(format!("unix:{}", node.dir().display())));
    user.wait_for("tidelog loss list", |it| it.matches("8 offsets of t were").count() == 3);
    operator.succeed(&[
        "tidelog acl add -u other --operation describe --group secret",
        "tidelog acl add -u other --operation describe --cluster",
    ]);
    for (line, exit, expected) in [
        ("status", 5, "--topic=t --partition=0 --partition=1 --to=start named"),
        ("loss list", 0, "8 offsets of t were deleted before group plain committed them"),
        ("group list", 0, "problem\nplain"),
    ] {
        let shown = user.check(&format!("tidelog {line}"), exit, expected);
        assert!(!shown.contains("secret"), "{shown}");
    }
    operator.succeed(&["tidelog loss acknowledge --group named --yes"]);
    operator.check("tidelog loss list --kind deleted_unread", 0, "secret");
    user.check("tidelog status -o json", 0, "idle_group_loss");
    user.succeed(&["tidelog group reset plain --to end --yes"]);
    user.wait_for("tidelog loss list -o json", |it| it.trim() == "[]");
}

/// Joins a group, fetches its offset in partition 0 of each subscribed topic, and leaves.
fn fetch_as_member(node: &Node, group: &str, topics: &[&str]) -> Vec<i64> {
    let mut wire = node.wire();
    let mut metadata = BytesMut::from(&[0, 0][..]); // the version
    let names = topics.iter().map(|topic| text(topic)).collect();
    let subscription = ConsumerProtocolSubscription::default().with_topics(names);
    subscription.encode(&mut metadata, 0).expect("a valid subscription");
    let protocol = JoinGroupRequestProtocol::default().with_name("range".into());
    let join = JoinGroupRequest::default()
        .with_group_id(group_id(group))
        .with_session_timeout_ms(300_000)
        .with_protocol_type("consumer".into())
        .with_rebalance_timeout_ms(300_000)
        .with_protocols(vec![protocol.with_metadata(metadata.freeze())]);
    let joined = wire.call(&join, 3).expect("a response");
    let sync = SyncGroupRequest::default()
        .with_group_id(group_id(group))
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id.clone());
    assert_eq!(wire.call(&sync, 2).expect("a response").error_code, 0);
    let fetch = |topic: &&str| committed(&mut wire, group, topic).expect("an offset");
    let offsets = topics.iter().map(fetch).collect();
    leave(&mut wire, group, joined.member_id);
    offsets
}
