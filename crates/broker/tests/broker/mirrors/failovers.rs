//! Tests of mirrored partitions on three brokers, whose leaders and replicas change.

use super::*;
use crate::transactions_in_a_cluster::fill_disk;

/// Starts a cluster that mirrors all topics. The first node leads `topic`.
fn mirroring_cluster(source: &MemorySource) -> Vec<Node> {
    let nodes = start_cluster(source, None, &[]);
    create(&nodes[0].test, definition(&[]));
    lead(&nodes, 0);
    nodes
}

/// Makes a node the leader of `topic`, which has a replica on each.
#[track_caller]
fn lead(nodes: &[Node], index: usize) -> &BrokerTest {
    move_to("topic", &[0, 1, 2].map(|step| &nodes[(index + step) % 3]));
    &nodes[index].test
}

/// Appends a record after offsets that compaction has removed, and returns its offset.
fn write_after_gap(source: &MemorySource, value: &str) -> i64 {
    source.log("topic", |log| {
        log.end += 10;
        log.append(&keyed(&log.end.to_string(), Some(value)))
    })
}

#[test]
fn a_gap_makes_no_follower_discard_its_log() {
    const LARGE_BYTES: usize = 100_000;
    let source = MemorySource::with_topics(&["topic"], COMPACTED);
    let nodes = mirroring_cluster(&source);
    let (leader, [a, b, c]) = (&nodes[0].test, [0, 1, 2].map(|index| &nodes[index]));
    let copies =
        |node: &Node| node.test.metric("tidelog_replication_bytes_in_total") as usize / LARGE_BYTES;
    write_after_gap(&source, &"x".repeat(LARGE_BYTES));
    for _ in 0..5 {
        await_copy(leader, &source, "topic");
        write_after_gap(&source, "small");
    }
    await_copy(leader, &source, "topic");
    assert_eq!([b, c].map(copies), [1, 1]);

    // A new replica joins while the leader appends more gaps.
    move_to("topic", &[a, b]);
    wait_until("c has left", || partitions(&c.test, "topic")[0].replica_nodes.len() == 2);
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| move_to("topic", &[a, b, c]));
        // Together they must stay smaller than the large record.
        let mut writes = 0..500;
        wait_until("the replica is in sync", || {
            if writes.next().is_some() {
                write_after_gap(&source, "small");
            }
            moving.is_finished()
        });
    });
    await_copy(leader, &source, "topic");
    assert_eq!([b, c].map(copies), [1, 2]);
    await_copy(lead(&nodes, 2), &source, "topic");
}

#[test]
fn no_epoch_begins_and_no_log_ends_in_a_gap() {
    let source = MemorySource::with_topics(&["topic"], COMPACTED);
    let nodes = mirroring_cluster(&source);
    let mut ends = Vec::new();
    for index in [0, 1, 2] {
        let leader = lead(&nodes, index);
        write_after_gap(&source, "value");
        await_copy(leader, &source, "topic");
        let (epoch, end) = (leader.leader_epoch("topic"), offset(leader, "topic", LATEST));
        ends.push((0, epoch, end));
    }
    source.log("topic", |log| log.end += 5000);
    for index in [2, 0, 1] {
        let leader = lead(&nodes, index);
        await_copy(leader, &source, "topic");
        for expected in &ends[..2] {
            assert_eq!(epoch_end(leader, -1, expected.1), *expected, "on node {}", index + 1);
        }
    }
    force(&nodes[0].test, None);
    assert_eq!(retry(|| produce(&nodes[1].test, "topic", keyed("own", None))), 5033);
}

#[test]
fn an_empty_partition_continues_at_a_high_offset_even_if_its_leader_dies_on_the_way() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| (log.start, log.end, log.is_stalled) = (FAR, FAR, true));
    let nodes = mirroring_cluster(&source);
    // The leader has skipped to the source's start, but that is not committed.
    nodes[1].test.syncs.hold();
    source.log("topic", |log| log.is_stalled = false);
    nodes[1].test.syncs.until_held();
    nodes[0].kill();
    nodes[1].test.syncs.release();
    let leader = &leader_among(&nodes[1..], "topic").test;
    await_end(leader, "topic", FAR);
    wait_until("the log start follows", || offset(leader, "topic", EARLIEST) == FAR);
    force(leader, None);
    assert_eq!(retry(|| produce(leader, "topic", batch(&["own"]))), FAR);
    assert_eq!(read(leader, "topic", FAR).len(), 1);
}

