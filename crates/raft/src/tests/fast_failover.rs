//! Tests fast failover after a leader's process ends, and broken links that look the same.

use super::cluster_harness::Cluster;
use crate::{Role, TransportReport};

/// Reports to node `to` that node `dead` refuses connections, as the transport would.
fn report_death(cluster: &mut Cluster, to: u64, dead: u64) {
    let running = cluster.peer(to).running.as_ref().expect("a running peer");
    running.parts.handle.report(TransportReport::Died { raft_id: dead });
}

fn terms(cluster: &mut Cluster) -> Vec<u64> {
    (1..=3).map(|id| cluster.peer(id).status().term).collect()
}

#[test]
fn a_leader_that_died_is_replaced_within_a_few_ticks_and_one_election() {
    let mut cluster = Cluster::new(3, |_| {});
    cluster.propose(10, 64);
    for life in 0..30 {
        cluster.converge();
        let dead = cluster.leader();
        let term = cluster.peer(dead).status().term;
        cluster.crash(dead, life);
        let begun = cluster.now;
        let mut others: Vec<u64> = (1..=3).filter(|id| *id != dead).collect();
        if life % 2 == 1 {
            others.reverse();
        }
        // The two followers detect the death a few milliseconds apart.
        report_death(&mut cluster, others[0], dead);
        cluster.run(life % 12);
        report_death(&mut cluster, others[1], dead);
        let next = cluster.leader();
        let took = cluster.now - begun;
        assert!(took.as_millis() <= 70, "{next} leads {took:?} after {dead} died");
        assert_eq!(cluster.peer(next).status().term, term + 1);
        cluster.propose(1, 64);
        cluster.start(dead);
    }
}

#[test]
fn the_voter_with_the_newest_log_replaces_a_dead_leader_regardless_of_rank() {
    let mut cluster = Cluster::new(3, |_| {});
    cluster.propose(10, 64);
    let dead = cluster.leader();
    let others: Vec<u64> = (1..=3).filter(|id| *id != dead).collect();
    cluster.converge();
    cluster.cuts.insert((dead, others[0]));
    cluster.propose(1, 64);
    cluster.crash(dead, 1);
    let begun = cluster.now;
    others.iter().for_each(|other| report_death(&mut cluster, *other, dead));
    assert_eq!(cluster.leader(), others[1]);
    let took = cluster.now - begun;
    assert!(took.as_millis() <= 100, "it took {took:?}");
}

/// A process that is blocked on its disk goes silent some time before it exits.
#[test]
fn a_leader_that_was_silent_before_it_died_is_replaced_just_as_fast() {
    let mut cluster = Cluster::new(3, |_| {});
    cluster.propose(10, 64);
    for life in 0..20 {
        cluster.converge();
        let dead = cluster.leader();
        cluster.crash(dead, life);
        cluster.run(140 + 3 * life);
        let begun = cluster.now;
        (1..=3).filter(|id| *id != dead).for_each(|id| report_death(&mut cluster, id, dead));
        let next = cluster.leader();
        let took = cluster.now - begun;
        assert!(took.as_millis() <= 100, "{next} leads {took:?} after {dead} died");
        cluster.propose(1, 64);
        cluster.start(dead);
    }
}

#[test]
fn a_refused_link_causes_no_election_while_others_reach_the_leader() {
    let mut cluster = Cluster::new(3, |_| {});
    cluster.propose(10, 64);
    cluster.converge();
    let leader = cluster.leader();
    let (lonely, before) = (leader % 3 + 1, terms(&mut cluster));
    cluster.cuts.extend([(leader, lonely), (lonely, leader)]);
    for _ in 0..20 {
        report_death(&mut cluster, lonely, leader);
        cluster.run(100);
    }
    assert_eq!(cluster.peer(leader).status().role, Role::Leader);
    cluster.cuts.clear();
    cluster.propose(1, 64);
    cluster.converge();
    assert_eq!((cluster.leader(), terms(&mut cluster)), (leader, before));
}
