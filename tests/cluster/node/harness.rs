//! Tests how the harness shares the machine, and what `scripts/test` says about a failure.

use std::{env, fs, process::Command, thread};

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{finish, root, tidelog, wait_until},
    machine::Machine,
    node::{Node, Options},
};

/// With this variable, the test of the summary is the test that fails.
const PLANTED_FAILURE: &str = "TIDELOG_TEST_PLANTED_FAILURE";
const SUMMARY_TEST: &str = "harness::a_summary_has_the_error_the_load_and_the_end_of_each_log";

#[test]
fn a_share_waits_for_room_and_for_earlier_requests() {
    let machine = Machine::new(10);
    let wait_for_queue = |length| {
        wait_until("the requests wait", CLUSTER_TIMEOUT, || machine.waiting() == length);
    };
    thread::scope(|scope| {
        let first = machine.wait_for_share(3);
        let second = machine.wait_for_share(3);
        // It exceeds the machine, so it waits until that is idle.
        let whole = scope.spawn(|| machine.wait_for_share(12));
        wait_for_queue(1);
        // It would fit, but small tests must not starve a large one.
        let small = scope.spawn(|| machine.wait_for_share(1));
        wait_for_queue(2);
        drop((first, second));
        let whole = whole.join().unwrap();
        assert_eq!(machine.waiting(), 1);
        drop(whole);
        small.join().unwrap();
    });
}

#[test]
fn a_share_grows_without_waiting_and_delays_later_requests() {
    let machine = Machine::new(4);
    thread::scope(|scope| {
        let mut growing = machine.wait_for_share(1);
        let _other = machine.wait_for_share(1);
        growing.grow_to(6);
        let later = scope.spawn(|| machine.wait_for_share(1));
        wait_until("the request waits", CLUSTER_TIMEOUT, || machine.waiting() == 1);
        drop(growing);
        later.join().unwrap();
    });
}

#[test]
fn a_summary_has_the_error_the_load_and_the_end_of_each_log() {
    if env::var_os(PLANTED_FAILURE).is_some() {
        drop(Node::start(Options::default()));
        let _cluster = Cluster::start(3, Options::default());
        panic!("the planted failure");
    }
    let executables = tempfile::NamedTempFile::new().unwrap();
    let (folder, test_binary) = (root().join("tests"), env::current_exe().unwrap());
    let list = format!(
        "tests/node\ttrue\t{}\t{}\nserver/tidelog\tfalse\t.\t{}\n",
        folder.display(),
        test_binary.display(),
        tidelog().display()
    );
    fs::write(&executables, list).unwrap();
    let mut script = Command::new(root().join("scripts/test"));
    script.args(["tests/node", SUMMARY_TEST]);
    script.env(PLANTED_FAILURE, "1").env("BUILT_EXECUTABLES", executables.path());

    let output = finish(script, "");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let (_, summary) = printed.split_once("\n== summary").expect("a summary");
    let load = format!("-- tests/node {SUMMARY_TEST} failed at ");
    for expected in [&load, "Load average of 1 and 5 minutes: ", "the planted failure"] {
        assert!(summary.contains(expected), "{expected:?} is missing:\n{summary}");
    }
    for folder in ["data", "node-1", "node-2", "node-3"] {
        let (_, log) = summary.split_once(&format!("/{folder}:\n")).expect("the node's log");
        let mut lines = log.lines().take_while(|line| line.starts_with("     "));
        assert!(lines.any(|line| line.contains(" INFO ")), "{folder}:\n{summary}");
    }
}
