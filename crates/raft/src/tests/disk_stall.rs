//! Tests disks that hang without an error: leadership moves, and the stalled node recovers on its
//! own.

use super::{
    cluster_harness::{Cluster, member},
    invariant_checker::History,
};
use crate::{RaftConfig, Role};

/// The default sync timeout, in milliseconds.
const SYNC_TIMEOUT_MS: u128 = 2_000;
/// The time allowed for a new leader to take over after the sync timeout, in milliseconds.
const FAILOVER_MS: u128 = 1_000;

/// Proposes to a leader that can't commit anything.
fn propose_to_stalled(cluster: &mut Cluster, leader: u64) {
    let proposed = cluster.peer(leader).propose(b"in vain".as_slice().into(), 0);
    proposed.expect("nobody has noticed yet");
}

/// Waits until a node other than `stuck` is the leader. Returns how many milliseconds that took.
fn time_to_next(cluster: &mut Cluster, stuck: u64) -> u128 {
    let started = cluster.now;
    cluster.until("another node leads", |cluster| {
        cluster.newest_leader().is_some_and(|leader| leader != stuck)
    });
    (cluster.now - started).as_millis()
}

fn assert_soon(took: u128) {
    assert!((SYNC_TIMEOUT_MS..SYNC_TIMEOUT_MS + FAILOVER_MS).contains(&took), "after {took} ms");
}

#[test]
fn a_leader_whose_disk_hangs_resigns_and_recovers_on_its_own() {
    let mut cluster = Cluster::new(3, |_| {});
    let mut history = History::default();
    cluster.propose(10, 8);
    cluster.converge();
    let stuck = cluster.leader();
    let term = cluster.peer(stuck).status().term;
    cluster.peer(stuck).disk_hangs = true;
    propose_to_stalled(&mut cluster, stuck);
    assert_soon(time_to_next(&mut cluster, stuck));
    let next = cluster.leader();
    for _ in 0..60 {
        cluster.advance(1_000);
        cluster.propose(3, 8);
        history.check(&mut cluster);
        let status = cluster.peer(stuck).status();
        assert!(status.is_sync_overdue && status.role == Role::Follower, "{status:?}");
        assert_eq!(cluster.peer(stuck).metrics.sync_overdue.get(), 1);
    }
    assert_eq!((cluster.leader(), cluster.peer(next).status().term), (next, term + 1));

    cluster.peer(stuck).disk_hangs = false;
    cluster.converge();
    history.check(&mut cluster);
    assert_eq!((cluster.leader(), cluster.peer(next).status().term), (next, term + 1));
    assert_eq!(cluster.peer(stuck).metrics.sync_overdue.get(), 0);
    // The recovered node can be elected again.
    cluster.isolated.insert(6 - stuck - next);
    cluster.run(400);
    cluster.peer(next).disk_hangs = true;
    cluster.isolated.clear();
    propose_to_stalled(&mut cluster, next);
    cluster.until("the one that was stuck leads", |cluster| cluster.peer(stuck).may_plan());
}

/// This must hold even if the proposals have filled the log writer's queue.
#[test]
fn a_leader_whose_disk_hangs_leaves_no_proposal_pending() {
    let mut cluster = Cluster::new(3, |config| config.settings.sync_timeout_ms = 3_000);
    cluster.propose(10, 8);
    cluster.converge();
    let stuck = cluster.leader();
    cluster.peer(stuck).disk_hangs = true;
    let mut last = 0;
    while cluster.peer(stuck).propose(b"in vain".as_slice().into(), last + 1).is_ok() {
        last += 1;
        cluster.step();
    }
    let peer = cluster.peer(stuck);
    assert!(peer.running.as_ref().expect("it runs").parts.node.channels.requests.is_full());
    cluster.until("what waited for its turn is dropped", |cluster| {
        cluster.peer(stuck).dropped.last() == Some(&last)
    });
    cluster.until("the rest is void", |cluster| !cluster.peer(stuck).may_plan());
}

