//! Tests that a restarted node takes its groups back only after it has replayed their offsets.

use std::{
    fs::{self, File},
    process::Command,
    thread,
};

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{tidelog, wait_until},
    groups::{await_coordinator, commit, commit_request, committed, coordinator},
    slow_reads::slow_reads,
    status::wait_for_finding,
    topics::{NewTopic, leader_of, wait_until_in_sync},
};

use crate::{REPLICAS, options};

const OFFSETS: &str = "__consumer_offsets";

#[test]
fn a_change_of_leader_waits_until_the_replica_has_replayed_the_offsets() {
    let mut cluster = Cluster::start(3, options().set("offsets.topic.num.partitions", "1"));
    NewTopic::new("t", 20, REPLICAS).create(&cluster[1]);
    wait_until("a coordinator", CLUSTER_TIMEOUT, || {
        coordinator(&mut cluster[1].wire(), "g").is_some()
    });
    wait_until_in_sync(&cluster, OFFSETS, REPLICAS);
    let first = leader_of(&cluster[1], OFFSETS, 0);
    let mut wire = cluster[first].wire();
    await_coordinator(&mut wire, "t");
    for offset in 0..60 {
        wire.call(&commit_request("g", "t", 20, offset), 8).unwrap();
    }

    assert!(cluster[first].terminate().success());
    let switch = slow_reads(&mut cluster, "wal-reader", 10 * CLUSTER_TIMEOUT);
    cluster[first].restart();
    wait_until_in_sync(&cluster, OFFSETS, REPLICAS);
    let flags = format!("-b {}", cluster.bootstrap());
    wait_for_finding(&flags, "coordinator_replaying");

    let output = cluster.scratch_path("output");
    let mut command = Command::new(tidelog());
    command.args(format!("topic move {OFFSETS} -p 0 --leader {first} --yes {flags}").split(' '));
    command.stderr(File::create(&output).unwrap());
    let election = thread::spawn(move || command.output().unwrap());
    wait_until("the command says why it waits", CLUSTER_TIMEOUT, || {
        let text = fs::read_to_string(&output).unwrap();
        assert!(!election.is_finished(), "{text}");
        text.contains("is still replaying it")
    });
    let successor = leader_of(&cluster[1], OFFSETS, 0);
    assert_ne!(successor, first);
    assert_eq!(commit(&mut cluster[successor].wire(), "g", "t", 60).unwrap(), 0);

    fs::remove_file(switch).unwrap();
    assert!(election.join().unwrap().status.success());
    wait_until("the first node has the last commit", CLUSTER_TIMEOUT, || {
        committed(&mut cluster[first].wire(), "g", "t") == Some(60)
    });
}
