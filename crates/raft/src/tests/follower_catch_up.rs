//! Tests three voters in one process, mainly followers that catch up from disk or from a snapshot.

use raft::eraftpb::{Message, MessageType};

use super::cluster_harness::Cluster;
use crate::{RaftConfig, Role};

/// Configures an in-memory window of 64 entries, and effectively disables snapshots.
fn small_window(config: &mut RaftConfig) {
    config.settings.entries_memory_max = 64;
    config.settings.cold_cache_bytes = 64 << 10;
    config.settings.snapshot_entries = 1_000_000;
}

/// Isolates node 3 until the leader has compacted its log past node 3's last index, and returns
/// that index.
fn leave_behind(cluster: &mut Cluster, entries: u64) -> u64 {
    cluster.propose(100, 64);
    cluster.converge();
    cluster.isolated.insert(3);
    // Run until the leader considers node 3 inactive and stops keeping entries for it.
    cluster.run(400);
    cluster.propose(entries, 64);
    let behind = cluster.peer(3).status().last_index;
    cluster.until("the log of the others begins above its end", |cluster| {
        let leader = cluster.leader();
        cluster.peer(leader).status().first_index > behind + 1
    });
    behind
}

#[test]
fn a_follower_far_below_the_window_catches_up_from_cold_segments_without_a_snapshot() {
    let mut cluster = Cluster::new(3, small_window);
    cluster.propose(100, 64);
    cluster.converge();
    cluster.isolated.insert(3);
    cluster.propose(3000, 64);
    cluster.run(50);
    let leader = cluster.leader();
    let metrics = cluster.peer(leader).metrics.clone();
    assert_eq!((metrics.fallback_disk.get(), metrics.fallback_cache.get()), (0, 0));
    assert!(metrics.memory_entries.get() <= 64, "{} in memory", metrics.memory_entries.get());
    let behind = cluster.peer(3).status().last_index;
    cluster.isolated.clear();
    cluster.converge();
    assert_eq!(cluster.snapshots_sent, 0);
    assert!(cluster.peer(3).status().last_index >= behind + 3000);
    assert!(metrics.fallback_disk.get() >= 1, "nothing was read from disk");
    assert!(metrics.fallback_cache.get() >= 1, "nothing was read ahead");
    let reads = metrics.fallback_seconds.get_sample_count();
    assert_eq!(reads, metrics.fallback_disk.get() + metrics.fallback_cache.get());
    assert!(metrics.cold_cache_bytes.get() <= 64 << 10);
}

#[test]
fn a_follower_below_the_log_start_gets_exactly_one_snapshot() {
    let mut cluster = Cluster::new(3, |config| {
        small_window(config);
        config.settings.snapshot_entries = 1000;
        config.settings.tail_entries = 200;
    });
    leave_behind(&mut cluster, 3000);
    cluster.isolated.clear();
    cluster.converge();
    assert_eq!((cluster.snapshots_sent, cluster.peer(3).restored), (1, 1));
    cluster.propose(500, 64);
    cluster.converge();
    assert_eq!(cluster.snapshots_sent, 1);
    // The restored node also keeps its state across a restart.
    cluster.crash(3, 7);
    cluster.start(3);
    cluster.converge();
    assert_eq!(cluster.snapshots_sent, 1);
}

#[test]
fn a_new_leader_is_elected_within_the_ranked_timeouts() {
    let mut cluster = Cluster::new(3, |_| {});
    cluster.propose(10, 64);
    for life in 0..6 {
        let leader = cluster.leader();
        cluster.crash(leader, life);
        let started = cluster.now;
        let next = cluster.leader();
        let took = cluster.now - started;
        assert!(took.as_millis() < 500, "{next} leads {took:?} after {leader} was lost");
        cluster.propose(10, 64);
        cluster.start(leader);
        cluster.converge();
    }
}

#[test]
fn proposals_are_batched_while_the_previous_batch_is_uncommitted() {
    let mut cluster = Cluster::new(3, |_| {});
    cluster.propose(10, 8);
    cluster.converge();
    let (leader, now) = (cluster.leader(), cluster.now);
    let last_index = |cluster: &mut Cluster| cluster.peer(leader).status().last_index;
    let before = last_index(&mut cluster);
    for ticket in 0..100 {
        let peer = cluster.peer(leader);
        peer.propose(b"a topic".as_slice().into(), ticket).expect("it leads and has room");
        peer.running.as_mut().expect("running").parts.step_raft(now);
    }
    assert_eq!(last_index(&mut cluster) - before, 1);
    cluster.until("the first is committed", |cluster| last_index(cluster) > before + 1);
    assert_eq!(last_index(&mut cluster) - before, 100, "all others leave together");
    cluster.converge();
}

#[test]
fn many_small_proposals_share_one_sync_of_the_leader() {
    let mut cluster = Cluster::new(3, |config| config.settings.segment_bytes = 4 << 20);
    let leader = cluster.leader();
    let syncs = cluster.peer(leader).metrics.log_sync_seconds.clone();
    let before = syncs.get_sample_count();
    for _ in 0..100 {
        let now = cluster.now;
        let peer = cluster.peer(leader);
        for ticket in 0..64 {
            peer.propose(b"a topic".as_slice().into(), ticket).expect("it leads and has room");
            peer.running.as_mut().expect("running").parts.step_raft(now);
        }
        cluster.step();
    }
    cluster.converge();
    assert_eq!(cluster.peer(leader).machine.count, 6400);
    let proposals = 6400 / (syncs.get_sample_count() - before);
    assert!(proposals >= 50, "{proposals} proposals for each sync");
}

/// raft-rs scans the unapplied entries for configuration changes, and panics if they were
/// compacted.
#[test]
fn a_node_that_has_not_restored_its_snapshot_yet_does_not_campaign() {
    let mut cluster = Cluster::new(3, |config| {
        config.settings.snapshot_entries = 100;
        config.settings.tail_entries = 0;
    });
    let behind = leave_behind(&mut cluster, 500);
    cluster.peer(3).is_owner_busy = true;
    cluster.isolated.clear();
    cluster.until("it has one", |cluster| cluster.peer(3).status().snapshot_index > behind);
    let leader = cluster.leader();
    // The node must not campaign on a leadership transfer either.
    let mut message = Message { from: leader, to: 3, ..Message::default() };
    message.term = cluster.peer(leader).status().term;
    message.set_msg_type(MessageType::MsgTimeoutNow);
    cluster.peer(3).running.as_ref().expect("running").parts.handle().step(message);
    cluster.run(5);
    assert_eq!(cluster.peer(3).status().role, Role::Follower);
    cluster.isolated.extend([1, 2]);
    cluster.advance(1000);
    assert_eq!(cluster.peer(3).status().role, Role::Follower);
    cluster.peer(3).is_owner_busy = false;
    cluster.isolated.clear();
    cluster.converge();
}
