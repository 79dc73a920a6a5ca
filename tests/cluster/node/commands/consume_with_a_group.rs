//! Tests that `consume --group` skips no record when its log changes.

use std::{
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
};

use kafka_protocol::messages::OffsetFetchRequest;
use rustix::process::{Pid, Signal, kill_process};
use tidelog_tests::{
    external_programs::tidelog,
    groups::{await_coordinator, commit, commit_request, group_id},
    node::{Node, Options},
};

use crate::commands::everyday_commands::run;

#[test]
fn an_offset_beyond_the_log_end_is_an_error() {
    let node = Node::start(Options::default());
    run(&node, "seq 3 | tidelog produce t --create");
    await_coordinator(&mut node.wire(), "t");
    assert_eq!(commit(&mut node.wire(), "g", "t", 6).expect("a response"), 0);
    let refusal = run(&node, "! tidelog consume t -g g");
    assert!(refusal.contains("the group has offset 6 in t-0, which ends at 3"), "{refusal}");
}

#[test]
fn an_offset_beyond_its_epochs_end_is_an_error_unless_another_client_has_repeated_the_epoch() {
    let mut node = Node::start(Options::default());
    run(&node, "seq 3 | tidelog produce t --create; tidelog consume t -g g");
    let request = OffsetFetchRequest::default().with_group_id(group_id("g")).with_topics(None);
    let response = node.wire().call(&request, 7).expect("a response");
    let epoch = response.topics[0].partitions[0].committed_leader_epoch;
    assert_eq!(epoch, node.wire().leader_epoch("t").expect("a response"));
    node.kill();
    node.restart();
    assert_eq!(
        run(&node, "seq 4 9 | tidelog produce t >/dev/null; tidelog consume t -g g -n 1"),
        "4\n"
    );
    let commit_in_first_epoch = |offset, metadata| {
        let mut request = commit_request("g", "t", 1, offset);
        request.topics[0].partitions[0].committed_leader_epoch = epoch;
        request.topics[0].partitions[0].committed_metadata = metadata;
        let response = node.wire().call(&request, 8).expect("a response");
        assert_eq!(response.topics[0].partitions[0].error_code, 0);
    };
    commit_in_first_epoch(6, response.topics[0].partitions[0].metadata.clone());
    let refusal = run(&node, "! tidelog consume t -g g");
    assert!(refusal.contains("from offset 3 on were lost"), "{refusal}");
    commit_in_first_epoch(6, None);
    assert_eq!(run(&node, "tidelog consume t -g g"), "7\n8\n9\n");

    // A restore skips epochs, as an unclean election does.
    run(&node, "tidelog config set backup.enable=true --yes; tidelog backup create");
    run(&node, "tidelog topic delete t --yes; tidelog topic restore t --yes");
    run(&node, "seq 10 11 | tidelog produce t");
    commit_in_first_epoch(10, None);
    let refusal = run(&node, "! tidelog consume t -g g");
    assert!(refusal.contains("may be lost"), "{refusal}");
    run(&node, "tidelog group reset g --topic t --partition 0 --to 10 --yes");
    assert_eq!(run(&node, "tidelog consume t -g g"), "11\n");
}

#[test]
fn a_topic_that_is_created_again_between_two_fetches_is_neither_read_nor_committed() {
    let node = Node::start(Options::default());
    run(&node, "echo old | tidelog produce t --create");
    let mut command = Command::new(tidelog());
    command.args(["consume", "t", "-g", "g", "--follow", "-b", &node.bootstrap()]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("it runs");
    let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    assert_eq!(lines.next().expect("a record").expect("text"), "old");
    kill_process(Pid::from_child(&child), Signal::STOP).expect("it runs");
    run(&node, "tidelog topic delete t --yes; seq 3 | tidelog produce t --create");
    kill_process(Pid::from_child(&child), Signal::CONT).expect("it runs");
    assert!(lines.next().is_none(), "it has read the new topic from the old offset");
    assert_eq!(child.wait().expect("it ends").code(), Some(1));
    assert_eq!(run(&node, "tidelog consume t -g g"), "1\n2\n3\n");
}
