//! Tests that commands, pages and metrics agree on a group's lag, and the forms that change groups.

use kafka_protocol::messages::{DeleteGroupsRequest, ShareGroupHeartbeatRequest};
use serde_json::{Value, json};
use tidelog_tests::{
    batch::Batch,
    console::{Console, column},
    external_programs::wait_until,
    groups::{commit, commit_request, committed, group_id, join_alone, join_alone_with, leave},
    node::{NODE_TIMEOUT, Node, Options, STANDARD_AUTHORIZER},
    status::{wait_for_finding, wait_until_fixed},
    wire::{text, topic_name},
};

use crate::commands::{everyday_commands::run, topic_pages::confirm_after};

const MINUTE_MS: i64 = 60_000;

fn options() -> Options {
    Options::default()
        .set("console.write", "true")
        .set("offsets.topic.num.partitions", "1")
        .set("group.initial.rebalance.delay.ms", "0")
        .set("group.check.interval.ms", "100")
}

fn json_of(node: &Node, command: &str) -> Value {
    let output = run(node, &format!("tidelog {command} -o json"));
    serde_json::from_str(&output).unwrap_or_else(|error| panic!("{error}: {output}"))
}

/// Returns a group's row in every list, and its descriptions.
fn views(node: &Node, group: &str) -> [Value; 5] {
    let console = Console::of(node, &[]);
    let row = |rows: &Value| {
        column(rows, "").into_iter().find(|row| row["group"] == group).unwrap_or_default()
    };
    [
        row(&json_of(node, "group list")),
        row(&json_of(node, "status")["groups"]),
        row(&console.json("groups")["groups"]),
        row(&json_of(node, &format!("group describe {group}"))),
        console.json(&format!("groups/{group}")),
    ]
}

fn wait_for_lag(node: &Node, group: &str, expected: &Value) {
    wait_until(&format!("all views of {group} have the lag {expected}"), NODE_TIMEOUT, || {
        views(node, group).iter().all(|it| json!([it["lag"], it["lag_at_least"]]) == *expected)
    });
}

/// Previews a reset of the group `g`. Returns the page, and the fields that confirm it.
fn preview(console: &Console, inputs: &str) -> (String, String) {
    let (status, page) = console.post("groups/g/reset", inputs);
    assert_eq!(status, 200, "{page}");
    let confirmation = confirmation_of(&page);
    (page, confirmation)
}

fn confirmation_of(page: &str) -> String {
    let field = |name| {
        let (_, rest) = page.split_once(&format!("name=\"{name}\" value=\"")).expect(page);
        format!("{name}={}", &rest[..rest.find('"').expect("a quoted value")])
    };
    ["once", "previewed", "from", "offsets"].map(field).join("&") + "&confirm=1"
}