#[test]
fn a_fetch_that_returns_after_an_election_appends_nothing() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| log.fill(3));
    let nodes = mirroring_cluster(&source);
    await_copy(&nodes[0].test, &source, "topic");
    source.hold_fetch_of_lost_records("topic");
    lead(&nodes, 1);
    await_end(lead(&nodes, 0), "topic", 3);
    source.release_fetch();
    source.log("topic", |log| log.fill(2));
    await_copy(&nodes[0].test, &source, "topic");
}

/// Redpanda 30996 and 30785
#[test]
fn the_log_start_follows_the_source_when_idle_and_after_a_failover() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| log.fill(10));
    let mut nodes = mirroring_cluster(&source);
    nodes.sort_by_key(|node| node.test.raft.status().role != tidelog_raft::Role::Leader);
    let leader = lead(&nodes, 0);
    await_copy(leader, &source, "topic");
    source.change(|cluster| {
        cluster.log("topic").start = 3;
        cluster.commit("group", "topic", 5);
    });
    cycle_until(leader, "the log start follows", || offset(leader, "topic", EARLIEST) == 3);
    nodes[0].kill(); // both the leader and the controller
    let leader = &leader_among(&nodes[1..], "topic").test;
    source.log("topic", |log| log.start = 7);
    cycle_until(leader, "the log start follows", || offset(leader, "topic", EARLIEST) == 7);
    let coordinator = &leader_among(&nodes[1..], "__consumer_offsets").test;
    assert_eq!(committed(coordinator, "group", "topic").0, 7, "no offset is below the log");
}

#[test]
fn a_new_leader_tells_new_producers_from_copied_ones_with_the_same_id() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| [7, 8].map(|id| log.append(&idempotent(id, 0, 0, &["copied"]))));
    let nodes = mirroring_cluster(&source);
    await_copy(&nodes[0].test, &source, "topic");
    force(&nodes[1].test, None);
    let send = |leader, id| retry(|| produce(leader, "topic", idempotent(id, 0, 0, &["own"])));
    assert_eq!(send(&nodes[0].test, 7), 2);
    nodes[0].kill();
    let leader = &leader_among(&nodes[1..], "topic").test;
    assert_eq!([7, 8].map(|id| send(leader, id)), [2, 3]);
}

#[test]
fn after_an_unclean_election_the_lost_records_are_copied_again_or_the_cut_over_falls() {
    let topics = ["topic", "still-mirrored"];
    let source = MemorySource::with_topics(&topics, &[]);
    let nodes = start_cluster(&source, None, &[("replica.lag.time.max.ms", "2000")]);
    let (leader, follower) = (&nodes[0], &nodes[1]);
    let fragile = [("min.insync.replicas", "1"), ("unclean.leader.election.enable", "true")];
    create(&leader.test, definition(&fragile));
    for topic in topics {
        source.log(topic, |log| log.fill(3));
        move_to(topic, &[leader, follower]);
        await_copy(&leader.test, &source, topic);
    }
    fill_disk(follower);
    for topic in topics {
        source.log(topic, |log| log.fill(3));
    }
    topics.iter().for_each(|topic| await_copy(&leader.test, &source, topic));
    force(&leader.test, Some("topic"));
    leader.kill();
    follower.test.fs.set_capacity(u64::MAX);
    await_copy(&follower.test, &source, "still-mirrored");
    let send = || retry(|| produce(&follower.test, "topic", idempotent(7, 0, 0, &["own"])));
    assert_eq!([send(), send()], [3, 3]);
    assert_eq!(epoch_end(&follower.test, -1, SOURCE_EPOCH), (0, SOURCE_EPOCH, 3));
}

#[test]
fn after_a_forced_promotion_a_partition_without_a_leader_fails_only_its_own_commit() {
    let source = MemorySource::with_topics(&["topic", "offline"], &[]);
    let nodes = mirroring_cluster(&source);
    find_coordinator(&nodes[0].test);
    let coordinator = leader_among(&nodes, "__consumer_offsets");
    let other = nodes.iter().find(|it| it.id != coordinator.id).expect("three nodes");
    move_to("offline", &[other]);
    move_to("topic", &[coordinator]);
    force(&coordinator.test, None);
    other.kill();
    let request = commit(-1, "", &[("offline", 5), ("topic", 0)]);
    wait_until("the other partition is stored", || {
        commit_codes(&coordinator.test, &request)
            == [ErrorCode::CoordinatorLoadInProgress.code(), 0]
    });
}
