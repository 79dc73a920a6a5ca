//! Tests that a working leader hands over only a log whose records of `acks=1` its successor has.

use std::{fs, os::unix::fs::symlink, time::Duration};

use rustix::process::Signal;
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    network_faults::LinkState,
    small_disk::SmallDisk,
    status::{wait_for_finding, wait_for_findings},
    topics::{NewTopic, partitions, wait_until_all, wait_until_in_sync},
};

use super::{ACKS_LEADER, TOPIC, assert_has_first, flags, tidelog, write_numbers};
use crate::{REPLICAS, options};

const LEADER: usize = 2;
/// The followers need two seconds for these records.
const BURST: usize = 2000;
const SLOW: LinkState = LinkState::Narrow(1_000_000);
/// A burst then outlasts any delay of an election.
const VERY_SLOW: LinkState = LinkState::Narrow(50_000);
const ELECTION_WAITS: &str = "a planned election waits";

#[test]
fn an_election_and_a_move_wait() {
    let cluster = with_slow_followers();
    write_numbers(&cluster[LEADER], TOPIC, 0..BURST, ACKS_LEADER);
    tidelog(&cluster, "topic move orders -p 0 --leader 3 --yes");
    wait_until_all(&cluster, TOPIC, "led by node 3", |it| it.leader == Some(3));
    cluster.links().set_replication_links_of(3, SLOW);
    write_numbers(&cluster[3], TOPIC, BURST..2 * BURST, ACKS_LEADER);
    tidelog(&cluster, "topic move orders -p 0 --to 1,2 --yes");
    wait_until_all(&cluster, TOPIC, "moved", |it| it.replicas == [1, 2]);
    assert_nothing_is_lost(&cluster, 2, 2 * BURST);
}

#[test]
fn a_stop_waits() {
    let mut cluster = with_slow_followers();
    write_numbers(&cluster[LEADER], TOPIC, 0..BURST, ACKS_LEADER);
    assert!(cluster[LEADER].terminate().success());
    cluster[LEADER].restart();
    assert_nothing_is_lost(&cluster, REPLICAS, BURST);
}

#[test]
fn a_stop_keeps_waiting_after_a_heartbeat_has_failed() {
    let mut cluster = with_slow_followers();
    cluster.links().set_replication_links_of(LEADER, VERY_SLOW);
    write_numbers(&cluster[LEADER], TOPIC, 0..BURST, ACKS_LEADER);
    cluster[LEADER].signal(Signal::TERM);
    cluster[LEADER].wait_for_log(ELECTION_WAITS);
    cluster.links().set_links_of(LEADER, LinkState::Slow(Duration::from_secs(1)));
    cluster.links().set_replication_links_of(LEADER, VERY_SLOW);
    cluster[LEADER].wait_for_log("a heartbeat to the controller failed");
    cluster.links().set_links_of(LEADER, LinkState::Open);
    assert!(cluster[LEADER].wait_for_exit(CLUSTER_TIMEOUT).success());
    cluster[LEADER].restart();
    assert_nothing_is_lost(&cluster, REPLICAS, BURST);
}

#[test]
fn a_preferred_leader_that_has_returned_waits() {
    let options = options().set("leader.imbalance.check.interval.seconds", "1");
    let mut cluster = Cluster::start_linked(3, options.set("auto.leader.rebalance.enable", "true"));
    NewTopic::on(TOPIC, &[&[3, LEADER]]).set("min.insync.replicas", "2").create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    assert!(cluster[3].terminate().success());
    // The ISR is too small, so the high watermark stays at 0, and node 3 rejoins there.
    write_numbers(&cluster[LEADER], TOPIC, 0..2 * BURST, ACKS_LEADER);
    cluster.links().set_replication_links_of(LEADER, VERY_SLOW);
    cluster[3].restart();
    cluster[LEADER].wait_for_log(ELECTION_WAITS);
    cluster.links().set_replication_links_of(LEADER, LinkState::Open);
    wait_until_all(&cluster, TOPIC, "led by node 3 again", |it| it.leader == Some(3));
    assert_nothing_is_lost(&cluster, 2, 2 * BURST);
}

#[test]
fn a_leader_stays_while_its_followers_receive_a_long_response() {
    let cluster = with_slow_followers();
    let before = partitions(&cluster[1], TOPIC).expect("a response");
    write_numbers(&cluster[LEADER], TOPIC, 0..3 * BURST, ACKS_LEADER);
    let backlog = wait_for_finding(&flags(&cluster), "followers_behind");
    assert!(backlog.text.ends_with("orders-0"), "{backlog:?}");
    tidelog(&cluster, "cluster can-stop 2 --wait=1m");
    assert_has_first(&cluster, TOPIC, 3 * BURST);
    assert_eq!(partitions(&cluster[1], TOPIC).expect("a response"), before);
}

#[test]
fn can_stop_waits_for_a_backlog_that_has_just_begun() {
    let mut cluster = with_slow_followers();
    write_numbers(&cluster[LEADER], TOPIC, 0..3 * BURST, ACKS_LEADER);
    tidelog(&cluster, "cluster can-stop 2 --wait=1m");
    cluster[LEADER].kill();
    cluster[LEADER].restart();
    assert_nothing_is_lost(&cluster, REPLICAS, 3 * BURST);
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_leader_whose_disk_is_full_waits() {
    let disk = SmallDisk::mount(128 << 20);
    let mut cluster = Cluster::new_linked(3, options().small_bounds().keep_leaders());
    let data = disk.path().join("data");
    fs::create_dir(&data).expect("room for a directory");
    symlink(data, cluster[LEADER].dir()).expect("a place of the test's own");
    cluster[LEADER].change(|options| options.expect_log("disk full"));
    cluster.restart();
    NewTopic::on(TOPIC, &[&[LEADER, 3, 1]]).create(&cluster[1]);
    NewTopic::on("filler", &[&[LEADER]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    cluster.links().set_replication_links_of(LEADER, SLOW);
    write_numbers(&cluster[LEADER], TOPIC, 0..3 * BURST, ACKS_LEADER);
    let ballast = disk.fill(0);
    let mut wire = cluster[LEADER].wire();
    let batch = Batch::new(vec![vec![0; 500_000]]).encode().freeze();
    wait_until("the disk is full", CLUSTER_TIMEOUT, || {
        wire.produce("filler", batch.clone()).expect("a response").0 != 0
    });
    wait_until_all(&cluster, TOPIC, "taken over", |it| it.leader.is_some_and(|id| id != LEADER));
    fs::remove_file(ballast).expect("the ballast");
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    assert_has_first(&cluster, TOPIC, 3 * BURST);
}

fn with_slow_followers() -> Cluster {
    let cluster = Cluster::start_linked(3, options().keep_leaders());
    NewTopic::on(TOPIC, &[&[LEADER, 3, 1]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    cluster.links().set_replication_links_of(LEADER, SLOW);
    cluster
}

fn assert_nothing_is_lost(cluster: &Cluster, replicas: usize, count: usize) {
    for node in cluster.numbers() {
        cluster.links().set_replication_links_of(node, LinkState::Open);
    }
    wait_until_in_sync(cluster, TOPIC, replicas);
    wait_for_findings(&flags(cluster), <[_]>::is_empty);
    assert_has_first(cluster, TOPIC, count);
}
