//! Tests crashes of a founder at random points while its group grows from one voter to three.

use std::time::Duration;

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::{
    SeedGuard,
    cluster_harness::{Cluster, member},
    invariant_checker::History,
    seeds,
};

/// The longest that the founder stays down. The other nodes may elect a leader meanwhile.
const DOWN_MS_MAX: u64 = 400;
/// The sync marker delay of the real log writer thread.
const SYNC_MARKER_DELAY: Duration = Duration::from_millis(5);

/// A founder with two learners that have caught up, and that may not vote yet.
fn before_promotion() -> Cluster {
    let mut cluster = Cluster::found(|_| {});
    cluster.propose(5, 8);
    for _ in 0..2 {
        let raft_id = cluster.join();
        cluster.update_desired(|members| members[raft_id as usize - 1].may_vote = false);
    }
    cluster.until("both are members", |cluster| cluster.group().learners == [2, 3]);
    cluster.propose(5, 8);
    cluster.converge();
    cluster
}

/// Runs one promotion during which the founder crashes. Returns whether the other nodes elected a
/// leader meanwhile.
fn play(cluster: &Cluster, seed: u64) -> bool {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = cluster.fork(|_| {});
    let mut history = History::default();
    // A busy log writer defers the newest commit index until the next entries.
    cluster.peers.iter_mut().for_each(|peer| peer.sync_marker_delay = SYNC_MARKER_DELAY);
    cluster.until("both have heard of the founder", |cluster| {
        (1..=3).all(|raft_id| cluster.peer(raft_id).status().leader == Some(1))
    });
    cluster.update_desired(|members| *members = vec![member(1), member(2), member(3)]);
    // Either kill the process after a random delay, or fail the power at a random file system call.
    let mut left = rng.random_range(0..30);
    if rng.random_bool(0.7) {
        let fs = &cluster.peer(1).fs;
        fs.crash_at(fs.calls() + rng.random_range(1..25));
        left = 200;
    }
    while left > 0 && !cluster.peer(1).fs.is_off() {
        left -= 1;
        step(&mut cluster, &mut history);
    }
    cluster.crash(1, rng.random());
    let back = cluster.now + Duration::from_millis(rng.random_range(0..DOWN_MS_MAX));
    while cluster.now < back {
        step(&mut cluster, &mut history);
    }
    let had_leader = (2..=3).any(|raft_id| cluster.peer(raft_id).may_plan());
    cluster.start(1);
    cluster.until("three voters agree", |cluster| {
        propose_on_leaders(cluster);
        history.check(cluster);
        let leader = cluster.leader();
        let group = cluster.peer(leader).group();
        !group.is_joint && group.voters == [1, 2, 3]
    });
    cluster.propose(3, 8);
    cluster.converge();
    history.check(&mut cluster);
    had_leader
}

/// Proposes an entry on every leader, so that there is always data that could be lost.
fn propose_on_leaders(cluster: &mut Cluster) {
    for raft_id in 1..=3 {
        if cluster.peer(raft_id).may_plan() {
            let data = format!("{raft_id} at {:?}", cluster.now);
            // The node may have lost leadership meanwhile. A rejected proposal is harmless.
            let _ = cluster.peer(raft_id).propose(data.into(), 1);
        }
    }
}

fn step(cluster: &mut Cluster, history: &mut History) {
    propose_on_leaders(cluster);
    cluster.step_and_skip_idle();
    history.check(cluster);
}

#[test]
fn a_founder_killed_at_any_moment_of_its_promotion_loses_nothing() {
    let cluster = before_promotion();
    let mut had_leader = 0;
    let seeds = seeds(100, 1000);
    let count = seeds.end - seeds.start;
    for seed in seeds {
        let _seed = SeedGuard(seed);
        had_leader += u64::from(play(&cluster, seed));
    }
    assert!(had_leader >= count / 20, "the others had a leader {had_leader} times only");
}
