//! Tests that syncs slower than the election timeout do not depose a leader.

use std::time::Duration;

use super::cluster_harness::Cluster;

const SYNC: Duration = Duration::from_millis(400);

/// Runs the cluster with disks that complete their writes only once per period.
fn pass_with_slow_syncs(cluster: &mut Cluster, periods: u32) {
    for _ in 0..periods {
        cluster.peers.iter_mut().for_each(|peer| peer.disk_hangs = true);
        cluster.run(SYNC.as_millis() as u64);
        cluster.peers.iter_mut().for_each(|peer| peer.disk_hangs = false);
        cluster.step();
    }
}

#[test]
fn a_leader_keeps_its_term_while_all_syncs_are_slow() {
    // The second count fills the queue of the log writer.
    for proposals in [1, 300] {
        let mut cluster = Cluster::new(3, |_| {});
        cluster.propose(10, 8);
        cluster.converge();
        let leader = cluster.leader();
        let (term, count) =
            (cluster.peer(leader).status().term, cluster.peer(leader).machine.count);
        cluster.peers.iter_mut().for_each(|peer| peer.disk_hangs = true);
        let mut accepted = 0;
        for ticket in 0..proposals {
            let proposed = cluster.peer(leader).propose(b"slow".as_slice().into(), 100 + ticket);
            accepted += u64::from(proposed.is_ok());
            cluster.step();
        }
        pass_with_slow_syncs(&mut cluster, 8);
        for peer in &cluster.peers {
            assert_eq!((peer.status().term, peer.status().leader), (term, Some(leader)));
            assert_eq!(peer.machine.count, count + accepted);
        }
    }
}

#[test]
fn one_election_replaces_a_dead_leader_while_all_syncs_are_slow() {
    let mut cluster = Cluster::new(3, |_| {});
    cluster.propose(10, 8);
    cluster.converge();
    let dead = cluster.leader();
    let term = cluster.peer(dead).status().term;
    cluster.crash(dead, 1);
    pass_with_slow_syncs(&mut cluster, 8);
    let next = cluster.newest_leader().unwrap_or_else(|| panic!("{}", cluster.describe()));
    assert_eq!(cluster.peer(next).status().term, term + 1);
}