#[test]
fn a_group_without_a_commit_in_every_partition_has_a_lower_bound_everywhere() {
    let node = Node::start(options());
    run(
        &node,
        "tidelog topic create t -p 2; for p in 0 1; do seq 30 | tidelog produce t -p $p; done",
    );
    run(&node, "tidelog group reset slow --create -t t -p 0 --to 10 --yes");
    let (mut wire, console) = (node.wire(), Console::of(&node, &[]));
    join_alone_with(&mut wire, "silent", "t", &[0, 1]);
    let member = join_alone_with(&mut wire, "slow", "t", &[0, 1]);
    wait_for_lag(&node, "slow", &json!([null, 20]));
    assert_eq!(column(&console.json("")["lagging_groups"], "/group"), ["slow"]);
    assert!(console.get("groups").1.contains("≥\u{a0}20"));
    let status = run(&node, "tidelog status");
    assert!(status.contains(">=20") && status.contains("1 of 2 behind, 1 unknown"), "{status}");
    for shown in [console.get("groups/slow").1, run(&node, "tidelog group describe slow")] {
        assert!(shown.contains("othing committed yet in 1 partition: t-1"), "{shown}");
        assert!(shown.contains(" at 127.0.0.1"), "the owner has a client id and a host: {shown}");
    }

    // The member may have started at the end of partition 1, but has skipped nothing since.
    let commit = commit_request("slow", "t", 1, 30).with_member_id(member.clone());
    let response = wire.call(&commit.with_generation_id_or_member_epoch(1), 8).expect("a response");
    assert_eq!(response.topics[0].partitions[0].error_code, 0);
    wait_for_lag(&node, "slow", &json!([null, 0]));
    assert_eq!(console.json("")["lagging_groups"], json!([]));
    let series =
        |group| format!(r#"tidelog_group_lag_records{{group="{group}",partition="1",topic="t"}}"#);
    assert!(node.metric(&series("slow")).is_err());
    run(&node, "seq 7 | tidelog produce t -p 1");
    wait_for_lag(&node, "slow", &json!([null, 7]));
    assert_eq!(node.metric(&series("slow")).ok(), Some(7.0));

    // Without a commit, the record that blocks the member is unknown, so none can be skipped.
    let status = || run(&node, "tidelog status --stalled-after 1s || true");
    wait_until("status finds the stuck group", NODE_TIMEOUT, || {
        status().contains("stuck at or before offset 30 of t-1")
    });
    assert!(!status().contains("--skip"), "{}", status());

    // The bound outlasts the member and a rebalance, and ends when the group leaves the topic.
    leave(&mut wire, "slow", member);
    run(&node, "seq 1 | tidelog produce t -p 1");
    wait_for_lag(&node, "slow", &json!([null, 8]));
    let member = join_alone_with(&mut wire, "slow", "t", &[0, 1]);
    run(&node, "seq 1 | tidelog produce t -p 1; tidelog topic create u");
    wait_for_lag(&node, "slow", &json!([null, 9]));
    assert_eq!(node.metric(&series("slow")).ok(), Some(9.0));
    leave(&mut wire, "slow", member);
    join_alone_with(&mut wire, "slow", "u", &[0]);
    wait_for_lag(&node, "slow", &json!([null, 0]));

    // A consumer that never commits raises no alert.
    wait_for_lag(&node, "silent", &json!([null, null]));
    assert!(node.metric(&series("silent")).is_err());
}

#[test]
fn the_age_is_that_of_the_first_unread_record_also_inside_a_batch() {
    let node = Node::start(options());
    run(&node, "tidelog topic create t -p 1 -c compression.type=zstd");
    let mut batch = Batch::new(vec![vec![7]; 20]);
    batch.timestamp_ms -= MINUTE_MS; // the lists' figures are some seconds old
    let timestamps =
        Vec::from_iter((0..20).map(|it| batch.timestamp_ms - (20 - it) * 10 * MINUTE_MS));
    assert_eq!(node.wire().produce("t", batch.encode_with(&timestamps).freeze()).unwrap(), (0, 0));
    run(&node, "tidelog group reset g --create -t t --to 12 --yes");
    wait_for_lag(&node, "g", &json!([8, 8]));
    let [_, _, listed, described, page] = views(&node, "g");
    let metric = node.metric(r#"tidelog_group_lag_seconds{group="g",partition="0",topic="t"}"#);
    let ages = [listed, described, page].map(|view| view["lag_seconds"].as_f64());
    for age in ages.into_iter().chain([metric.ok()]) {
        assert_eq!(age.map(|seconds| seconds as i64 / 600), Some(8), "{ages:?}");
    }
}

#[test]
fn many_groups_are_described_and_deleted_together() {
    let node = Node::start(options());
    // No fetch that is shared with another partition has room for a record of `large`.
    run(
        &node,
        "seq 3000 | tidelog produce a --create; tidelog topic create large -p 2
         for p in 0 0 1 1; do
           head -c 400K /dev/urandom | tidelog produce large -p $p --input whole
         done
         tidelog group reset g100 --create -t large --to 1 --yes",
    );
    let (mut wire, numbers) = (node.wire(), || (100..250).rev());
    for number in numbers() {
        assert_eq!(commit(&mut wire, &format!("g{number}"), "a", number * 10).unwrap(), 0);
    }
    let names = Vec::from_iter(numbers().map(|number| format!("g{number}"))).join(" ");
    let described = json_of(&node, &format!("group describe {names}"));
    let lags = numbers().map(|number| 3000 - number * 10 + if number == 100 { 2 } else { 0 });
    assert_eq!(column(&described, "/lag"), Vec::from_iter(lags));
    assert!(column(&described, "/lag_seconds").iter().all(Value::is_number), "{described}");
    let refused = run(&node, &format!("! tidelog group delete {names} absent --yes"));
    assert!(refused.contains("there is no group absent"), "{refused}");
    let deleted = run(&node, &format!("tidelog group delete {names} --yes"));
    assert_eq!(deleted.matches("deleted group").count(), 150);
    assert_eq!(json_of(&node, "group list"), json!([]));
}

#[test]
fn an_edit_or_a_commit_leads_to_a_new_preview_but_a_new_record_does_not() {
    let node = Node::start(options());
    run(&node, "for t in t u; do seq 20 | tidelog produce $t --create; done");
    run(&node, "tidelog group reset g --create -t t -t u --to 2 --yes");
    let (mut wire, console) = (node.wire(), Console::of(&node, &[]));
    let confirm = |inputs, fields| console.post("groups/g/reset", &format!("{inputs}&{fields}"));

    let (page, fields) = preview(&console, "topic=t&to=10");
    assert!(page.contains("8 records skipped"), "{page}");
    let (status, page) = confirm("topic=t&to=5", fields.clone());
    assert!(status == 409 && page.contains("3 records skipped"), "{page}");
    assert_eq!(commit(&mut wire, "g", "t", 20).unwrap(), 0);
    let (status, page) = confirm("topic=t&to=10", fields);
    assert!(status == 409 && page.contains("10 records read again"), "{page}");
    assert_eq!(committed(&mut wire, "g", "t"), Some(20));
    assert_eq!(confirm("topic=t&to=10", confirmation_of(&page)).0, 303);
    assert_eq!(committed(&mut wire, "g", "t"), Some(10));

    let (_, fields) = preview(&console, "topic=&to=end&partition=all");
    run(&node, "seq 5 | tidelog produce t");
    assert_eq!(confirm("topic=&to=end&partition=all", fields).0, 303);
    assert_eq!(["t", "u"].map(|topic| committed(&mut wire, "g", topic)), [Some(20); 2]);

    assert_eq!(console.post("groups/g/reset", "to=0&confirm=1").0, 400, "it needs a preview");
    let (status, page) = console.post("groups/g/reset", "topic=t&to=0&partition=3");
    assert!(status == 404 && page.contains("has no partition 3, only 0"), "{page}");
    let (page, _) = preview(&console, "to=2999-01-01T15:00%2B09:00");
    let printed = run(&node, "tidelog group reset g --to 2999-01-01T15:00+09:00 --dry-run");
    for shown in [page, printed] {
        assert!(shown.contains("2999-01-01 15:00:00 +09:00"), "{shown}");
        assert!(shown.contains("time is in the future"), "{shown}");
    }
}

#[test]
fn the_command_resets_only_as_previewed() {
    let node = Node::start(options());
    run(&node, "seq 20 | tidelog produce t --create");
    let recreate = "tidelog topic delete t -y; seq 3 | tidelog produce t --create";
    for (to, meanwhile, expected, offset) in [
        ("15", recreate, "t-0 ends at offset 3", None),
        ("end", "tidelog consume t -g g -n 1", "in t-0 has changed since the preview", Some(1)),
        ("end", "seq 2 | tidelog produce t", "exit 0", Some(3)),
    ] {
        let reset = format!("group reset g --create -t t --to {to}");
        let output = confirm_after(&node, &reset, meanwhile);
        assert!(output.contains(expected), "{output}");
        assert_eq!(committed(&mut node.wire(), "g", "t").filter(|it| *it >= 0), offset);
    }
}

#[test]
fn a_running_reset_takes_effect_once_and_protects_the_group_until_its_members_are_back() {
    let node = Node::start(options());
    run(&node, "seq 20 | tidelog produce t --create; tidelog consume t -g g -n 2");
    let (mut wire, console) = (node.wire(), Console::of(&node, &[]));
    let member = join_alone(&mut wire, "g", "t");
    let (_, fields) = preview(&console, "to=10&running=1");
    let commit = commit_request("g", "t", 1, 4).with_member_id(member);
    wire.call(&commit.with_generation_id_or_member_epoch(1), 8).expect("a response");
    for _ in 0..2 {
        assert_eq!(console.post("groups/g/reset", &format!("to=10&running=1&{fields}")).0, 303);
    }
    let undo = || console.json("groups/g")["last_reset"]["undo"].to_string();
    assert!(undo().contains("'t:0=4'"), "{}", undo());

    let (_, page) = console.post("groups/g/delete", "confirm=1");
    let commands = "! tidelog group delete g --yes; ! tidelog group delete-offsets g -t t --yes
        ! tidelog group reset g --to end --yes; ! tidelog consume t -g g; tidelog group describe g";
    for page in [page, console.get("groups/g").1] {
        assert!(page.contains("its members are rejoining"), "{page}");
    }
    assert_eq!(run(&node, commands).matches("its members are rejoining").count(), 5);
    assert_eq!(committed(&mut wire, "g", "t"), Some(10));
    let request = DeleteGroupsRequest::default().with_groups_names(vec![group_id("g")]);
    assert_eq!(wire.call(&request, 2).unwrap().results[0].error_code, 68, "NON_EMPTY_GROUP");

    // The member rejoins and stops. Another reset, or a later consumer, undoes nothing.
    let member = join_alone(&mut wire, "g", "t");
    leave(&mut wire, "g", member);
    let output = run(&node, "tidelog group reset g --to 15 --yes; tidelog consume t -g g -n 1");
    assert!(output.contains("to go back: tidelog group reset --running --offsets 't:0=10' g"));
    assert!(undo().contains("'t:0=10'"), "{}", undo());
    assert_eq!(console.json("groups/g")["last_reset"]["problem"], Value::Null);
    assert_eq!(console.post("groups/g/delete", "confirm=1").0, 303);
}

#[test]
fn a_second_reset_ends_the_warning_of_one_that_did_not_hold() {
    let node = Node::start(options());
    run(&node, "seq 20 | tidelog produce t --create; tidelog consume t -g g -n 2");
    let (console, flags) = (Console::of(&node, &[]), format!("-b {}", node.bootstrap()));
    assert_eq!(console.post("groups/g/reset", "topic=t&running=1&offsets=0.5&confirm=1").0, 303);
    run(&node, "tidelog consume t -g g -n 2");
    wait_for_finding(&flags, "reset_overwritten");
    assert_eq!(console.post("groups/g/reset", "topic=t&offsets=0.5&confirm=1").0, 303);
    wait_until_fixed(&flags, "reset_overwritten");
}

#[test]
fn a_running_share_group_is_told_to_stop_and_can_then_be_reset() {
    let node = Node::start(options());
    run(
        &node,
        "seq 5 | tidelog produce t --create; tidelog group reset other --create -t t --to 0 -y",
    );
    let (mut wire, console) = (node.wire(), Console::of(&node, &[]));
    let mut heartbeat = |epoch| {
        let request = ShareGroupHeartbeatRequest::default()
            .with_group_id(group_id("g"))
            .with_member_id(text("member"))
            .with_member_epoch(epoch)
            .with_subscribed_topic_names(Some(vec![topic_name("t")]));
        assert_eq!(wire.call(&request, 1).expect("a response").error_code, 0);
    };
    heartbeat(0);
    let (_, refusal) = console.post("groups/g/reset", "topic=t&to=2");
    assert!(refusal.contains("Stop the group"), "{refusal}");
    for page in [refusal, console.get("groups/g/reset").1] {
        assert!(!page.contains("name=\"running\"") && !page.contains("While it runs"), "{page}");
    }
    heartbeat(-1);
    let (_, fields) = preview(&console, "topic=t&to=2");
    assert_eq!(console.post("groups/g/reset", &format!("topic=t&to=2&{fields}")).0, 303);
    wait_for_lag(&node, "g", &json!([3, 3]));
}

#[test]
fn a_groups_page_has_buttons_only_for_what_the_user_may_do() {
    let node = Node::start(
        options()
            .set("authorizer.class.name", STANDARD_AUTHORIZER)
            .set("allow.everyone.if.no.acl.found", "true"),
    );
    run(&node, "seq 5 | tidelog produce t --create; tidelog consume t -g g -n 2");
    let console = Console::of(&node, &[]);
    for (acl, expected) in [
        ("--operation all --group g", [true, true]),
        ("--deny --operation delete --group g", [true, false]),
        ("--operation describe -t t", [false, false]),
    ] {
        run(&node, &format!("tidelog acl add -u '*' {acl}"));
        let (_, page) = console.get("groups/g");
        assert_eq!(["/g/reset", "/g/delete"].map(|url| page.contains(url)), expected, "{acl}");
    }
    assert_eq!(console.json("groups/g")["lag_seconds_hidden"], true);
}
