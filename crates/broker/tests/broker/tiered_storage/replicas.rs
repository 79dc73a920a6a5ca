//! Tests of new replicas and lost snapshots in tiered topics.

use tidelog_journal::env::FileSystem;
use tidelog_protocol::kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, TopicName,
    alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic},
};

use super::{memory_store::Availability, *};
use crate::{
    harness::text,
    list_offsets::epoch_end,
    record_helpers::idempotent,
    three_broker_cluster::{Node, start_three_nodes_with_store},
    transactional_producer::retry,
};

/// Moves the partition's only replica to a node.
pub(super) fn move_to(node: &Node) {
    assign(node, &[node.id]);
}

pub(super) fn assign(node: &Node, replicas: &[i32]) {
    let replicas = replicas.iter().map(|&id| id.into()).collect();
    let partition = ReassignablePartition::default().with_replicas(Some(replicas));
    let topic = ReassignableTopic::default().with_name(TopicName(text("topic")));
    let request = AlterPartitionReassignmentsRequest::default().with_timeout_ms(10_000);
    let request = request.with_topics(vec![topic.with_partitions(vec![partition])]);
    retry(|| (node.test.call(0, &request).error_code, ()));
}

pub(super) fn await_leadership(node: &Node) {
    wait_until("the node leads", || offset_of(&node.test, 11, LATEST).0 == 0);
}

/// Redpanda 31060 reset consumers after a move.
#[test]
fn a_new_replica_starts_at_the_remote_end_with_the_producers_and_epochs_of_the_manifest() {
    let store = MemoryStore::default();
    let nodes = start_three_nodes_with_store(SETTINGS, Some(remote_parts(&store)));
    wait_until("all are registered", || nodes[0].test.metadata(12).brokers.len() == 3);
    let settings = [REMOTE_ONLY[0], REMOTE_ONLY[2], ("min.insync.replicas", "1")];
    nodes[0].test.create_topic("topic", 1, &settings);
    let mut epochs = Vec::new();
    for (node, first) in nodes.iter().zip([0, 20]) {
        move_to(node);
        await_leadership(node);
        let batch = idempotent(first + 7, 0, 0, &["a"]);
        assert_eq!(retry(|| produce(&node.test, "topic", batch.clone())), first);
        fill(&node.test, first + 1..first + 20);
        let data = fetch_at(first).call(&node.test).records.expect("records");
        epochs.push(i32::from_be_bytes(data[12..16].try_into().expect("a leader epoch")));
        wait_until("full chunks are uploaded", || offset(&node.test, LATEST_TIERED) > first + 8);
    }
    let remote_end = offset(&nodes[1].test, EARLIEST_PENDING_UPLOAD);
    store.set(Availability::Down);
    move_to(&nodes[2]);
    let new = &nodes[2].test;
    wait_until("the new replica waits", || failures(new, "replicate", "unavailable") > 0.0);
    store.set(Availability::Up);
    await_leadership(&nodes[2]);
    assert!(offset(new, EARLIEST_LOCAL) >= remote_end, "it copied only the tail");
    assert_eq!(epoch_end(new, -1, epochs[0]), (0, epochs[0], 20));
    for first in [0, 20] {
        let retried = idempotent(first + 7, 0, 0, &["a"]);
        assert_eq!(retry(|| produce(new, "topic", retried.clone())), first, "a duplicate");
    }
    assert_eq!(read_to_end(new, 0), Vec::from_iter(0..40));
}

#[test]
fn after_tiering_is_turned_off_the_log_starts_where_every_replica_has_it() {
    let store = MemoryStore::default();
    let nodes = start_three_nodes_with_store(SETTINGS, Some(remote_parts(&store)));
    let [first, second] = [&nodes[0], &nodes[1]];
    wait_until("all are registered", || first.test.metadata(12).brokers.len() == 3);
    first.test.create_topic("topic", 1, &[REMOTE_ONLY[0], ("min.insync.replicas", "1")]);
    move_to(first);
    await_leadership(first);
    fill(&first.test, 0..20);
    wait_until("a chunk is uploaded", || offset(&first.test, LATEST_TIERED) > 0);
    assign(first, &[first.id, second.id]);
    let in_sync = || first.test.metadata(12).topics[0].partitions[0].isr_nodes.clone();
    wait_until("the new replica is in sync", || in_sync().contains(&second.id.into()));
    assert_eq!(offset(&first.test, EARLIEST_LOCAL), 0);

    let off = [("remote.storage.enable", "false"), ("remote.log.delete.on.disable", "true")];
    set_topic_config(&first.test, &off);
    wait_until("the leader raises its start", || offset(&first.test, EARLIEST) > 0);
    let start = offset(&first.test, EARLIEST);
    move_to(second);
    await_leadership(second);
    assert_eq!(offset(&second.test, EARLIEST), start);
    assert_eq!(read_to_end(&second.test, start), Vec::from_iter(start..20));
}

#[test]
fn a_lost_snapshot_is_rebuilt_from_the_manifest() {
    let (test, store) = with_topic(&[]);
    let first_epoch = test.leader_epoch("topic");
    assert_eq!(produce(&test, "topic", idempotent(7, 0, 0, &["a"])), (0, 0));
    let test = restart(test, &store);
    fill(&test, 1..10);
    await_remote_only(&test, 10);
    let fs = test.stop();
    let mut paths = vec![std::path::PathBuf::from("/data/topics")];
    let mut removed = 0;
    while let Some(path) = paths.pop() {
        paths.extend(fs.list(&path).unwrap_or_default());
        if path
            .extension()
            .is_some_and(|extension| extension == "snapshot" || extension == "snapshots")
        {
            fs.remove_file(&path).expect("a snapshot");
            removed += 1;
        }
    }
    assert!(removed > 0);
    let test = start(remote_parts(&store), fs, &[]);
    wait_until("the epochs are back", || epoch_end(&test, -1, first_epoch) == (0, first_epoch, 1));
    assert_eq!(produce(&test, "topic", idempotent(7, 0, 0, &["a"])), (0, 0), "a duplicate");
}