/// The transfer target's disk hangs too, or the target never receives the request.
#[test]
fn a_new_leader_is_elected_soon_even_if_the_transfer_fails() {
    for is_lost in [false, true] {
        let mut cluster = Cluster::new(5, |_| {});
        cluster.propose(10, 8);
        cluster.converge();
        let stuck = cluster.leader();
        let target = if stuck == 1 { 2 } else { 1 };
        cluster.peer(stuck).disk_hangs = true;
        if is_lost {
            cluster.cuts.insert((stuck, target));
        }
        propose_to_stalled(&mut cluster, stuck);
        cluster.advance(100);
        cluster.peer(target).disk_hangs = !is_lost;
        assert_soon(100 + time_to_next(&mut cluster, stuck));
        assert!(is_lost || cluster.leader() != target);
        cluster.propose(10, 8);
        cluster.cuts.clear();
        cluster.peer(stuck).disk_hangs = false;
        cluster.peer(target).disk_hangs = false;
        cluster.converge();
    }
}

/// Without a majority of working disks there is no leader, but nodes must not keep starting
/// elections.
#[test]
fn disks_that_all_hang_for_a_while_cost_one_election_or_two() {
    let mut cluster = Cluster::new(3, |_| {});
    cluster.propose(10, 8);
    cluster.converge();
    let leader = cluster.leader();
    let term = cluster.peer(leader).status().term;
    cluster.peers.iter_mut().for_each(|peer| peer.disk_hangs = true);
    propose_to_stalled(&mut cluster, leader);
    cluster.advance(60_000);
    assert!(!cluster.peers.iter().any(|peer| peer.may_plan()), "{}", cluster.describe());
    cluster.peers.iter_mut().for_each(|peer| peer.disk_hangs = false);
    cluster.propose(10, 8);
    cluster.converge();
    let leader = cluster.leader();
    assert!(cluster.peer(leader).status().term <= term + 2, "{}", cluster.describe());
}

/// No other voter could take over, so the node keeps its leadership.
#[test]
fn a_sole_voter_stays_leader_and_commits_once_its_disk_recovers() {
    let mut cluster = Cluster::found(|_: &mut RaftConfig| {});
    cluster.propose(5, 8);
    cluster.join();
    cluster.until("the other one follows", |cluster| cluster.group().learners == [2]);
    cluster.converge();
    let term = cluster.peer(1).status().term;
    cluster.peer(1).disk_hangs = true;
    propose_to_stalled(&mut cluster, 1);
    cluster.advance(10_000);
    let status = cluster.peer(1).status();
    assert!(status.is_sync_overdue && status.role == Role::Leader, "{status:?}");
    let count = cluster.peer(1).machine.count;
    cluster.peer(1).disk_hangs = false;
    cluster.until("it is committed", |cluster| cluster.peer(1).machine.count == count + 1);
    cluster.update_desired(|members| *members = vec![member(1), member(2)]);
    cluster.propose(5, 8);
    cluster.converge();
    assert_eq!(cluster.peer(1).status().term, term);
}

#[test]
fn a_single_node_ticks_rarely_unless_it_waits_for_its_disk_or_has_peers() {
    let ticks_seldom = |cluster: &mut Cluster, leader| {
        cluster.run(100);
        let next = cluster.peer(leader).running.as_ref().expect("it runs").parts.next_tick();
        (next - cluster.now).as_millis() > 500
    };
    let mut cluster = Cluster::found(|_| {});
    let leader = cluster.leader();
    assert!(ticks_seldom(&mut cluster, leader));
    cluster.peer(leader).disk_hangs = true;
    let started = cluster.now;
    propose_to_stalled(&mut cluster, leader);
    cluster.until("it notices", |cluster| cluster.peer(leader).status().is_sync_overdue);
    assert_soon((cluster.now - started).as_millis());
    cluster.peer(leader).disk_hangs = false;
    assert!(ticks_seldom(&mut cluster, leader));
    cluster.join();
    cluster.converge();
    assert!(!ticks_seldom(&mut cluster, leader));
}
