//! Disks that hang without an error: others lead, and whoever was stuck comes back by itself.

use super::{
    cluster::{Cluster, member},
    history::History,
};
use crate::{RaftConfig, Role};

/// As many milliseconds as a sync may take by default.
const PATIENCE_MS: u128 = 2_000;
/// Others should lead so many milliseconds later.
const SOON_MS: u128 = 1_000;

/// Proposes to a leader that can't commit anything.
fn propose_in_vain(cluster: &mut Cluster, leader: u64) {
    let proposed = cluster.peer(leader).propose(b"in vain".as_slice().into(), 0);
    proposed.expect("nobody has noticed yet");
}

/// Waits until another node than this one may plan; returns how many milliseconds that took.
fn time_to_next(cluster: &mut Cluster, stuck: u64) -> u128 {
    let begun = cluster.now;
    cluster.until("another node leads", |cluster| {
        cluster.newest_leader().is_some_and(|leader| leader != stuck)
    });
    (cluster.now - begun).as_millis()
}

fn assert_soon(took: u128) {
    assert!((PATIENCE_MS..PATIENCE_MS + SOON_MS).contains(&took), "after {took} ms");
}

#[test]
fn a_leader_whose_disk_hangs_lets_another_lead_and_comes_back_by_itself() {
    let mut cluster = Cluster::new(3, |_| {});
    let mut history = History::default();
    cluster.propose(10, 8);
    cluster.converge();
    let stuck = cluster.leader();
    let term = cluster.peer(stuck).status().term;
    cluster.peer(stuck).disk_hangs = true;
    propose_in_vain(&mut cluster, stuck);
    assert_soon(time_to_next(&mut cluster, stuck));
    let next = cluster.leader();
    for _ in 0..60 {
        cluster.pass(1_000);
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
    // And it may lead again.
    cluster.isolated.insert(6 - stuck - next);
    cluster.run(400);
    cluster.peer(next).disk_hangs = true;
    cluster.isolated.clear();
    propose_in_vain(&mut cluster, next);
    cluster.until("the one that was stuck leads", |cluster| cluster.peer(stuck).may_plan());
}

/// Also where so much was proposed meanwhile that the log writer's queue is full.
#[test]
fn a_leader_whose_disk_hangs_leaves_nobody_waiting_for_a_proposal() {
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
    assert!(peer.running.as_ref().expect("it runs").parts.node.links.requests.is_full());
    cluster.until("what waited for its turn is dropped", |cluster| {
        cluster.peer(stuck).dropped.last() == Some(&last)
    });
    cluster.until("the rest is void", |cluster| !cluster.peer(stuck).may_plan());
}

/// The one that is asked to lead has a disk that hangs too, or never hears of it.
#[test]
fn others_lead_soon_though_the_one_that_was_asked_does_not() {
    for is_lost in [false, true] {
        let mut cluster = Cluster::new(5, |_| {});
        cluster.propose(10, 8);
        cluster.converge();
        let stuck = cluster.leader();
        let asked = if stuck == 1 { 2 } else { 1 };
        cluster.peer(stuck).disk_hangs = true;
        if is_lost {
            cluster.cuts.insert((stuck, asked));
        }
        propose_in_vain(&mut cluster, stuck);
        cluster.pass(100);
        cluster.peer(asked).disk_hangs = !is_lost;
        assert_soon(100 + time_to_next(&mut cluster, stuck));
        assert!(is_lost || cluster.leader() != asked);
        cluster.propose(10, 8);
        cluster.cuts.clear();
        cluster.peer(stuck).disk_hangs = false;
        cluster.peer(asked).disk_hangs = false;
        cluster.converge();
    }
}

/// Without a majority of disks that work nobody leads, and nobody asks for votes again and again.
#[test]
fn disks_that_all_hang_for_a_while_cost_one_election_or_two() {
    let mut cluster = Cluster::new(3, |_| {});
    cluster.propose(10, 8);
    cluster.converge();
    let leader = cluster.leader();
    let term = cluster.peer(leader).status().term;
    cluster.peers.iter_mut().for_each(|peer| peer.disk_hangs = true);
    propose_in_vain(&mut cluster, leader);
    cluster.pass(60_000);
    assert!(!cluster.peers.iter().any(|peer| peer.may_plan()), "{}", cluster.tell());
    cluster.peers.iter_mut().for_each(|peer| peer.disk_hangs = false);
    cluster.propose(10, 8);
    cluster.converge();
    let leader = cluster.leader();
    assert!(cluster.peer(leader).status().term <= term + 2, "{}", cluster.tell());
}

/// Nobody else votes, so nobody else can lead.
#[test]
fn a_sole_voter_leads_on_and_commits_once_its_disk_works_again() {
    let mut cluster = Cluster::found(|_: &mut RaftConfig| {});
    cluster.propose(5, 8);
    cluster.join();
    cluster.until("the other one follows", |cluster| cluster.group().learners == [2]);
    cluster.converge();
    let term = cluster.peer(1).status().term;
    cluster.peer(1).disk_hangs = true;
    propose_in_vain(&mut cluster, 1);
    cluster.pass(10_000);
    let status = cluster.peer(1).status();
    assert!(status.is_sync_overdue && status.role == Role::Leader, "{status:?}");
    let count = cluster.peer(1).machine.count;
    cluster.peer(1).disk_hangs = false;
    cluster.until("it is committed", |cluster| cluster.peer(1).machine.count == count + 1);
    cluster.want(|members| *members = vec![member(1), member(2)]);
    cluster.propose(5, 8);
    cluster.converge();
    assert_eq!(cluster.peer(1).status().term, term);
}

#[test]
fn a_node_alone_ticks_seldom_unless_it_waits_for_its_disk_or_has_company() {
    let ticks_seldom = |cluster: &mut Cluster, leader| {
        cluster.run(100);
        let next = cluster.peer(leader).running.as_ref().expect("it runs").parts.next_tick();
        (next - cluster.now).as_millis() > 500
    };
    let mut cluster = Cluster::found(|_| {});
    let leader = cluster.leader();
    assert!(ticks_seldom(&mut cluster, leader));
    cluster.peer(leader).disk_hangs = true;
    let begun = cluster.now;
    propose_in_vain(&mut cluster, leader);
    cluster.until("it notices", |cluster| cluster.peer(leader).status().is_sync_overdue);
    assert_soon((cluster.now - begun).as_millis());
    cluster.peer(leader).disk_hangs = false;
    assert!(ticks_seldom(&mut cluster, leader));
    cluster.join();
    cluster.converge();
    assert!(!ticks_seldom(&mut cluster, leader));
}
