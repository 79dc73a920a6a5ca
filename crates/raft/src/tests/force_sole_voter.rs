//! Tests forcing the last of three voters to continue alone, after the other two are permanently
//! lost.

use std::sync::Arc;

use tidelog_journal::env::mem::MemFileSystem;

use super::cluster_harness::{Cluster, StateMachine, member};
use crate::{Inspection, RaftConfig, RaftError, StoppedNode};

/// Returns three crashed voters, and the id of the survivor. The survivor does not know whether its
/// newest entry is committed, although the leader may have acknowledged it.
fn lost_majority(tune: impl Fn(&mut RaftConfig) + 'static) -> (Cluster, u64) {
    let mut cluster = Cluster::new(3, tune);
    cluster.propose(30, 8);
    cluster.converge();
    let leader = cluster.leader();
    let survivor = leader % 3 + 1;
    cluster.cuts.insert((survivor, leader));
    cluster.isolated.insert(6 - leader - survivor);
    cluster.peer(leader).propose(b"the newest".as_slice().into(), 0).expect("it leads");
    cluster.run(5);
    assert_eq!(
        (cluster.peer(survivor).machine.count, cluster.peer(leader).machine.count),
        (30, 30)
    );
    (1..=3).for_each(|raft_id| cluster.crash(raft_id, raft_id));
    (cluster, survivor)
}

/// Does to a stopped node what the operator's recovery command does.
fn force_sole_voter(fs: &MemFileSystem, config: &RaftConfig) -> Result<(), RaftError> {
    let found = Inspection::read(fs, &config.dir, config.group)?;
    let mut machine = found.snapshot_data.clone().map(StateMachine::decode).unwrap_or_default();
    for entry in found.entries(machine.applied + 1, u64::MAX) {
        if !entry.data.is_empty() {
            machine.apply(entry.index, &entry.data);
        }
    }
    let stopped = StoppedNode::open(config.clone(), Arc::new(fs.clone()))?;
    machine.applied = stopped.last_index() + 1;
    stopped.become_sole_voter(machine.encode())
}

/// Starts only the survivor, on the given disk.
fn start_alone(dead: &Cluster, survivor: u64, fs: MemFileSystem) -> Cluster {
    let mut cluster = dead.fork(|_| {});
    cluster.peers.iter_mut().for_each(|peer| peer.running = None);
    cluster.peer(survivor).fs = fs;
    cluster.start(survivor);
    cluster
}

#[test]
fn the_survivor_keeps_its_whole_log_whenever_the_power_fails_during_the_repair() {
    // With a snapshot in the log and without.
    for snapshot_entries in [10, 1_000] {
        let (dead, survivor) = lost_majority(move |config| {
            config.settings.snapshot_entries = snapshot_entries;
            config.settings.tail_entries = 5;
        });
        let peer = &dead.peers[survivor as usize - 1];
        let quiet = peer.fs.fork();
        let begin = quiet.calls();
        force_sole_voter(&quiet, &peer.config).expect("a disk that works");
        let calls = quiet.calls() - begin;
        let (mut before, mut after) = (0, 0);
        for call in 1..=calls {
            let fs = peer.fs.fork();
            fs.crash_at(fs.calls() + call);
            let done = force_sole_voter(&fs, &peer.config);
            fs.crash(call);
            let found = Inspection::read(&fs, &peer.config.dir, 0).expect("a whole log");
            match &found.voters[..] {
                [1, 2, 3] => before += 1,
                [voter] if *voter == survivor => after += 1,
                other => panic!("{other:?} vote after a crash at call {call}"),
            }
            assert!(done.is_err() || found.voters == [survivor], "done, and lost at call {call}");
            // Whatever state the crash left, the operation can be repeated.
            force_sole_voter(&fs, &peer.config).expect("a disk that works");
            let mut cluster = start_alone(&dead, survivor, fs);
            cluster.until("it leads", |cluster| cluster.peer(survivor).may_plan());
            assert_eq!(cluster.peer(survivor).machine.count, 31, "after a crash at call {call}");
        }
        assert!(before > 0 && after > 0, "{before} before and {after} after");
    }
}

#[test]
fn new_nodes_join_the_survivor_and_become_voters() {
    let (dead, survivor) = lost_majority(|_| {});
    let peer = &dead.peers[survivor as usize - 1];
    force_sole_voter(&peer.fs, &peer.config).expect("a disk that works");
    let mut cluster = start_alone(&dead, survivor, peer.fs.fork());
    cluster.until("it leads", |cluster| cluster.peer(survivor).may_plan());
    // The metadata still lists the two lost nodes.
    cluster.update_desired(|members| *members = (1..=3).map(member).collect());
    cluster.propose(10, 8);
    let joined = [cluster.join(), cluster.join()];
    cluster.until("three vote again", |cluster| {
        let group = cluster.group();
        !group.is_joint && group.voters == [survivor, joined[0], joined[1]]
    });
    cluster.propose(10, 8);
    cluster.converge();
    assert_eq!(cluster.peer(joined[1]).machine.count, 51);
    // The group now tolerates the loss of the survivor too.
    cluster.crash(survivor, 0);
    cluster.propose(10, 8);
}
