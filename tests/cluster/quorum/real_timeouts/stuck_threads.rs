//! Tests that a blocked log stops no thread, and that other nodes take over from a stuck thread.

use std::{
    io::{self, Read as _, Write as _},
    os::fd::AsRawFd as _,
    process, thread,
    time::Duration,
};

use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    frozen_threads::FrozenThreads,
    http,
    node::{NODE_TIMEOUT, Node, Options},
    status::wait_for_finding,
    topics::{NewTopic, partitions, wait_until_in_sync},
    wire::produce_request,
};

#[test]
fn a_node_starts_and_serves_while_its_output_is_not_read_and_still_prints_a_fatal_error() {
    let (mut reader, mut writer) = io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&writer, true).unwrap();
    while writer.write(&[b'\n'; 4096]).is_ok() {}
    let pipe = format!("/proc/{}/fd/{}", process::id(), writer.as_raw_fd());
    let mut node = Node::start(Options::default().survives_refused_writes().output_to(&pipe));
    drop(writer);
    let (mut wire, batch) = (node.wire(), Batch::new(vec![vec![7]]).encode().freeze());
    assert_eq!(wire.create_topic("orders", &[]).unwrap(), 0);
    assert_eq!(wire.produce("orders", batch.clone()).unwrap(), (0, 0));

    node.refuse_writes();
    wire.send(&produce_request("orders", batch, -1), 9).unwrap();
    // Without the flush, the node would exit now and close the connection.
    wire.stream().set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    assert!(wire.receive_frame().is_err());
    let mut log = String::new();
    reader.read_to_string(&mut log).unwrap();
    assert!(log.contains("created a topic") && log.contains("; exiting"), "{}", log.trim());
    assert_eq!(node.wait_for_exit(NODE_TIMEOUT).code(), Some(70));
}

#[test]
fn other_nodes_take_over_from_a_stuck_metadata_or_coordinator_thread() {
    freeze_on_the_controller(&[("metadata", "thread_stuck"), ("groups", "thread_stuck")]);
}

#[test]
#[ignore = "waits for the watchdog three times"]
fn other_nodes_take_over_from_any_other_stuck_thread() {
    let stuck = "thread_stuck";
    freeze_on_the_controller(&[
        ("data", "node_down"),
        ("publisher", stuck),
        ("transactions", stuck),
    ]);
}

#[test]
#[ignore = "pauses a node for longer than the watchdog's timeout"]
fn neither_a_paused_process_nor_an_idle_one_has_a_stuck_thread() {
    let mut node = Node::start(Options::default().short_sessions());
    node.pause();
    thread::sleep(Duration::from_secs(6));
    node.resume();
    thread::sleep(Duration::from_secs(6));
    assert!(node.is_ready() && !node.log_text().contains("stuck"));
}

/// Freezes each thread in turn, and expects that kind of finding from `tidelog status`.
fn freeze_on_the_controller(threads: &[(&str, &str)]) {
    let options = Options::default().short_sessions().expect_node_failures();
    let cluster = Cluster::start(3, options.expect_log("a thread is stuck"));
    for (name, finding) in threads {
        let stuck = cluster.leader();
        let (node, next) = (&cluster[stuck], stuck % 3 + 1);
        NewTopic::on(name, &[&[stuck, next, next % 3 + 1]]).create(node);
        wait_until_in_sync(&cluster, name, 3);

        let frozen = FrozenThreads::of(node, name);
        let probe = |path| http::get(node.admin_port(), path).expect("a response");
        let reason = format!("the {name} thread is stuck\n");
        wait_until(&reason, CLUSTER_TIMEOUT, || probe("/readyz") == (503, reason.clone()));
        assert_eq!(probe("/healthz").0, 200);
        assert_eq!(
            node.metric("tidelog_node_problem{kind=\"thread_stuck\"}").expect("a metric"),
            1.0
        );
        wait_until("another node takes writes", CLUSTER_TIMEOUT, || {
            let state = partitions(&cluster[next], name).ok();
            let leader = state.and_then(|it| it[0].leader).filter(|leader| *leader != stuck);
            let batch = Batch::new(vec![vec![7]]).encode().freeze();
            leader.is_some_and(|it| matches!(cluster[it].wire().produce(name, batch), Ok((0, _))))
        });
        assert_ne!(cluster.leader(), stuck);
        let found = wait_for_finding(&format!("-b {}", cluster[next].bootstrap()), finding);
        assert!(found.text.starts_with(&format!("node {stuck} ")), "{found:?}");

        drop(frozen);
        wait_until("the node is ready again", CLUSTER_TIMEOUT, || node.is_ready());
        wait_until_in_sync(&cluster, name, 3);
    }
}
