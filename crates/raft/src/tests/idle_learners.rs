//! Tests that idle learners cost few messages and wakeups, and still receive what they lack.

use std::time::Duration;

use super::{cluster_harness::Cluster, membership::group_of};

const INTERVAL: Duration = Duration::from_millis(150);

/// Returns a group of three voters and two learners, with its leader and one learner.
fn group() -> (Cluster, u64, u64) {
    let mut cluster = group_of(5, |_| {});
    let (leader, learner) = (cluster.leader(), cluster.group().learners[0]);
    set_interval(&mut cluster, leader, INTERVAL);
    cluster.run(200);
    (cluster, leader, learner)
}

fn set_interval(cluster: &mut Cluster, leader: u64, interval: Duration) {
    let running = cluster.peer(leader).running.as_ref().expect("it runs");
    running.parts.handle.set_learner_heartbeat_interval(interval);
}

/// Returns the number of messages that a node receives within this many milliseconds.
fn received_within(cluster: &mut Cluster, raft_id: u64, milliseconds: u64) -> u64 {
    let before = cluster.peer(raft_id).received;
    cluster.run(milliseconds);
    cluster.peer(raft_id).received - before
}

#[test]
fn an_idle_learner_gets_a_third_of_a_voters_heartbeats_and_sets_no_timer_between_them() {
    let (mut cluster, leader, learner) = group();
    let voter = cluster.group().voters.into_iter().find(|id| *id != leader).unwrap();
    let received = [voter, learner].map(|id| received_within(&mut cluster, id, 1500));
    assert_eq!(received, [30, 10]);
    let horizon = cluster.now + INTERVAL;
    let wakes_soon = |id| cluster.peer(id).running.as_ref().unwrap().parts.next_tick() < horizon;
    assert_eq!([voter, learner].map(wakes_soon), [true, false]);
}

#[test]
fn a_long_interval_does_not_make_a_learner_look_inactive() {
    let (mut cluster, leader, _) = group();
    set_interval(&mut cluster, leader, Duration::from_secs(60));
    for _ in 0..20 {
        cluster.run(50);
        assert!(cluster.group().peers.iter().all(|peer| peer.is_active));
    }
}

#[test]
fn an_interval_of_zero_sends_a_heartbeat_at_once_and_restores_the_full_rate() {
    let (mut cluster, leader, learner) = group();
    while received_within(&mut cluster, learner, 1) == 0 {}
    set_interval(&mut cluster, leader, Duration::ZERO);
    assert_eq!(received_within(&mut cluster, learner, 2), 1);
    assert_eq!(received_within(&mut cluster, learner, 500), 10);
}

#[test]
fn a_learner_that_missed_entries_gets_the_next_heartbeat() {
    let (mut cluster, leader, learner) = group();
    while received_within(&mut cluster, learner, 1) == 0 {}
    cluster.isolated.insert(learner);
    cluster.peer(leader).propose("missed".into(), 1000).unwrap();
    cluster.run(20);
    cluster.isolated.clear();
    cluster.run(50);
    let [led, learned] = [leader, learner].map(|id| cluster.peer(id).status().last_index);
    assert_eq!(learned, led);
}
